//! Runs the moves of the buckets that this node is responsible for.
//!
//! A move lists the bucket's versions in passes, and ends with a pass that finds nothing to move. The first pass goes by
//! the listing entries alone, so it never ends a move. Two workers on one move only duplicate work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Moves;
use super::admission::Failures;
use super::copy::Throttle;
use super::job::{ACCOUNT, Listed, Pass, Position, Progress, State, names};
use super::location::Stored;
use super::object::{Outcome, Target};
use super::report::Amount;
use crate::store::{Store, StoreError, VersionRow, WhichVersion, written_at};

/// How soon a node notices a move that another one has started.
const DISCOVER: Duration = Duration::from_secs(3);
/// How often a policy that a move has emptied is looked for.
const EMPTIED_EVERY: Duration = Duration::from_secs(30);
/// How often the position is saved, and how soon a worker notices a command.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// Seconds for which a finished move is still reported.
const REPORTED: u64 = 24 * 3600;
/// Versions that are opened or copied at once.
const AT_ONCE: usize = 16;
/// What a listing entry counts towards the rate limit.
const ENTRY_BYTES: usize = 256;
/// What the read of a record counts.
const RECORD_BYTES: usize = 4096;
/// Keeps a failed device from making the worker race through the bucket.
const AFTER_FAILURE: Duration = Duration::from_millis(200);
/// The pause after a pass with failures doubles from the first value up to the second.
const RETRY: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

impl Moves {
    /// See [`Store::run_moves`].
    pub(super) fn run_moves(&self, rate: u64, stop: &watch::Receiver<bool>) {
        self.store.moves.rate.store(rate, Ordering::Relaxed);
        let store = self.store.clone();
        let mut stop = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stop.changed() => {}
                () = discover(&store) => {}
                () = note_emptied_policies(&store) => {}
            }
        });
    }
}

async fn discover(store: &Arc<Store>) {
    // Dropping a set ends its task.
    let mut running: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
    loop {
        if let Ok(moves) = store.moves().list_moves().await {
            let mut before = std::mem::take(&mut running);
            for listed in moves.into_iter().filter(|listed| store.scans(&listed.bucket)) {
                if listed.is_finished {
                    retire(store, &listed).await;
                    continue;
                }
                let mut task = before.remove(&listed.bucket).unwrap_or_default();
                if task.try_join_next().is_some() || task.is_empty() {
                    task.spawn(run(store.clone(), listed.bucket.clone()));
                }
                running.insert(listed.bucket, task);
            }
        }
        let _ = timeout(DISCOVER, store.moves.started.notified()).await;
    }
}

/// The markers must exist before a disk fails, even if nobody has asked for the status.
async fn note_emptied_policies(store: &Arc<Store>) {
    loop {
        sleep(EMPTIED_EVERY).await;
        if store.scans(ACCOUNT) {
            store.emptied_policies().await;
        }
    }
}

async fn retire(store: &Arc<Store>, listed: &Listed) {
    if listed.written.seconds() + REPORTED > store.confirmed_now() {
        return;
    }
    // After a failure, the next search tries again.
    if let Ok(Some((State { is_finished: true, .. }, written))) =
        store.moves().read_move(&listed.bucket).await
    {
        let _ = store.moves().remove_move(&listed.bucket, written).await;
    }
}

/// What the next step of a move waits for.
enum Next {
    Continue,
    Retry,
    End,
}

async fn run(store: Arc<Store>, bucket: String) {
    let (mut pause, failures) = (RETRY[0], Arc::default());
    loop {
        let next = Box::pin(step(&store, &bucket, &failures)).await;
        if let Err(error) = &next {
            tracing::warn!(bucket, %error, "failed to continue a bucket's move; will retry");
            let note = |state: Option<State>| {
                let mut state = state.filter(|state| !state.is_finished)?;
                state.progress.error = Some(error.to_string());
                Some(state)
            };
            let _ = store.moves().update_move(&bucket, note).await;
        }

        match next {
            Ok(Next::End) => return,
            Ok(Next::Continue) => {}
            Ok(Next::Retry) | Err(_) => {
                sleep(pause).await;
                pause = RETRY[1].min(pause * 2);
            }
        }
    }
}

/// Works until the end of a pass, or until a command changes the move.
async fn step(store: &Arc<Store>, name: &str, failures: &Arc<Failures>) -> Result<Next, StoreError> {
    let Some((state, written)) = store.moves().read_move(name).await?.filter(|(state, _)| !state.is_finished)
    else {
        return Ok(Next::End);
    };
    let (account, container) = names(name);
    let Some(bucket) = store.find_bucket(account, container).await?.filter(|bucket| state.is_of(bucket))
    else {
        return store.moves().remove_move(name, written).await.map(|()| Next::End);
    };
    if !state.is_switched {
        return store.moves().switch_policy(name, &state).await.map(|()| Next::Continue);
    }
    if state.is_paused {
        return Ok(Next::End);
    }

    let rate = state.rate.unwrap_or_else(|| store.moves().default_move_rate());
    let worker = Worker {
        store,
        bucket: &bucket,
        throttle: Throttle::new(rate).remembering(failures.clone()),
        progress: Mutex::new(state.progress.clone()),
        state,
    };
    tokio::select! {
        biased;
        ended = worker.finish_pass() => ended?,
        () = worker.save_until_changed() => {
            failures.clear();
            return Ok(Next::Continue);
        }
    }
    worker.end_pass().await
}

