//! Replicates a versioned bucket to another store.

mod acl;
mod content;
mod dropped;
mod ending;
mod fail_back;
mod feed;
mod kodiak;
mod loss;
mod pairing;
mod plain;
mod queue;
mod recheck;
mod replica;
mod restrictions;
mod retries;
mod run;
mod sender;
mod withdrawal;

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectRecord};
use kodiak_store::store::transfer::{ORIGIN, REPLICA, REPLICATION_SETTING, field, is_importing, set, tags};
use kodiak_store::store::{BucketSetting, StoreError, Versioning, is_delete_marker};
use serde::{Deserialize, Serialize};

pub(super) use ending::finish_withdrawals;
pub(super) use feed::Batches;
pub use loss::Loss;
pub use pairing::{Link, Peer, identity, is_identity};
pub(super) use queue::Backlog;
pub(super) use run::run;
pub(super) use withdrawal::Withdrawals;

use super::job::{COVERAGE, Job, NOTHING, State};
use super::pass::Pass;
use super::table::JobId;
use super::{Address, Attached, Report, Transfers, encode, names};

/// The header of a version with the job and the queue entry of its last change, separated by a space.
const ENTRY: &str = "x-object-sysmeta-transfer-entry";

const ADMIN_KEY: &str = "The remote's key is an administrator's, so this site could erase the copy. \
                         Use a key that has only s3:ReplicateObject and s3:ReplicateDelete.";
const UNCONFIRMED: &str = "An earlier release stored these rules without checking that their author may use the \
                           remote. Check the target, and run `kodiak replication confirm`.";
const UNPROTECTED: &str = "Until then, copies lose their ACLs, and any encryption that the target lacks.";
const LEFT_OUT: &str = "Versions that were permanently deleted at the target are not sent back. If the target was \
                        restored from a backup or has lost data, run `kodiak replication refill`.";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub prefix: String,
    pub tags: Vec<(String, String)>,
    pub delete_markers: bool,
    pub existing: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    pub target: Address,
    pub is_kodiak: bool,
    /// The enabled ones, highest priority first.
    pub rules: Vec<Rule>,
    /// What GetBucketReplication returns.
    pub document: String,
    /// `None` if an earlier release stored the rules, and no owner has confirmed them.
    #[serde(default)]
    pub approval: Option<Approval>,
}

/// Records that a caller who may use the remote has set or confirmed the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    pub allowed_losses: Vec<Loss>,
}

