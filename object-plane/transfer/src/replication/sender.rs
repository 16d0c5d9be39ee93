//! Makes the target's copy of one key match this bucket.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, VersionId};
use kodiak_store::access::{Acl, OBJECT_ACL, OBJECT_OWNER, ObjectOwner};
use kodiak_store::large;
use kodiak_store::store::encryption::refuse_customer_key;
use kodiak_store::store::transfer::{Change, Description, Protection, optional};
use kodiak_store::store::{KeyState, LARGE_ETAG_SUFFIX, Payload, StoreError};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::{Loss, Replication, identity};
use crate::check::Comparison;
use crate::job::Job;
use crate::pass::Slots;
use crate::remote::Result;
use crate::{Content, RemoteBucket, TransferError};

/// Finished keys are removed from the map of locks when it has a multiple of this size.
const PRUNE: usize = 256;

/// What to do for a key.
#[derive(Clone, Copy)]
pub(super) enum Task<'a> {
    Change(&'a Change),
    /// Sends every version that the target lacks.
    All,
    /// Like `All`, and also replaces a copy that the target has damaged repeatedly.
    Repair,
    /// Changes nothing, and fails on a difference.
    Compare,
}

pub(super) struct Sender {
    pub(super) job: Job,
    pub(super) bucket: Arc<Directory>,
    pub(super) replication: Arc<Replication>,
    pub(super) target: Arc<dyn RemoteBucket>,
    /// Known only of a Kodiak that keeps a [`Protection`].
    pub(super) target_identity: Mutex<Option<String>>,
    pub(super) slots: Arc<Slots>,
    pub(super) busy: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// One read of a key's head. Its versions are read later, so they are at least as new.
pub(super) struct Source<'a> {
    pub(super) name: &'a str,
    pub(super) state: KeyState,
    /// The current version, or the delete marker that hides the key.
    pub(super) current: Option<VersionId>,
    /// Whether `current` is only the newest version, because Swift has removed the key without a delete marker.
    pub(super) is_hidden: bool,
    pub(super) comparison: &'a Comparison,
}

pub(super) fn differs(id: VersionId, how: &str) -> TransferError {
    TransferError::Rejected(format!("version {id} {how} at the target"))
}

impl Sender {
    pub(super) fn path(&self, key: &str) -> ObjectPath {
        let (account, bucket) = self.job.names();
        ObjectPath::new(account, bucket, key)
    }

