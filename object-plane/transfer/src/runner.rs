//! Runs the jobs of the buckets that this node is responsible for, and cleans up after those that have ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kodiak_store::store::{Precondition, StoreError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::job::{Active, Job, POLL};
use super::pass::Slots;
use super::{Remotes, Running, Transfers, import, replication};

const DISCOVER: Duration = Duration::from_secs(1);
/// How long no setting names a job before it is removed. The setting is written after the job.
const ABANDONED: Duration = Duration::from_secs(600);
/// Seconds for which a finished import, or a copy that was left public, is still reported.
pub(super) const REPORTED: u64 = 24 * 3600;

impl Transfers {
    /// Interrupts the running jobs. They resume from their saved state.
    pub fn restart_transfers(&self) {
        self.node.replaced.notify_waiters();
    }

    /// Call it once, before serving requests.
    pub fn run_transfers(&self, remotes: Arc<dyn Remotes>, stop: &watch::Receiver<bool>) {
        if self.node.running.set(Running { store: Arc::downgrade(&self.store), remotes }).is_err() {
            return;
        }
        let (transfers, mut stop) = (self.clone(), stop.clone());
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stop.changed() => {}
                () = discover(&transfers) => {}
            }
        });
    }
}

async fn discover(transfers: &Transfers) {
    let store = &transfers.store;
    let mut running: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
    // A remote that hangs holds only its own slots.
    let slots = Arc::new(parking_lot::Mutex::new(BTreeMap::new()));
    loop {
        if let Ok(jobs) = Job::all(store, String::new()).await {
            let mut before = std::mem::take(&mut running);
            for job in jobs.into_iter().filter(|job| store.scans(&job.bucket)) {
                let task =
                    running.entry(job.name()).or_insert(before.remove(&job.name()).unwrap_or_default());
                if task.try_join_next().is_some() || task.is_empty() {
                    let slots = slots.clone();
                    let slots = move |remote: &Option<String>| {
                        Arc::clone(slots.lock().entry(remote.clone()).or_default())
                    };
                    task.spawn(async move {
                        if let Err(error) = run(&job, slots).await {
                            tracing::debug!(bucket = job.bucket, %error, "transfer job failed; will retry");
                        }
                    });
                }
            }
        }
        let _ = tokio::time::timeout(DISCOVER, transfers.node.started.notified()).await;
    }
}

fn revision(active: Option<&Active>) -> Option<u64> {
    active.map(|active| match active {
        Active::Import(..) => 0,
        Active::Replication(_, replication) => replication.revision,
    })
}

/// Returns when the bucket's setting or the remotes change.
async fn run(job: &Job, slots: impl Fn(&Option<String>) -> Arc<Slots>) -> Result<(), StoreError> {
    let transfers = Transfers::of(&job.store);
    let active = job.active().await?;
    let begun = revision(active.as_ref());
    let changed = async {
        while !job.active().await.is_ok_and(|now| revision(now.as_ref()) != begun) {
            sleep(POLL).await;
        }
    };
    let work = async {
        match active {
            Some(Active::Import(bucket, setting)) => {
                Box::pin(import::run(job, &bucket, &setting, slots(&setting.source.remote))).await
            }
            Some(Active::Replication(bucket, setting)) => {
                Box::pin(replication::run(job, &bucket, &setting, slots(&setting.rules.target.remote))).await
            }
            None => return Box::pin(retire(job)).await,
        }
        Ok(())
    };
    tokio::select! {
        biased;
        () = changed => Ok(()),
        () = transfers.node.replaced.notified() => Ok(()),
        result = work => result,
    }
}

async fn retire(job: &Job) -> Result<(), StoreError> {
    replication::finish_withdrawals(job).await?;
    sleep(ABANDONED).await;
    let (state, changed) = job.read().await?;
    if job.active().await?.is_some() {
        return Ok(());
    }
    // Requests that were in progress when the rules were deleted may have queued more.
    replication::finish_withdrawals(job).await?;
    job.id.withdrawals().destroy(&job.store).await?;
    job.id.queue().destroy(&job.store).await?;
    job.id.keys().destroy(&job.store).await?;
    job.id.writes().destroy(&job.store).await?;
    let has_left_public = state.ending.is_some_and(|ending| ending.left_public.is_some());
    if (state.is_finished || has_left_public) && job.store.now() < changed.seconds() + REPORTED {
        return Ok(());
    }
    job.id.jobs().remove(&job.store, &job.name(), Precondition::None).await
}