struct Worker<'a> {
    store: &'a Arc<Store>,
    bucket: &'a Directory,
    /// As it was when this worker began.
    state: State,
    throttle: Throttle,
    progress: Mutex<Progress>,
}

/// What has become of one listed version.
struct Visit {
    position: Position,
    bytes: u64,
    result: Result<Outcome, StoreError>,
}

impl Worker<'_> {
    async fn finish_pass(&self) -> Result<(), StoreError> {
        loop {
            let position = self.progress.lock().pass.position.clone();
            let (versions, has_more) =
                self.store.moves().versions_to_move(self.bucket, position.as_ref()).await?;
            self.throttle.take(ENTRY_BYTES * versions.len(), 0).await;

            let visits: Vec<_> = versions.into_iter().map(|version| self.visit(version)).collect();
            // In order, so that everything before the saved position has been dealt with.
            let mut visits = stream::iter(visits).buffered(AT_ONCE);
            while let Some(visit) = visits.next().await {
                self.count(visit);
            }
            if !has_more {
                return Ok(());
            }
        }
    }

    async fn visit(&self, version: VersionRow) -> Visit {
        let listed = Stored::of_row(&version.row);
        let mut visit =
            Visit { position: Position::of(&version), bytes: listed.size, result: Ok(Outcome::Unneeded) };
        let is_listed_elsewhere =
            self.store.moves().policy_to_leave(self.bucket, listed, self.state.to).is_some();
        // A failed move can leave a listing entry that no majority's record agrees with, even for an inline object.
        let is_verified = self.state.progress.pass.number > 0;
        if version.marker || !is_listed_elsewhere && !is_verified {
            return visit;
        }
        self.throttle.take(RECORD_BYTES, 0).await;

        let (account, container) = names(&self.bucket.name);
        let path = ObjectPath::new(account, container, &version.row.name);
        let which = version.id.map_or(WhichVersion::Null, WhichVersion::Id);
        let choose = |record: &ObjectRecord| self.target(record);
        let moves = self.store.moves();
        let moved = moves.move_version((&path, self.bucket.policy), which, choose, &self.throttle);
        let moved = Box::pin(moved).await;
        if moved.is_err() {
            sleep(AFTER_FAILURE).await;
        }
        visit.result = moved;
        visit
    }

    fn target(&self, record: &ObjectRecord) -> Option<Target> {
        let stored = Stored::of_record(record);
        // A client that keeps choosing a weaker class would never let the move end.
        let has_new_class = stored.location.class.is_some() && written_at(record) > self.state.begun;
        let from = self
            .store
            .moves()
            .policy_to_leave(self.bucket, stored, self.state.to)
            .filter(|_| !has_new_class)?;
        self.progress.lock().from.insert(from);
        Some(Target::Bucket(self.state.to))
    }

    fn count(&self, Visit { position, bytes, result }: Visit) {
        let mut progress = self.progress.lock();
        progress.pass.found_work |= result != Ok(Outcome::Unneeded);
        match result {
            Ok(Outcome::Moved) => progress.moved.add(Amount { objects: 1, bytes }),
            Ok(Outcome::Unneeded | Outcome::Overtaken) => {}
            Err(error) => {
                progress.pass.failures += 1;
                progress.error = Some(format!("cannot move {:?}: {error}", position.key));
            }
        }
        progress.pass.checked_bytes += bytes;
        progress.pass.position = Some(position);
    }

    /// The stored state with this worker's progress, unless a command or another worker has moved on.
    fn with_progress(&self, stored: Option<State>) -> Option<State> {
        let own = &self.state;
        let mut state = stored.filter(|state| {
            state.begun == own.begun
                && state.is_switched
                && state.progress.pass.number == own.progress.pass.number
        })?;
        let from = std::mem::take(&mut state.progress.from);
        state.progress = self.progress.lock().clone();
        state.progress.from.extend(from);
        Some(state)
    }

    async fn save_until_changed(&self) {
        loop {
            sleep(SAVE_EVERY).await;
            match self.store.moves().update_move(&self.bucket.name, |stored| self.with_progress(stored)).await
            {
                Ok(Some(state)) if state.rate == self.state.rate && !state.is_paused => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(bucket = self.bucket.name, %error, "failed to save a move's position")
                }
            }
        }
    }

    async fn end_pass(&self) -> Result<Next, StoreError> {
        let pass = self.progress.lock().pass.clone();
        let end = |stored| {
            let mut state = self.with_progress(stored)?;
            state.is_finished = pass.number > 0 && !pass.found_work && !state.has_late_write;
            state.has_late_write = false;
            state.progress.pass = Pass { number: pass.number + 1, ..Pass::default() };
            if pass.failures == 0 {
                state.progress.error = None;
            }
            if state.is_finished {
                state.progress.from.clear();
            }
            Some(state)
        };

        let state = self.store.moves().update_move(&self.bucket.name, end).await?;
        if let Some(State { is_finished: true, progress, .. }) = state {
            let Amount { objects, bytes } = progress.moved;
            tracing::info!(
                bucket = self.bucket.name,
                objects,
                bytes,
                "moved a bucket to its new storage policy"
            );
        }
        Ok(if pass.failures > 0 { Next::Retry } else { Next::Continue })
    }
}
