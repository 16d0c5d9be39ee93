//! Replicates a versioned bucket to another store.

mod feed;
mod kodiak;
mod plain;
mod queue;
mod recheck;
mod replica;
mod retries;
mod run;
mod sender;

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectRecord};
use serde::{Deserialize, Serialize};

pub(super) use feed::Batches;
pub(in crate::store) use feed::Change;
pub(super) use queue::Backlog;
pub(crate) use replica::{Offer, Outcome, is_replica};
pub(in crate::store) use replica::{date_edit, refuse_on_replica};
pub(super) use run::run;

use super::description::{field, tags};
use super::incoming::{ORIGIN, REPLICA};
use super::job::{Active, COVERAGE, Job, NOTHING, State};
use super::pass::Pass;
use super::table::JobId;
use super::{Address, Report, encode, names};
use crate::store::{BucketSetting, Store, StoreError, Versioning, is_delete_marker};

/// The header of a version with the job and the queue entry of its last change, separated by a space.
const ENTRY: &str = "x-object-sysmeta-transfer-entry";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(crate) prefix: String,
    pub(crate) tags: Vec<(String, String)>,
    pub(crate) delete_markers: bool,
    pub(crate) existing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rules {
    pub(crate) target: Address,
    pub(crate) is_kodiak: bool,
    /// The enabled ones, highest priority first.
    pub(crate) rules: Vec<Rule>,
    /// What GetBucketReplication returns.
    pub(crate) document: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Replication {
    pub(crate) rules: Rules,
    pub(super) job: JobId,
    /// When the rules were stored, in microseconds since 1970.
    pub(in crate::store) revision: u64,
}

impl BucketSetting for Replication {
    const HEADER: &'static str = "x-container-sysmeta-s3-replication";

    fn decode(stored: &str) -> Result<Replication, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

/// Whether an object of the bucket can have a replication status.
pub(crate) fn has_replication(bucket: &Directory) -> bool {
    bucket.header(Replication::HEADER).is_some() || bucket.header(replica::ROLE).is_some()
}

pub(in crate::store) fn needs_versions(bucket: &Directory) -> bool {
    bucket.header(Replication::HEADER).is_some() || is_replica(bucket)
}

fn require_versioning(bucket: &Directory) -> Result<(), StoreError> {
    match Versioning::of(bucket) {
        Versioning::Enabled => Ok(()),
        _ => Err(StoreError::Refused(format!(
            "Replication needs versioning. Enable it on the bucket {}.",
            names(bucket).1
        ))),
    }
}

impl Replication {
    pub(in crate::store) fn covers(&self, key: &str) -> bool {
        self.rules.rules.iter().any(|rule| key.starts_with(&rule.prefix))
    }

    fn rule(&self, key: &str, version: &ObjectRecord) -> Option<&Rule> {
        let held = tags(&version.headers);
        let matches =
            |rule: &&Rule| key.starts_with(&rule.prefix) && rule.tags.iter().all(|tag| held.contains(tag));
        self.rules.rules.iter().find(matches).filter(|rule| rule.delete_markers || !is_delete_marker(version))
    }

    fn entry<'a>(&self, version: &'a ObjectRecord) -> Option<&'a str> {
        version.header(ENTRY)?.strip_prefix(&self.job.id)?.strip_prefix(' ')
    }

    /// A version that was queued stays selected if its tags or the rules change.
    fn selects(&self, key: &str, version: &ObjectRecord) -> bool {
        self.entry(version).is_some() || self.rule(key, version).is_some_and(|rule| rule.existing)
    }

    /// Records the queue entry in a version that is added or edited, if the version is replicated.
    pub(in crate::store) fn mark(&self, key: &str, version: &mut ObjectRecord, entry: &str) {
        if self.entry(version).is_some() || self.rule(key, version).is_some() {
            super::description::set(&mut version.headers, ENTRY, format!("{} {entry}", self.job.id));
        }
    }
}

impl State {
    /// Schedules the copy of existing objects that new rules ask for.
    fn follow(&mut self, replication: &Replication) {
        if self.revision < replication.revision {
            self.revision = replication.revision;
            if replication.rules.rules.iter().any(|rule| rule.existing) {
                self.is_resync &= self.due_pass().is_some();
                self.restart(replication.revision);
            }
        }
    }

