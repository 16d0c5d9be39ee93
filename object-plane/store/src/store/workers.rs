//! What the store does by itself: totals to accounts, expiry, deletion of replaced blocks and of what was in
//! deleted accounts.

use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::jobs::{Job, JobKind, Jobs, LocalDevice, Pace, Tally};
use kodiak_storage_api::{DeviceIndex, Replica, StorageNode, Work, WorkId, WorkItem, WorkKind};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::{Deletion, EventAction, Precondition, Store, StoreError};

/// How soon an account knows its containers' totals.
const TOTALS_EVERY: Duration = Duration::from_millis(100);
/// How soon an expired object is deleted (it is not answered from the second on at which it ends).
const EXPIRE_EVERY: Duration = Duration::from_secs(1);
/// How often deleted accounts are looked for.
const REAP_EVERY: Duration = Duration::from_secs(1);
/// How often replaced blocks are deleted.
const FREE_EVERY: Duration = Duration::from_secs(1);
/// How often rows are looked for that may be lacking.
const ROWS_EVERY: Duration = Duration::from_secs(5);
/// Items of one round.
const BATCH: usize = 200;

/// A queue of a device, and who works it off.
struct Worker {
    store: Arc<Store>,
    kind: WorkKind,
    replica: Replica,
    job: Arc<Job>,
    pace: Pace,
    /// Seconds for which an item waits before it is taken up.
    wait: u64,
    /// Whether the last round failed: said once, not with every round.
    failing: bool,
    /// Where the next retry of unfinished items begins.
    retry_after: Option<WorkId>,
    /// The last item that has had a first attempt.
    new_after: Option<WorkId>,
}

/// How long some work is left to others at first, seconds.
#[derive(Clone, Copy, Debug)]
pub struct Waits {
    /// Blocks that were replaced stay for their readers at other machines.
    pub free: u64,
    /// Whoever has stored a version may still write its row: longer than any coordinator tries.
    pub rows: u64,
}

impl Default for Waits {
    fn default() -> Waits {
        Waits { free: 0, rows: 120 }
    }
}

/// What a round has come to.
struct Round {
    /// Items that were taken up.
    taken: usize,
    /// Those that are done.
    done: usize,
    last: Option<WorkId>,
    /// Why one of the others failed.
    failure: Option<StoreError>,
}

impl Store {
    /// Runs the background workers for devices of the node in this process until `stop` changes: each node
    /// does what its own devices have queued, at most `rate` items a second of each queue.
    pub fn run_workers(
        self: &Arc<Self>,
        node: &Arc<dyn StorageNode>,
        devices: &[LocalDevice],
        (jobs, rate): (&Jobs, u64),
        waits: Waits,
        stop: &watch::Receiver<bool>,
    ) {
        if self.splits_listings() {
            tokio::spawn(self.clone().keep_listings(stop.clone()));
        }
        self.run_queues(node, devices, (jobs, rate), waits, stop);
    }

    /// The part of [`Store::run_workers`] that belongs to devices, for those that are attached later.
    pub fn run_queues(
        self: &Arc<Self>,
        node: &Arc<dyn StorageNode>,
        devices: &[LocalDevice],
        (jobs, rate): (&Jobs, u64),
        waits: Waits,
        stop: &watch::Receiver<bool>,
    ) {
        for device in devices {
            for (kind, job, wait) in [
                (WorkKind::Totals, JobKind::Totals, 0),
                (WorkKind::Expire, JobKind::Expire, 0),
                (WorkKind::Free, JobKind::Free, waits.free),
                (WorkKind::Reap, JobKind::Reap, 0),
                (WorkKind::Rows, JobKind::Rows, waits.rows),
            ] {
                let worker = Worker {
                    store: self.clone(),
                    kind,
                    replica: Replica { node: node.clone(), device: device.index },
                    job: jobs.job(job, &device.name, rate),
                    pace: Pace::new(rate),
                    wait,
                    failing: false,
                    retry_after: None,
                    new_after: None,
                };
                tokio::spawn(worker.work(stop.clone()));
            }
        }
    }
}

