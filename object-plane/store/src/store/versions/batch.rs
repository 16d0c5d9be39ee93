//! Deletes many versions of one key with one commit. The commits of a key cannot overlap, so each would otherwise
//! wait for the one before it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::{ObjectPath, PolicyIndex, VersionId};

use super::change::Plan;
use super::journal::KeyState;
use super::{Deletion, Removal, is_delete_marker};
use crate::store::{Store, StoreError, WriteError};

/// The most versions in one journal record. Other changes of the key wait until it is applied.
const MAX_BATCH: usize = 128;
/// Version records of one change that are read or erased concurrently.
pub(super) const CONCURRENT_RECORDS: usize = 32;

type Deleted = HashMap<VersionId, Deletion>;

impl Store {
    /// Returns the versions that it has deleted. It skips those that are missing or locked, and stops at a failure.
    pub(in crate::store) async fn delete_versions(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        ids: &[VersionId],
        removal: Removal,
    ) -> Deleted {
        let mut deleted = Deleted::new();
        for batch in ids.chunks(MAX_BATCH) {
            let ids = batch.iter().copied().collect();
            let change = self.clone().delete_batch(path.clone(), policy, ids, removal);
            match self.finish_even_if_dropped(change).await {
                Ok(batch) => deleted.extend(batch),
                Err(error) => {
                    tracing::debug!(%path, %error, "failed to delete a batch of versions");
                    break;
                }
            }
        }
        deleted
    }

    async fn delete_batch(
        self: Arc<Self>,
        path: ObjectPath,
        policy: PolicyIndex,
        ids: BTreeSet<VersionId>,
        removal: Removal,
    ) -> Result<Deleted, WriteError> {
        if !self.has_journal().await? {
            return Ok(Deleted::new());
        }
        let mut attempts = self.attempts(&path, policy).await?;
        loop {
            let key = self.read_for_erase(&attempts, &path, policy).await?;
            let planned = self.plan_batch(&key, &ids, removal).await;
            if planned.as_ref().is_ok_and(|(_, deleted)| deleted.is_empty()) {
                return Ok(Deleted::new());
            }
            if let Some(deleted) = attempts.commit(&key, planned).await? {
                return Ok(deleted);
            }
        }
    }

    async fn plan_batch(
        &self,
        key: &KeyState,
        ids: &BTreeSet<VersionId>,
        removal: Removal,
    ) -> Result<(Plan, Deleted), StoreError> {
        let reads: Vec<_> = ids.iter().map(|id| self.version_record(key, *id)).collect();
        let records: Vec<_> = stream::iter(reads).buffered(CONCURRENT_RECORDS).collect().await;

        let mut plan = Plan::default();
        let mut deleted = Deleted::new();
        for (&id, record) in ids.iter().zip(records) {
            let record = match record {
                Err(StoreError::NoObject) => continue,
                record => record?,
            };
            // An earlier release may have left a second record of the current object. That is not a version.
            if key.object_id() != Some(id) && self.require_unlocked(&record, removal.bypass).is_ok() {
                deleted.insert(
                    id,
                    Deletion { existed: true, version: Some(id), marker: is_delete_marker(&record) },
                );
                plan.erase(id, record);
            }
        }

        self.plan_head_after_erase(key, removal, &mut plan).await?;
        Ok((plan, deleted))
    }
}
