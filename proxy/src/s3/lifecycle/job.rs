//! The background jobs that apply lifecycle rules.
//!
//! Everything expires at a midnight, so a bucket is scanned once a day, and again when its rules change. Buckets that
//! are due take turns, one page each, so a large bucket does not delay the others.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::Directory;
use kodiak_storage_api::jobs::{Job, JobKind, Jobs, Pace, Tally};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::expire::expire;
use super::rules::{Day, Lifecycle};
use super::scan::{Candidate, Position, Scan};
use super::schedule::{Schedule, Scheduled, Task};
use super::transition::{Due, transition};
use super::turns::Turns;
use crate::store::{MoveOutcome, SharedStore, StoreError, Throttle};

/// The jobs belong to the node and not to a device. Status output shows these names in place of a device.
const JOBS: [(Task, &str); 2] = [(Task::Expiry, "lifecycle"), (Task::Transitions, "transitions")];
/// Buckets whose transitions are copied side by side. One page can take hours.
const BUCKETS_AT_ONCE: usize = 4;
/// The longest pause between two reads of the schedule.
const POLL: Duration = Duration::from_secs(60);
/// Deletes in flight.
const CONCURRENCY: usize = 16;
/// So many listing entries count as one item of the rate limit.
const ENTRIES_PER_ITEM: usize = 50;
/// Seconds before a scan with failures is repeated, unless midnight comes first.
const RETRY: u64 = 3600;
/// Seconds for which an entry without rules is kept. It is written before the rules are.
const ENTRY_GRACE: u64 = 3600;

/// A scan in progress, as the schedule stores it.
#[derive(Serialize, Deserialize)]
struct Progress {
    /// Seconds since 1970.
    begun: u64,
    failed: bool,
    position: Position,
}

struct Worker {
    task: Task,
    store: SharedStore,
    job: Arc<Job>,
    pace: Pace,
    /// Limits the bytes of all buckets' transitions together.
    copies: Arc<Pace>,
    day: Day,
}

/// Applies the lifecycle rules of this node's share of the buckets until `stop` changes.
pub fn run_lifecycle(store: &SharedStore, jobs: &Jobs, stop: &watch::Receiver<bool>) {
    let settings = store.lifecycle_settings();
    for (task, name) in JOBS {
        let worker = Arc::new(Worker {
            task,
            store: store.clone(),
            job: jobs.job(JobKind::Expire, name, settings.rate),
            pace: Pace::new(settings.rate),
            copies: Arc::new(Pace::new(store.moves().default_move_rate())),
            day: Day(settings.day),
        });
        let mut stop = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = stop.changed() => {}
                () = worker.run() => {}
            }
        });
    }
}

fn has_transitions(lifecycle: &Lifecycle) -> bool {
    lifecycle.enabled_classes().next().is_some()
}