impl Worker {
    async fn work(mut self, mut stop: watch::Receiver<bool>) {
        let period = match self.kind {
            WorkKind::Totals => TOTALS_EVERY,
            WorkKind::Expire => EXPIRE_EVERY,
            WorkKind::Free => FREE_EVERY,
            WorkKind::Reap => REAP_EVERY,
            WorkKind::Rows => ROWS_EVERY,
        };
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // A random choice between the two would make simulated runs differ.
                biased;
                _ = stop.changed() => return,
                _ = ticks.tick() => {}
            }
            self.pass().await;
        }
    }

    /// Works the queue off, as far as that goes now.
    async fn pass(&mut self) {
        let mut begun = false;
        let failure = self.rounds(&mut begun).await.unwrap_or_else(Some);
        if let Some(error) = failure.as_ref().filter(|_| !self.failing) {
            tracing::warn!(kind = ?self.kind, %error, "background job failed; will retry");
        }
        if begun && self.failing && failure.is_none() {
            tracing::info!(kind = ?self.kind, "background job recovered");
        }
        if begun || failure.is_some() {
            self.failing = failure.is_some();
        }
        self.job.end(failure.map(|error| error.to_string()));
    }

    /// Retries at most one batch with unfinished items, and then takes all new items behind them. Returns the failure
    /// of an item, if there was one.
    async fn rounds(&mut self, begun: &mut bool) -> Result<Option<StoreError>, StoreError> {
        let mut round = loop {
            match self.round(self.retry_after.clone(), begun).await? {
                Round { done: BATCH, .. } => {}
                round => break round,
            }
        };
        let mut failure = round.failure.take();
        self.retry_after =
            round.last.clone().filter(|_| round.taken == BATCH && self.kind != WorkKind::Totals);
        while self.retry_after.is_some() {
            self.new_after = self.new_after.take().into_iter().chain(round.last).max_by(|a, b| a.0.cmp(&b.0));
            if round.taken < BATCH {
                break;
            }
            round = self.round(self.new_after.clone(), begun).await?;
            failure = failure.or(round.failure.take());
        }
        Ok(failure)
    }

    /// One batch of a device's queue. Items that cannot be done yet stay for a later round.
    async fn round(&self, after: Option<WorkId>, begun: &mut bool) -> Result<Round, StoreError> {
        let Worker { store, kind, replica, .. } = self;
        let due = match kind {
            WorkKind::Expire | WorkKind::Reap => store.confirmed_now(),
            // Items are dated by timestamps, which stay ahead after a fast clock has been set back.
            _ if self.wait == 0 => store.now().max(store.clock.last().seconds()),
            _ => store.now().saturating_sub(self.wait),
        };
        let items = match after {
            None => replica.node.next_work(replica.device, *kind, due, BATCH).await?,
            Some(after) => replica.node.work_after(replica.device, *kind, due, BATCH, after).await?,
        };
        let mut round = Round {
            taken: items.len(),
            done: 0,
            last: items.last().map(|item| item.id.clone()),
            failure: None,
        };
        if items.is_empty() {
            return Ok(round);
        }
        if !std::mem::replace(begun, true) {
            self.job.begin(None);
        }
        let mut done = Vec::with_capacity(items.len());
        if *kind == WorkKind::Free {
            for (id, outcome) in store.free_batch(items, &self.pace).await {
                done.extend(self.count(outcome, &mut round).then_some(id));
            }
        } else {
            let there = store.with_rows(&items).await;
            for WorkItem { id, work } in items {
                if there.contains(&id) {
                    self.job.advance(1);
                    done.push(id);
                    continue;
                }
                self.pace.take(1).await;
                let outcome = store.perform(work, replica.device).await;
                done.extend(self.count(outcome, &mut round).then_some(id));
            }
        }
        metrics::counter!("kodiak_background_items_total", "kind" => format!("{kind:?}").to_lowercase())
            .increment(done.len() as u64);
        round.done = done.len();
        replica.node.finish_work(replica.device, *kind, done).await?;
        Ok(round)
    }

    /// Reports an item's outcome, and returns whether it is done.
    fn count(&self, outcome: Result<bool, StoreError>, round: &mut Round) -> bool {
        let is_done = outcome == Ok(true);
        let mut tally = Tally::default();
        match outcome {
            Ok(true) => tally.changed = 1,
            Ok(false) => tally.waiting = 1,
            Err(error) => {
                tally.failed = 1;
                tracing::debug!(kind = ?self.kind, %error, "background job item failed");
                round.failure = Some(error);
            }
        }
        self.job.advance(1);
        self.job.count(tally);
        is_done
    }
}

impl Store {
    /// Whether the item is done.
    pub(super) async fn perform(
        self: &Arc<Self>,
        work: Work,
        device: DeviceIndex,
    ) -> Result<bool, StoreError> {
        match work {
            Work::Totals { info } => {
                self.look_at_size(&info);
                self.report_totals(&info).await?;
                self.reap_stray(&info).await
            }
            Work::Reap { account, since } if self.reaps(&account, device, since) => {
                self.reap_account(&account).await.map(|()| true)
            }
            Work::Reap { .. } => Ok(false),
            Work::Row { path, policy, .. } => self.list_object(&path, policy).await.map(|()| true),
            Work::Listed { path, policy } => {
                let folded = Box::pin(self.fold_in_background(&path, policy)).await;
                self.list_object(&path, policy).await?;
                folded
            }
            Work::Container { path } => {
                self.confirm_totals(&path).await?;
                Box::pin(self.resume_deletion_of_owner(&path)).await.map(|()| true)
            }
            Work::Expire { path, timestamp } => {
                let container = match self.container(path.account(), path.container()).await {
                    Ok(info) => info.directory,
                    Err(StoreError::NoContainer) => return Ok(true),
                    Err(error) => return Err(error),
                };
                let event = self
                    .notifications()
                    .announce(&container, &path, EventAction::Expire(None), Default::default)
                    .await?;
                let deleted = self.delete_object(&path, container.policy, Precondition::Is(timestamp)).await;
                match event.settle(deleted.map(|_| Deletion::PLAIN)).await {
                    Ok(_) | Err(StoreError::NoObject | StoreError::PreconditionFailed) => Ok(true),
                    Err(error) => Err(error),
                }
            }
            // See `free_batch`.
            Work::Free { .. } => Ok(false),
        }
    }
}
