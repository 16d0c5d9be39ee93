//! Conditional deletes for lifecycle rules. Each one reads the current state, so a stale listing deletes nothing.
//!
//! They fail with [`StoreError::PreconditionFailed`] or [`StoreError::NoObject`] if there is nothing to expire.

use std::sync::Arc;

use kodiak_storage_api::{
    Layout, ListQuery, ObjectPath, ObjectRecord, PolicyIndex, Timestamp, Version, VersionId,
};

use super::{Deletion, Mode, is_delete_marker, parse_version, version_path, versions_prefix};
use crate::store::commit::Change;
use crate::store::{Bypass, Precondition, Store, StoreError};

/// The most noncurrent versions that a rule can retain.
pub(crate) const MAX_RETAINED: usize = 100;

/// Where a noncurrent version stands among those of its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Noncurrent {
    /// When its successor was written.
    pub(crate) since: Timestamp,
    /// The number of newer noncurrent versions, counted up to [`MAX_RETAINED`] at least.
    pub(crate) newer: usize,
}

fn require(condition: bool) -> Result<(), StoreError> {
    if condition { Ok(()) } else { Err(StoreError::PreconditionFailed) }
}

impl Store {
    /// Deletes the current object if it is `due`. In a versioned bucket a delete marker takes its place.
    pub(crate) async fn expire_current(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        mode: Mode,
        due: impl Fn(&ObjectRecord) -> bool + Send + 'static,
    ) -> Result<Deletion, StoreError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&path, policy)?.hash).await;
            let held = store.record_at(&path, policy).await?.ok_or(StoreError::NoObject)?;
            let seen = held.timestamp;
            let current = store.head_linked(&path, policy, held).await?;
            require(!current.expired(store.now()) && due(&current))?;
            if mode == Mode::Keep {
                store.keep_null(&path, policy).await?;
            }
            store.clock.observe(seen);
            let marker = VersionId(store.clock.now());
            // The key comes before the marker, so that a new object from another node is never hidden.
            let unchanged = Change { condition: Precondition::Is(seen), ..Change::of(&path, policy) };
            store.write(unchanged, Version::Deleted(Timestamp::ZERO)).await?;
            if mode == Mode::Replace {
                return Ok(Deletion { existed: true, version: None, marker: false });
            }
            store.put_marker(&path, policy, marker, mode == Mode::ReplaceNull).await?;
            if mode == Mode::ReplaceNull {
                store.remove_nulls(&path, policy, marker.0).await?;
            }
            Ok(Deletion { existed: true, version: Some(marker), marker: true })
        })
        .await
    }

    /// Deletes a version if it is noncurrent, `due` and not locked.
    pub(crate) async fn expire_noncurrent(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        due: impl Fn(&ObjectRecord, Noncurrent) -> bool + Send + Sync + 'static,
    ) -> Result<Deletion, StoreError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&path, policy)?.hash).await;
            let marker = is_delete_marker(&store.head_version(&path, policy, id).await?);
            let standing = store.noncurrent(&path, policy, id, marker).await?;
            let check = |record: &ObjectRecord| {
                require(due(record, standing))?;
                store.require_unlocked(record, Bypass::None)
            };
            store.erase_version(&path, policy, id, check).await?;
            // Another node may have made the version current meanwhile.
            if store.record_at(&path, policy).await?.is_some_and(|held| held.layout == Layout::Version(id)) {
                store.step_back(&path, policy, (id, true), true).await?;
            }
            Ok(Deletion { existed: true, version: Some(id), marker })
        })
        .await
    }

    /// Deletes a delete marker if its key has no other version.
    pub(crate) async fn expire_marker(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Deletion, StoreError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&path, policy)?.hash).await;
            let versions = store.newest_versions(&path).await?;
            require(matches!(&versions[..], [only] if only.name == version_path(&path, id).object()))?;
            require(store.record_at(&path, policy).await?.is_none())?;
            store.erase_version(&path, policy, id, |record| require(is_delete_marker(record))).await?;
            Ok(Deletion { existed: true, version: Some(id), marker: true })
        })
        .await
    }

    /// Fails if the version is the current one.
    async fn noncurrent(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        marker: bool,
    ) -> Result<Noncurrent, StoreError> {
        let version = version_path(path, id);
        // Newer versions sort first, so this lists the successor and then ever newer ones.
        let query = ListQuery {
            prefix: versions_prefix(path.object()),
            marker: Some(version.object().to_owned()),
            limit: MAX_RETAINED + 1,
            reverse: true,
            ..ListQuery::default()
        };
        let newer = self.list_objects(version.account(), version.container(), query).await?.entries;
        let stored = self.newest(path, policy, false).await?.map(|stored| stored.version);
        let held = stored.as_ref().and_then(Version::live);
        let unversioned = held.filter(|held| !matches!(held.layout, Layout::Version(_)));
        let is_current = match held {
            Some(held) => {
                held.layout == Layout::Version(id) || unversioned.is_some() && held.timestamp == id.0
            }
            None => marker && newer.is_empty(),
        };
        require(!is_current)?;
        let successor = newer.first().and_then(|entry| parse_version(entry.name())).map(|(_, id)| id.0);
        // Without a successor, the last write of the key has displaced it.
        let since = successor.or(stored.as_ref().map(Version::timestamp)).map_or(id.0, |at| at.max(id.0));
        Ok(Noncurrent { since, newer: (newer.len() + usize::from(unversioned.is_some())).saturating_sub(1) })
    }
}