impl Rules {
    /// Unconfirmed rules keep sending what they always have.
    fn allows(&self, loss: Loss) -> bool {
        self.approval.as_ref().is_none_or(|approval| approval.allowed_losses.contains(&loss))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Replication {
    pub rules: Rules,
    pub(super) job: JobId,
    /// When the rules were stored, in microseconds since 1970.
    pub revision: u64,
}

impl BucketSetting for Replication {
    const HEADER: &'static str = REPLICATION_SETTING;

    fn decode(stored: &str) -> Result<Replication, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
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
    pub(super) fn warning(&self, state: &State) -> Option<String> {
        let is_unconfirmed = self.rules.approval.is_none();
        let sent_back = state.sent_back_warning();
        let still_public = state.withdrawals.warning();
        let warnings = [
            still_public.as_deref(),
            is_unconfirmed.then_some(UNCONFIRMED),
            (is_unconfirmed && !state.sends_acls).then_some(UNPROTECTED),
            state.has_admin_key.then_some(ADMIN_KEY),
            state.has_left_out.then_some(LEFT_OUT),
            sent_back.as_deref(),
        ];
        let warnings: Vec<&str> = warnings.into_iter().flatten().collect();
        (!warnings.is_empty()).then(|| warnings.join(" "))
    }

    pub fn covers(&self, key: &str) -> bool {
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
    pub fn mark(&self, key: &str, version: &mut ObjectRecord, entry: &str) {
        if self.entry(version).is_some() || self.rule(key, version).is_some() {
            set(&mut version.headers, ENTRY, format!("{} {entry}", self.job.id));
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

    /// Schedules the pass that the target needs if it is another bucket than before, or has begun to take ACLs.
    fn follow_target(&mut self, target: &Attached, now: u64) {
        let takes_acls = target.identity.is_some();
        match self.incarnation.replace(target.incarnation.clone()) {
            Some(old) if old != target.incarnation => self.resync(now),
            Some(_) if takes_acls && !self.sends_acls => {
                self.is_resync &= self.due_pass().is_some();
                self.restart(now);
            }
            _ => {}
        }
        self.sends_acls = takes_acls;
        self.has_admin_key = target.is_admin;
        self.former_source_created = target.former_source_created;
    }

    /// Schedules a comparison of every key.
    fn resync(&mut self, since: u64) {
        self.is_resync = true;
        self.restart(since);
    }
}

impl Transfers {
    /// New rules for the same target keep its queue.
    pub async fn set_replication(&self, bucket: &Directory, rules: Option<Rules>) -> Result<(), StoreError> {
        let Some(rules) = rules else {
            return self.store.put_setting::<Replication>(bucket, String::new()).await;
        };
        require_versioning(bucket)?;
        let now = self.store.clock().now().micros();
        let (job, revision) = match self.store.setting::<Replication>(bucket)? {
            Some(old) if old.rules.target == rules.target => (old.job.clone(), now.max(old.revision + 1)),
            _ => {
                let state = State {
                    address: rules.target.clone(),
                    cursor: now,
                    restrictions: restrictions::digest(&self.store, bucket),
                    ..State::default()
                };
                let job = Job::create(&self.store, bucket, &state).await?.id;
                job.queue().create(&self.store).await?;
                (job, now)
            }
        };
        let headers = vec![
            (Replication::HEADER.into(), encode(&Replication { rules, job, revision })?),
            (pairing::IDENTITY.into(), identity(bucket)),
        ];
        let (account, name) = names(bucket);
        self.store.update_container(account, name, headers).await
    }

    pub(super) fn replication_of(&self, bucket: &Directory) -> Result<Arc<Replication>, StoreError> {
        let missing =
            || StoreError::Refused(format!("The bucket {} has no replication rules.", names(bucket).1));
        self.store.setting::<Replication>(bucket)?.ok_or_else(missing)
    }

    /// Replaces any earlier approval of the bucket's rules.
    pub async fn confirm_replication(
        &self,
        bucket: &Directory,
        approval: Approval,
    ) -> Result<Report, StoreError> {
        let replication = self.replication_of(bucket)?;
        let rules = Rules { approval: Some(approval), ..replication.rules.clone() };
        self.set_replication(bucket, Some(rules)).await?;
        let job = Job::of(&self.store, bucket, &replication.job);
        Box::pin(job.update(|state| state.withdrawals.dismiss())).await?;
        job.report().await
    }

    /// Schedules a pass that also sends the versions that came from the target.
    pub async fn refill_target(&self, bucket: &Directory) -> Result<Report, StoreError> {
        let job = Job::of(&self.store, bucket, &self.replication_of(bucket)?.job);
        let now = self.store.clock().wall_micros();
        let refill = |state: &mut State| {
            state.refills = true;
            state.has_left_out = false;
            state.sent_back.clear();
            state.verification.take_if(|pass| pass.done && pass.left_out_count > 0);
            state.resync(now);
        };
        job.update(refill).await?;
        job.report().await
    }

    /// Schedules a pass for versions that were stored without a queue entry.
    pub(super) async fn resync_replication(&self, (account, name): (&str, &str)) -> Result<(), StoreError> {
        let bucket = self.store.container_record(account, name).await?;
        let Some(replication) = self.store.setting::<Replication>(&bucket)? else { return Ok(()) };
        let now = self.store.clock().wall_micros();
        Job::of(&self.store, &bucket, &replication.job).update(|state| state.resync(now)).await.map(drop)
    }

    /// Schedules a comparison of the target with this bucket. It begins when the earlier changes have been sent.
    pub async fn verify_replication(
        &self,
        bucket: &Directory,
        repair: bool,
        deep: bool,
    ) -> Result<Report, StoreError> {
        let replication = self.replication_of(bucket)?;
        let (job, now) = (Job::of(&self.store, bucket, &replication.job), self.store.clock().now().micros());
        let schedule = |state: &mut State| {
            // A job that still runs with earlier rules must leave the verification to its successor.
            state.follow(&replication);
            state.verification = Some(Pass { repair, deep, ..state.next_pass(now) });
        };
        job.update(schedule).await?;
        job.report().await
    }

    /// The value of `x-amz-replication-status`.
    pub async fn replication_status(
        &self,
        bucket: &Directory,
        key: &str,
        version: &ObjectRecord,
    ) -> Result<Option<&'static str>, StoreError> {
        let replication =
            self.store.setting::<Replication>(bucket)?.filter(|setting| setting.selects(key, version));
        let entry = replication.as_ref().and_then(|replication| replication.entry(version));
        if entry.is_none() && field(&version.listing, ORIGIN) == Some(REPLICA) {
            return Ok(Some("REPLICA"));
        }
        let Some(replication) = replication else { return Ok(None) };
        let job = &replication.job;
        // Work moves from the queue to a pass and from both to the retries, so they are read in that order.
        if let Some(entry) = entry
            && job.queue().get(&self.store, entry).await?.is_some()
        {
            return Ok(Some("PENDING"));
        }
        let state = job.jobs().get(&self.store, &job.record(&bucket.name)).await?;
        let coverage = state.as_ref().and_then(|state| state.header(COVERAGE)).unwrap_or(NOTHING);
        let is_covered =
            coverage != NOTHING && (entry.is_some() || coverage.parse().ok() >= Some(replication.revision));
        // An import queues nothing. A pass follows its end.
        let is_covered = is_covered && (entry.is_some() || !is_importing(bucket));
        Ok(Some(match job.keys().get(&self.store, key).await? {
            Some(retry) if retries::was_rejected(&retry) => "FAILED",
            None if is_covered => "COMPLETED",
            _ => "PENDING",
        }))
    }
}
