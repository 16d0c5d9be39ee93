//! The background job that applies lifecycle rules.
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
use super::schedule::{Schedule, Scheduled};
use super::transition::{Due, transition};
use crate::store::{MoveOutcome, SharedStore, StoreError, Throttle};

/// The job belongs to the node and not to a device. Status output shows this name in place of a device.
const NAME: &str = "lifecycle";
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
    store: SharedStore,
    job: Arc<Job>,
    pace: Pace,
    day: Day,
}

/// Applies the lifecycle rules of this node's share of the buckets until `stop` changes.
pub fn run_lifecycle(store: &SharedStore, jobs: &Jobs, stop: &watch::Receiver<bool>) {
    let settings = store.lifecycle_settings();
    let job = jobs.job(JobKind::Expire, NAME, settings.rate);
    let worker = Worker { store: store.clone(), job, pace: Pace::new(settings.rate), day: Day(settings.day) };
    let mut stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.changed() => {}
            () = worker.run() => {}
        }
    });
}

impl Worker {
    async fn run(&self) {
        let pause = POLL.min(Duration::from_secs(self.day.0) / 4);
        let mut failing = false;
        loop {
            tokio::time::sleep(pause).await;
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
    async fn pass(&self) -> Result<(), StoreError> {
        let (mut marker, mut unfinished, mut result) = (None, false, Ok(()));
        loop {
            let due = Schedule::of(&self.store).due_buckets(marker).await?;
            for bucket in &due.names {
                if self.job.status().running.is_none() {
                    self.job.begin(None);
                }
                match self.turn(bucket).await {
                    Ok(more) => unfinished |= more,
                    // New rules or another node have changed the entry.
                    Err(StoreError::PreconditionFailed | StoreError::NoObject) => {}
                    Err(error) => {
                        tracing::debug!(bucket, %error, "failed to scan a bucket for lifecycle rules");
                        result = Err(error);
                    }
                }
            }
            marker = due.next;
            if marker.is_none() && !std::mem::take(&mut unfinished) {
                return result;
            }
        }
    }

    /// Handles one page of a bucket and saves the position. Returns whether the scan continues.
    async fn turn(&self, name: &str) -> Result<bool, StoreError> {
        let entry = Schedule::of(&self.store).scheduled(name).await?;
        let Some((bucket, lifecycle)) = self.rules(name).await? else {
            self.store.moves().forget_failed_transition(name);
            return self.retire(&entry).await.map(|()| false);
        };
        let now = self.store.confirmed_now();
        if crate::store::transfer::is_importing(&bucket) {
            return Schedule::of(&self.store)
                .reschedule(&entry, now + RETRY.min(self.day.0), None)
                .await
                .map(|()| false);
        }
        let saved = entry.position.as_deref().and_then(|saved| serde_json::from_str(saved).ok());
        let mut progress =
            saved.unwrap_or(Progress { begun: now, failed: false, position: Position::default() });
        let scan = Scan { lifecycle: &lifecycle, day: self.day, now };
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
            return Schedule::of(&self.store).reschedule(&entry, 0, saved).await.map(|()| true);
        }
        if !progress.failed {
            self.store.moves().forget_failed_transition(name);
        }
        let midnight = self.day.midnight_after(progress.begun, 0);
        let due = if progress.failed { midnight.min(self.store.confirmed_now() + RETRY) } else { midnight };
        Schedule::of(&self.store).reschedule(&entry, due, None).await.map(|()| false)
    }

    async fn rules(&self, name: &str) -> Result<Option<(Arc<Directory>, Arc<Lifecycle>)>, StoreError> {
        let Some((account, bucket)) = name.split_once('/') else { return Ok(None) };
        match self.store.container_record(account, bucket).await {
            Ok(bucket) => Ok(self.store.setting(&bucket)?.map(|lifecycle| (bucket, lifecycle))),
            Err(StoreError::NoContainer) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the entry of a bucket that is gone or has no rules.
    async fn retire(&self, entry: &Scheduled) -> Result<(), StoreError> {
        if entry.written.seconds() + ENTRY_GRACE > self.store.confirmed_now() {
            return Ok(());
        }
        Schedule::of(&self.store).unschedule(entry).await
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
        let throttle = Throttle::new(self.store.moves().default_move_rate());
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
