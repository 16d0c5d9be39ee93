//! Writes to a container that keeps versions, or has kept some.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{
    Extent, Layout, ObjectPath, ObjectRecord, PolicyIndex, Timestamp, Version, VersionId,
};

use super::change::{Plan, link_to};
use super::journal::{KeyState, Step};
use super::{Mode, Versioning, Written, is_delete_marker};
use crate::store::commit::{Change, new_record, written_at};
use crate::store::upload::Blocks;
use crate::store::{NewObject, Precondition, Staged, Store, StoreError, WriteError};

impl Store {
    /// Stores an upload under its name in the way of its container.
    pub async fn commit_as(
        self: &Arc<Self>,
        mode: Mode,
        staged: Staged,
        object: NewObject,
        condition: Precondition,
    ) -> Result<Written, StoreError> {
        self.commit_in_mode(mode, staged, object, condition).await.map_err(WriteError::into_public)
    }

    /// [`Store::commit_as`] for callers that must tell a denial from other refusals.
    pub(crate) async fn commit_in_mode(
        self: &Arc<Self>,
        mode: Mode,
        mut staged: Staged,
        object: NewObject,
        condition: Precondition,
    ) -> Result<Written, WriteError> {
        if self.is_plain(mode, &staged.path).await? {
            return Ok(Written { record: self.commit(staged, object, condition).await?, version: None });
        }
        let given = object.timestamp.filter(|_| mode != Mode::Keep);
        let record = staged.record(object);
        let inline = std::mem::take(&mut staged.inline);
        let change = Change { inline, given, condition, ..Change::of(&staged.path, staged.policy) };
        Box::pin(self.write_versioned(mode, change, record, Some(staged.blocks))).await
    }

    /// Makes an object of other records' extents, at the given time (see [`Store::assemble`]). Fails with
    /// [`StoreError::Conflict`] if the key has changed at that time or later.
    pub async fn assemble_as(
        self: &Arc<Self>,
        mode: Mode,
        place: (ObjectPath, PolicyIndex),
        extents: Vec<Extent>,
        object: (NewObject, Timestamp),
        condition: Precondition,
    ) -> Result<Written, StoreError> {
        self.assemble_in_mode(mode, place, extents, object, condition).await.map_err(WriteError::into_public)
    }

    /// [`Store::assemble_as`] for callers that must tell a denial from other refusals.
    #[doc(hidden)]
    pub async fn assemble_in_mode(
        self: &Arc<Self>,
        mode: Mode,
        (path, policy): (ObjectPath, PolicyIndex),
        extents: Vec<Extent>,
        (object, at): (NewObject, Timestamp),
        condition: Precondition,
    ) -> Result<Written, WriteError> {
        if self.is_plain(mode, &path).await? {
            let object = NewObject { timestamp: Some(at), ..object };
            let record = self.assemble(path, policy, extents, object, condition).await?;
            return Ok(Written { record, version: None });
        }
        let size = object.content_length(&extents);
        let etag = object.etag.clone().unwrap_or_default();
        let record = new_record(object, etag, size, Layout::Extents(extents));
        let change = Change { given: Some(at), condition, ..Change::of(&path, policy) };
        self.write_versioned(mode, change, record, None).await
    }

    /// Makes a version that is there the current one. It keeps its id, and so its place in listings.
    pub async fn restore(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Written, StoreError> {
        self.restore_version(path, policy, id).await.map_err(WriteError::into_public)
    }

    /// [`Store::restore`] for callers that must tell a denial from other refusals.
    pub(crate) async fn restore_version(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Written, WriteError> {
        self.restore_if(path, policy, id, |_| true).await
    }

    /// Finishes a write that a node without journal records left between the version and the link. Fails with
    /// [`StoreError::PreconditionFailed`] if the key has changed since the version was written.
    #[doc(hidden)]
    pub async fn link_interrupted(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Written, WriteError> {
        self.restore_if(path, policy, id, move |key| key.head.live().map_or(key.time(), written_at) < id.0)
            .await
    }

    async fn restore_if(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        condition: impl Fn(&KeyState) -> bool + Send + 'static,
    ) -> Result<Written, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.attempts(&path, policy).await?;
            loop {
                let key = attempts.read().await?;
                if !condition(&key) {
                    return Err(StoreError::PreconditionFailed.into());
                }
                let planned = store.plan_restore(&key, id).await;
                if planned.is_ok() && attempts.keep_null(&key).await? {
                    continue;
                }
                if let Some(record) = attempts.commit(&key, planned).await? {
                    return Ok(Written { record, version: Some(id) });
                }
            }
        })
        .await
    }

    async fn plan_restore(&self, key: &KeyState, id: VersionId) -> Result<(Plan, ObjectRecord), StoreError> {
        let record = self.version_record(key, id).await?;
        if is_delete_marker(&record) {
            return Err(StoreError::NoObject);
        }
        self.clock.observe(id.0);
        let now = self.clock.now();
        let mut plan = Plan::head(link_to(&record, id, now, None));
        plan.note_restore(id, record.clone(), now);
        Ok((plan, record))
    }

    /// Whether a change needs no journal, because the container has never had versions.
    pub(in crate::store) async fn is_plain(&self, mode: Mode, path: &ObjectPath) -> Result<bool, StoreError> {
        if mode != Mode::Replace {
            return Ok(false);
        }
        let container = self.container_record(path.account(), path.container()).await?;
        Ok(Versioning::of(&container) == Versioning::Never)
    }

    async fn write_versioned(
        self: &Arc<Self>,
        mode: Mode,
        change: Change,
        mut record: ObjectRecord,
        mut blocks: Option<Blocks>,
    ) -> Result<Written, WriteError> {
        if mode == Mode::Keep {
            self.lock_new_version(&change.path, &mut record).await?;
        }
        let store = self.clone();
        self.finish_even_if_dropped(async move {
            let leaves_one_null = mode != Mode::Keep && store.has_journal().await?;
            let mut attempts = store.attempts(&change.path, change.policy).await?;
            loop {
                let key = attempts.read().await?;
                change.holds(key.stamp.map(|_| &key.head), store.expiry_now())?;
                if mode == Mode::Keep && attempts.keep_null(&key).await? {
                    continue;
                }
                record.timestamp = change.given.unwrap_or_else(|| store.clock.now());
                store.clock.observe(record.timestamp);
                let mut planned = store.plan_write(&key, mode, record.clone(), change.inline.clone()).await;
                if let Ok((plan, _)) = &mut planned
                    && leaves_one_null
                {
                    plan.note_only_null();
                }
                // From here on the record may be stored, so the blocks stay.
                blocks.as_mut().map(Blocks::hand_over).transpose()?;
                if let Some(written) = attempts.commit(&key, planned).await? {
                    return Ok(written);
                }
            }
        })
        .await
    }

    async fn plan_write(
        &self,
        key: &KeyState,
        mode: Mode,
        mut record: ObjectRecord,
        inline: Vec<Bytes>,
    ) -> Result<(Plan, Written), StoreError> {
        if mode != Mode::Keep {
            let mut plan = Plan { inline, ..Plan::head(Version::Live(record.clone())) };
            self.replace_null(key, mode == Mode::ReplaceNull, &mut plan).await?;
            return Ok((plan, Written { record, version: None }));
        }
        // A version stays until it is deleted. Only its link expires.
        let expires_at = record.expires_at.take();
        let id = VersionId(record.timestamp);
        let mut plan = Plan { inline, ..Plan::head(link_to(&record, id, id.0, expires_at)) };
        plan.steps.push(Step::Add(id, record.clone()));
        Ok((plan, Written { record, version: Some(id) }))
    }
}
