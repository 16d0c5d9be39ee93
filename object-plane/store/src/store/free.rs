//! Deletes the blocks of replaced and deleted records, a batch at a time.
//!
//! Extents move from a part to its object, and from there to the object's versions. Every item of a batch therefore
//! takes one step before any takes the next. The items of one key can then share the listing of its versions.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use kodiak_storage_api::jobs::Pace;
use kodiak_storage_api::{DataId, Extent, ObjectPath, PolicyIndex, Timestamp, Work, WorkId, WorkItem};
use tokio::time::sleep;

use super::register::Register;
use super::{Store, StoreError};

/// Within this time a write ends, and a reader that has just found its record announces itself.
const GRACE: Duration = Duration::from_secs(2);

/// The uploads that each object's records name.
pub(super) type ByObject = HashMap<(ObjectPath, PolicyIndex), HashSet<DataId>>;

/// An item, with those of its extents that no record has been found to name.
struct Candidate {
    id: WorkId,
    path: ObjectPath,
    /// The policy of the record.
    policy: PolicyIndex,
    block_policy: PolicyIndex,
    replaced: Timestamp,
    extents: Vec<Extent>,
    /// For a part, the object that may have taken over each extent.
    heirs: HashMap<DataId, ObjectPath>,
    /// `Ok(true)` until a step has to wait or fails.
    outcome: Result<bool, StoreError>,
}

impl Store {
    /// Performs items of the kind `Free`. Returns whether each is done.
    pub(super) async fn free_batch(
        &self,
        items: Vec<WorkItem>,
        pace: &Pace,
    ) -> Vec<(WorkId, Result<bool, StoreError>)> {
        let mut batch: Vec<Candidate> = items.into_iter().filter_map(|item| self.candidate(item)).collect();
        let is_recent = batch.iter().any(|item| item.replaced.seconds() + GRACE.as_secs() >= self.now());
        if is_recent || !self.has_other_nodes() {
            sleep(GRACE).await;
        }

        for item in &mut batch {
            pace.take(1).await;
            item.outcome = self.check_writes_and_parts(item).await;
        }

        let (mut kept, mut completed) = (ByObject::new(), ByObject::new());
        for item in batch.iter_mut().filter(|item| item.outcome == Ok(true)) {
            item.outcome = self.check_object(item, &mut kept, &mut completed).await.map(|()| true);
        }

        // Another node's retry may have committed the blocks long after they were queued. Their record can then have
        // been replaced just now.
        if self.has_other_nodes() {
            sleep(GRACE).await;
        }
        for item in batch.iter_mut().filter(|item| item.outcome == Ok(true)) {
            item.outcome = self.delete_unless_read(item).await;
        }
        batch.into_iter().map(|item| (item.id, item.outcome)).collect()
    }

    fn candidate(&self, WorkItem { id, work }: WorkItem) -> Option<Candidate> {
        let Work::Free { path, policy, mut extents } = work else { return None };
        let block_policy = Extent::take_policy(&mut extents).unwrap_or(policy);
        let replaced = id.replaced_at().unwrap_or_else(|| self.clock.now());
        Some(Candidate {
            id,
            path,
            policy,
            block_policy,
            replaced,
            extents,
            heirs: HashMap::new(),
            outcome: Ok(true),
        })
    }

    /// Returns false if a write that may name the extents is still undecided.
    async fn check_writes_and_parts(&self, item: &mut Candidate) -> Result<bool, StoreError> {
        let Candidate { path, policy, block_policy, replaced, extents, heirs, .. } = item;
        if !Box::pin(Register::of(self, path, *policy)?.close(*replaced)).await? {
            return Ok(false);
        }
        *extents = self.without_parts(path, *policy, *block_policy, std::mem::take(extents)).await?;
        *heirs = self.heirs_of_part(path, *policy, *block_policy, extents).await?;
        Ok(true)
    }

    async fn check_object(
        &self,
        item: &mut Candidate,
        kept: &mut ByObject,
        completed: &mut ByObject,
    ) -> Result<(), StoreError> {
        let extents = self.without_kept(&item.path, item.policy, item.extents.clone(), kept).await?;
        item.extents = self.without_inherited(&item.heirs, item.policy, extents, completed).await?;
        Ok(())
    }

    async fn delete_unless_read(&self, item: &Candidate) -> Result<bool, StoreError> {
        let Candidate { policy, extents, replaced, heirs, .. } = item;
        let heir = extents.first().and_then(|extent| heirs.get(&extent.data));
        if self.is_being_read(*policy, extents, heir, *replaced).await {
            return Ok(false);
        }
        self.delete_extents(item.block_policy, extents).await.map(|()| true)
    }

    /// Both steps for a single part.
    #[cfg(test)]
    pub(super) async fn without_completed(
        &self,
        part: &ObjectPath,
        policy: PolicyIndex,
        mut extents: Vec<Extent>,
    ) -> Result<Vec<Extent>, StoreError> {
        let heirs = self.heirs_of_part(part, policy, policy, &mut extents).await?;
        self.without_inherited(&heirs, policy, extents, &mut ByObject::new()).await
    }
}