    pub(super) async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut busy = self.busy.lock();
            let lock = busy.get(key).and_then(Weak::upgrade).unwrap_or_default();
            busy.insert(key.to_owned(), Arc::downgrade(&lock));
            if busy.len().is_multiple_of(PRUNE) {
                busy.retain(|_, lock| lock.strong_count() > 0);
            }
            lock
        };
        lock.lock_owned().await
    }

    pub(super) async fn sync(&self, name: &str, task: Task<'_>) -> Result<()> {
        self.sync_with(name, task, &Comparison::default()).await
    }

    /// Afterwards `comparison` holds the checks of this call.
    pub(super) async fn sync_with(&self, name: &str, task: Task<'_>, comparison: &Comparison) -> Result<()> {
        comparison.reset();
        let _turn = self.lock(name).await;
        let source = {
            let _slot = self.slots.take(0).await;
            let state = self.job.store.own_key(&self.path(name), self.bucket.policy).await?;
            let (mut current, is_hidden) = Box::pin(self.job.store.latest_id(&state)).await?;
            if let Some(id) = current.filter(|_| is_hidden) {
                let newest = optional(Box::pin(self.job.store.own_record(&state, id)).await)?;
                let rule = newest.and_then(|newest| self.replication.rule(name, &newest));
                current = current.filter(|_| rule.is_some_and(|rule| rule.delete_markers));
            }
            Source { name, state, current, is_hidden, comparison }
        };
        match self.replication.rules.is_kodiak {
            true => Box::pin(self.sync_kodiak(&source, task)).await,
            false => Box::pin(self.sync_plain(&source, task)).await,
        }
    }

    /// A version's record, unless it has been deleted or no rule selects it.
    pub(super) async fn selected(&self, source: &Source<'_>, id: VersionId) -> Result<Option<ObjectRecord>> {
        let record = optional(Box::pin(self.job.store.own_record(&source.state, id)).await)?;
        let Some(record) = record.filter(|record| self.replication.selects(source.name, record)) else {
            return Ok(None);
        };

        // A job outlives its bucket for a moment, and must not send what a new bucket of that name holds.
        let was_queued = self.replication.entry(&record).is_some();
        if !was_queued && identity(&*self.current_bucket().await?) != identity(&self.bucket) {
            return Ok(None);
        }
        Ok(Some(record))
    }

    /// What the target should hold of a version.
    pub(super) async fn describe(
        &self,
        source: &Source<'_>,
        id: VersionId,
        record: &ObjectRecord,
    ) -> Result<Description> {
        refuse_customer_key(record).map_err(|_| TransferError::CustomerKey)?;
        let protection = self.protection(source.name, record).await?;
        let description = Description { expires_at: None, protection, ..Description::of(record) };
        if record.header(large::STATIC).is_none() {
            return Ok(description);
        }
        let large = Box::pin(self.segments(source, id)).await?;
        Ok(Description { size: large.segments.length(), etag: large.etag + LARGE_ETAG_SUFFIX, ..description })
    }

    /// Fails if the target would drop a part of it without the owner's consent.
    async fn protection(&self, key: &str, record: &ObjectRecord) -> Result<Protection> {
        let has_own_access = record.header(OBJECT_ACL).or(record.header(OBJECT_OWNER)).is_some();
        let bucket = if has_own_access { self.current_bucket().await? } else { self.bucket.clone() };
        let mut protection = Protection::of(&bucket, record)?;
        if has_own_access && self.is_restricted(&bucket, key) {
            protection.drop_public_grants();
        }
        if self.target_identity.lock().is_some() {
            return Ok(protection);
        }

        let rules = &self.replication.rules;
        let needs_acl = has_own_access
            && (Acl::differs_from_inherited(&bucket, record) || ObjectOwner::of(&bucket, record).is_some());
        if needs_acl && !rules.allows(Loss::Acl) && !self.target_keeps_acl(&bucket, key, record).await? {
            return Err(Loss::Acl.refusal("The copy would lose the object's ACL or owner."));
        }
        if rules.is_kodiak && protection.kms.is_some() && !rules.allows(Loss::Encryption) {
            return Err(
                Loss::Encryption.refusal("Until it is upgraded, the target turns SSE-KMS into SSE-S3.")
            );
        }
        Ok(protection)
    }

    pub(super) async fn content(
        &self,
        source: &Source<'_>,
        id: VersionId,
        record: &ObjectRecord,
    ) -> Result<Content> {
        if record.header(large::STATIC).is_some() {
            let segments = Box::pin(self.segments(source, id)).await?.segments;
            return Ok(Arc::new(move |range| segments.stream(range)));
        }
        let object = Box::pin(self.job.store.open_own(&source.state, id)).await?;
        Ok(Arc::new(move |range| object.stream(range)))
    }

    /// A manifest must not export objects of containers that the rules do not cover.
    async fn segments(&self, source: &Source<'_>, id: VersionId) -> Result<large::Large> {
        let own = self.bucket.name.clone();
        let access: large::Access = Arc::new(move |container| {
            matches!(container.name.strip_prefix(&own), Some("" | "_segments" | "+segments"))
        });
        let manifest = self.job.store.open_own(&source.state, id).await?;
        Ok(large::open(&self.job.store, &access, &manifest).await?.ok_or(StoreError::NoObject)?)
    }
}

/// Collects the failures that concern one version, so that the key's other versions are still sent.
#[derive(Default)]
pub(super) struct FirstFailure(Option<TransferError>);

impl FirstFailure {
    pub(super) fn note(&mut self, result: Result<()>) -> Result<()> {
        match result {
            Err(error @ TransferError::Unavailable(_)) => return Err(error),
            Err(error) => drop(self.0.get_or_insert(error)),
            Ok(()) => {}
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}