impl Worker {
    fn schedule(&self) -> Schedule<'_> {
        Schedule::of_task(&self.store, self.task)
    }

    fn poll_interval(&self) -> Duration {
        POLL.min(Duration::from_secs(self.day.0) / 4)
    }

    async fn run(self: &Arc<Self>) {
        let mut failing = false;
        loop {
            tokio::time::sleep(self.poll_interval()).await;
            if self.store.confirmed_now() == 0 {
                continue;
            }
            let failure = self.pass().await.err();
            if let Some(error) = failure.as_ref().filter(|_| !failing) {
                tracing::warn!(%error, "lifecycle job failed; will retry");
            }
            failing = failure.is_some();
            self.job.end(failure.map(|error| error.to_string()));
        }
    }

    /// Runs until no bucket has a scan in progress. A bucket that fails does not stop the others.
    async fn pass(self: &Arc<Self>) -> Result<(), StoreError> {
        let mut turns = Turns::new(if self.task == Task::Expiry { 1 } else { BUCKETS_AT_ONCE });
        loop {
            if let Err(error) = self.start_due(&mut turns).await {
                turns.fail(error);
            }
            if !turns.wait(self.poll_interval()).await {
                return turns.result();
            }
        }
    }

    /// Gives each bucket that is due one turn, unless it has one in progress.
    async fn start_due(self: &Arc<Self>, turns: &mut Turns) -> Result<(), StoreError> {
        let mut marker = None;
        loop {
            let mut due = self.schedule().due_buckets(marker).await?;
            due.names.retain(|bucket| !turns.has(bucket));
            for bucket in due.names {
                if self.job.status().running.is_none() {
                    self.job.begin(None);
                }
                let worker = self.clone();
                turns.start(bucket.clone(), async move { worker.turn(&bucket).await }).await;
            }
            marker = due.next;
            if marker.is_none() {
                return Ok(());
            }
        }
    }

    /// Handles one page of a bucket and saves the position. Returns whether the scan continues.
    async fn turn(&self, name: &str) -> Result<bool, StoreError> {
        let entry = self.schedule().scheduled(name).await?;
        let Some((bucket, lifecycle)) = self.rules(name).await? else {
            self.forget_failure(name);
            return self.retire(&entry).await.map(|()| false);
        };
        if self.task == Task::Expiry && entry.position.is_none() && has_transitions(&lifecycle) {
            let transitions = Schedule::of_task(&self.store, Task::Transitions);
            if entry.is_new {
                transitions.schedule_scan(name).await?
            } else {
                transitions.include(name).await?
            }
        }
        let now = self.store.confirmed_now();
        if crate::store::transfer::is_importing(&bucket) {
            return self
                .schedule()
                .reschedule(&entry, now + RETRY.min(self.day.0), None)
                .await
                .map(|()| false);
        }
        let saved = entry.position.as_deref().and_then(|saved| serde_json::from_str(saved).ok());
        let mut progress =
            saved.unwrap_or(Progress { begun: now, failed: false, position: Position::default() });
        let scan = Scan { task: self.task, lifecycle: &lifecycle, day: self.day, now };
        let page = scan.page(&self.store, &bucket, &progress.position).await?;
        self.pace.take(1 + page.listed / ENTRIES_PER_ITEM).await;
        self.job.advance(page.listed as u64);
        // A marker can expire only after the versions that it hides.
        let (markers, others) =
            page.candidates.into_iter().partition(|found| matches!(found, Candidate::Marker { .. }));
        for candidates in [others, markers] {
            progress.failed |= self.expire_all(name, candidates).await;
        }
        progress.failed |= self.transition_all(name, page.transitions).await;
        if let Some(position) = page.next {
            let saved = serde_json::to_string(&Progress { position, ..progress }).ok();
            return self.schedule().reschedule(&entry, 0, saved).await.map(|()| true);
        }
        if !progress.failed {
            self.forget_failure(name);
        }
        let midnight = self.day.midnight_after(progress.begun, 0);
        let due = if progress.failed { midnight.min(self.store.confirmed_now() + RETRY) } else { midnight };
        self.schedule().reschedule(&entry, due, None).await.map(|()| false)
    }

    fn forget_failure(&self, bucket: &str) {
        if self.task == Task::Transitions {
            self.store.moves().forget_failed_transition(bucket);
        }
    }

    /// The bucket and its rules, if they have work for this task. Expiry also schedules the transitions.
    async fn rules(&self, name: &str) -> Result<Option<(Arc<Directory>, Arc<Lifecycle>)>, StoreError> {
        let Some((account, bucket)) = name.split_once('/') else { return Ok(None) };
        match self.store.container_record(account, bucket).await {
            Ok(bucket) => {
                let lifecycle = self.store.setting::<Lifecycle>(&bucket)?;
                let lifecycle = lifecycle.filter(|it| self.task == Task::Expiry || has_transitions(it));
                Ok(lifecycle.map(|lifecycle| (bucket, lifecycle)))
            }
            Err(StoreError::NoContainer) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the entry of a bucket that is gone or has no rules.
    async fn retire(&self, entry: &Scheduled) -> Result<(), StoreError> {
        if entry.written.seconds() + ENTRY_GRACE > self.store.confirmed_now() {
            return Ok(());
        }
        self.schedule().unschedule(entry).await
    }

    /// Returns whether any of them failed.
    async fn expire_all(&self, bucket: &str, candidates: Vec<Candidate>) -> bool {
        let attempts: Vec<_> =
            candidates.into_iter().map(|candidate| self.expire_one(bucket, candidate)).collect();
        let tallies: Vec<Tally> = stream::iter(attempts).buffer_unordered(CONCURRENCY).collect().await;
        tallies.iter().any(|tally| tally.failed > 0)
    }

    /// Returns whether any of them must be tried again.
    async fn transition_all(&self, bucket: &str, transitions: Vec<Due>) -> bool {
        let share = self.store.moves().default_move_rate() / BUCKETS_AT_ONCE as u64;
        let throttle = Throttle::sharing(self.copies.clone(), share);
        let attempts: Vec<_> =
            transitions.iter().map(|due| self.transition_one(bucket, due, &throttle)).collect();
        let tallies: Vec<Tally> = stream::iter(attempts).buffer_unordered(CONCURRENCY).collect().await;
        tallies.iter().any(|tally| tally.failed + tally.waiting > 0)
    }

    async fn transition_one(&self, bucket: &str, due: &Due, throttle: &Throttle) -> Tally {
        self.pace.take(1).await;
        let mut tally = Tally::default();
        match Box::pin(transition(&self.store, bucket, due, throttle)).await {
            Ok(MoveOutcome::Moved) => tally.changed = 1,
            Ok(MoveOutcome::Overtaken) => tally.waiting = 1,
            Ok(MoveOutcome::Unneeded) => {}
            Err(StoreError::PreconditionFailed | StoreError::NoObject | StoreError::NoContainer) => {}
            Err(error) => {
                self.store
                    .moves()
                    .note_failed_transition(bucket, format!("cannot move {:?}: {error}", due.key));
                tally.failed = 1;
            }
        }
        self.job.count(tally);
        tally
    }

    async fn expire_one(&self, bucket: &str, candidate: Candidate) -> Tally {
        self.pace.take(1).await;
        let mut tally = Tally::default();
        match expire(&self.store, bucket, candidate).await {
            Ok(()) => tally.changed = 1,
            Err(StoreError::PreconditionFailed | StoreError::NoObject | StoreError::NoContainer) => {}
            // A locked version, or an upload that is being completed.
            Err(StoreError::Refused(_)) => tally.waiting = 1,
            Err(error) => {
                tracing::debug!(bucket, %error, "failed to apply a lifecycle rule");
                tally.failed = 1;
            }
        }
        self.job.count(tally);
        tally
    }
}