    /// Schedules a comparison of every key.
    fn resync(&mut self, since: u64) {
        self.is_resync = true;
        self.restart(since);
    }
}

impl Store {
    /// New rules for the same target keep its queue.
    pub(crate) async fn set_replication(
        self: &Arc<Self>,
        bucket: &Directory,
        rules: Option<Rules>,
    ) -> Result<(), StoreError> {
        let Some(rules) = rules else { return self.put_setting::<Replication>(bucket, String::new()).await };
        require_versioning(bucket)?;
        let now = self.clock.now().micros();
        let (job, revision) = match self.setting::<Replication>(bucket)? {
            Some(old) if old.rules.target == rules.target => (old.job.clone(), now.max(old.revision + 1)),
            _ => {
                self.refuse_shared_target(&rules.target).await?;
                let state = State { address: rules.target.clone(), cursor: now, ..State::default() };
                let job = Job::create(self, bucket, &state).await?.id;
                job.queue().create(self).await?;
                (job, now)
            }
        };
        self.put_setting::<Replication>(bucket, encode(&Replication { rules, job, revision })?).await
    }

    /// Otherwise a caller who controls any bucket could write into the copy of another.
    async fn refuse_shared_target(self: &Arc<Self>, target: &Address) -> Result<(), StoreError> {
        for job in Job::all(self, String::new()).await? {
            if matches!(job.active().await?, Some(Active::Replication(_, other)) if other.rules.target == *target)
            {
                return Err(StoreError::Refused(format!(
                    "Another bucket already replicates to {}.",
                    target.bucket
                )));
            }
        }
        Ok(())
    }

    /// Schedules a pass for versions that were stored without a queue entry.
    pub(super) async fn resync_replication(
        self: &Arc<Self>,
        (account, name): (&str, &str),
    ) -> Result<(), StoreError> {
        let bucket = self.container_record(account, name).await?;
        let Some(replication) = self.setting::<Replication>(&bucket)? else { return Ok(()) };
        let now = self.clock.wall_micros();
        Job::of(self, &bucket, &replication.job).update(|state| state.resync(now)).await.map(drop)
    }

    /// Schedules a comparison of the target with this bucket. It begins when the earlier changes have been sent.
    pub(crate) async fn verify_replication(
        self: &Arc<Self>,
        bucket: &Directory,
        repair: bool,
    ) -> Result<Report, StoreError> {
        let Some(replication) = self.setting::<Replication>(bucket)? else {
            return Err(StoreError::Refused(format!(
                "The bucket {} has no replication rules.",
                names(bucket).1
            )));
        };
        let (job, now) = (Job::of(self, bucket, &replication.job), self.clock.now().micros());
        job.update(|state| state.verification = Some(Pass { repair, ..state.next_pass(now) })).await?;
        job.report().await
    }

    /// The value of `x-amz-replication-status`.
    pub(crate) async fn replication_status(
        &self,
        bucket: &Directory,
        key: &str,
        version: &ObjectRecord,
    ) -> Result<Option<&'static str>, StoreError> {
        let replication =
            self.setting::<Replication>(bucket)?.filter(|setting| setting.selects(key, version));
        let entry = replication.as_ref().and_then(|replication| replication.entry(version));
        if entry.is_none() && field(&version.listing, ORIGIN) == Some(REPLICA) {
            return Ok(Some("REPLICA"));
        }
        let Some(replication) = replication else { return Ok(None) };
        let job = &replication.job;
        // Work moves from the queue to a pass and from both to the retries, so they are read in that order.
        if let Some(entry) = entry
            && job.queue().get(self, entry).await?.is_some()
        {
            return Ok(Some("PENDING"));
        }
        let state = job.jobs().get(self, &job.record(&bucket.name)).await?;
        let coverage = state.as_ref().and_then(|state| state.header(COVERAGE)).unwrap_or(NOTHING);
        let is_covered =
            coverage != NOTHING && (entry.is_some() || coverage.parse().ok() >= Some(replication.revision));
        // An import queues nothing. A pass follows its end.
        let is_covered = is_covered && (entry.is_some() || !super::is_importing(bucket));
        Ok(Some(match job.keys().get(self, key).await? {
            Some(retry) if retries::was_rejected(&retry) => "FAILED",
            None if is_covered => "COMPLETED",
            _ => "PENDING",
        }))
    }
}
