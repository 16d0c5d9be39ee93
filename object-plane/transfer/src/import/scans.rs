//! Decides whether the scans of a bucket have covered all of MinIO's drives.
//!
//! No drive can stand for its erasure set, because it lacks the writes from the times when it was offline.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::TryStreamExt;
use kodiak_storage_api::Directory;
use kodiak_store::store::transfer::is_importing;
use serde::{Deserialize, Serialize};

use super::Importer;
use crate::Transfers;
use crate::job::{Job, State};
use crate::remote::Result;

const MAX_POOL_DRIVES: usize = 1 << 16;
const MAX_NAMED: usize = 16;

/// A drive on which the scan of a bucket is complete.
#[derive(Deserialize)]
pub struct Drive {
    deployment: String,
    /// The number of server pools, or 0 if this drive does not tell.
    pool_count: usize,
    /// The id of the first drive of its server pool.
    pool: String,
    pool_size: usize,
    /// Its position in the pool, from 0.
    position: usize,
    set: usize,
    /// The number of the bucket's keys that are not hidden on it.
    keys: u64,
    /// Microseconds since its scan began.
    elapsed: u64,
}

impl Drive {
    pub fn is_valid(&self) -> bool {
        self.set <= self.position && self.position < self.pool_size && self.pool_size <= MAX_POOL_DRIVES
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scans {
    deployment: String,
    pool_count: usize,
    pools: BTreeMap<String, Pool>,
    /// Whether a scan after the finish has found a key that was not imported.
    were_revoked: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Pool {
    size: usize,
    /// When the last scan of each drive began, in microseconds since 1970.
    scanned: BTreeMap<usize, u64>,
    /// The highest [`Drive::keys`] of each erasure set.
    keys: BTreeMap<usize, u64>,
}

impl Scans {
    fn add(&mut self, drive: &Drive, now: u64) {
        // An earlier scan of the wrong MinIO must neither count nor block the finish.
        if self.deployment != drive.deployment {
            *self = Scans {
                deployment: drive.deployment.clone(),
                were_revoked: self.were_revoked,
                ..Scans::default()
            };
        }
        self.pool_count = self.pool_count.max(drive.pool_count);

        let new = || Pool { size: drive.pool_size, scanned: BTreeMap::new(), keys: BTreeMap::new() };
        let pool = self.pools.entry(drive.pool.clone()).or_insert_with(new);
        pool.scanned.insert(drive.position, now.saturating_sub(drive.elapsed));
        let keys = pool.keys.entry(drive.set).or_default();
        *keys = drive.keys.max(*keys);
    }

    /// What is still missing, given the number of keys that the source lists.
    pub(super) fn gap(&self, listed: u64) -> Option<String> {
        if self.pools.is_empty() {
            return Some("no drive has been scanned completely".into());
        }
        if let Some((id, pool)) = self.pools.iter().find(|(_, pool)| pool.scanned.len() < pool.size) {
            let unscanned = (0..pool.size).filter(|at| !pool.scanned.contains_key(at));
            let numbers: Vec<_> = unscanned.take(MAX_NAMED).map(|at| (at + 1).to_string()).collect();
            let more = if pool.size - pool.scanned.len() > MAX_NAMED { " and more" } else { "" };
            return Some(format!("no scan has covered drive {}{more} of the pool {id}", numbers.join(", ")));
        }
        if self.pools.len() < self.pool_count {
            return Some(format!("the scans cover {} of {} server pools", self.pools.len(), self.pool_count));
        }

        let seen =
            self.pools.values().flat_map(|pool| pool.keys.values().copied()).fold(0, u64::saturating_add);
        (seen < listed).then(|| {
            format!(
                "the scans saw {seen} of {listed} listed keys, so they lack a server pool or are out of date"
            )
        })
    }
}

impl State {
    /// `None` also if no scan has begun.
    pub(crate) fn scan_gap(&self) -> Option<String> {
        self.scans.as_ref()?.gap(self.verification.as_ref().map_or(0, |pass| pass.keys))
    }

    /// The import can lack hidden keys that were written after this time, in microseconds since 1970.
    pub(crate) fn oldest_scan(&self) -> Option<u64> {
        self.scans.as_ref()?.pools.values().flat_map(|pool| pool.scanned.values().copied()).min()
    }

    pub(crate) fn lacks_hidden_keys(&self) -> bool {
        self.scans.as_ref().is_some_and(|scans| scans.were_revoked) && self.scan_gap().is_some()
    }
}

impl Transfers {
    async fn finished_job(&self, bucket: &Directory) -> Result<Option<Job>> {
        let mut jobs = Job::all(&self.store, format!("{}/", bucket.name)).await?;
        while let Some(job) = jobs.pop() {
            if job.read().await?.0.is_finished {
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    /// Marks a finished import as incomplete, until new scans of all drives find nothing missing.
    pub(super) async fn revoke_scans(&self, bucket: &Directory) -> Result<()> {
        if let Some(job) = self.finished_job(bucket).await? {
            job.update(|state| state.scans = Some(Scans { were_revoked: true, ..Scans::default() })).await?;
        }
        Ok(())
    }

    /// Records the drives, and schedules the copy of the keys that scans have found. Returns what is still missing.
    pub async fn complete_scan(&self, bucket: &Arc<Directory>, drives: &[Drive]) -> Result<Option<String>> {
        // A node of release 0.3.0 would drop the scans from the job's state, and finish without them.
        self.store.require_latest_level("`kodiak import scan`").await?;
        let now = self.store.clock().now().micros();
        let add = |state: &mut State| {
            let scans = state.scans.get_or_insert_with(Scans::default);
            drives.iter().for_each(|drive| scans.add(drive, now));
        };

        if is_importing(bucket) {
            let importer = Importer::for_scan(&self.store, bucket).await?;
            let has_keys = importer.unlisted_keys(None).await?.try_next().await?.is_some();
            let schedule = |state: &mut State| {
                add(state);
                // A copy in its first stage has yet to look for these keys.
                if has_keys && state.due_pass().is_none_or(|pass| pass.stage > 0) {
                    state.restart(now);
                    state.verification = None;
                }
            };
            return Ok(Job::of(&self.store, bucket, &importer.import.job).update(schedule).await?.scan_gap());
        }

        if let Some(job) = self.finished_job(bucket).await? {
            return Ok(job.update(add).await?.scan_gap());
        }
        // The job has been removed, so only these drives count.
        let mut state = State::default();
        add(&mut state);
        Ok(state.scan_gap())
    }
}
