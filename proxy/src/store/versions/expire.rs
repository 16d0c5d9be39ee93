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
/// When the version was last restored. A restored version is current although newer ones exist.
const RESTORED: &str = "x-object-sysmeta-s3-restored";
/// When a scan first found the version noncurrent with neither a successor nor a tombstone to date that.
const NONCURRENT_SINCE: &str = "x-object-sysmeta-s3-noncurrent-since";

/// Where a noncurrent version stands among those of its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Noncurrent {
    /// When it stopped being current, or later if that time is not known.
    pub(crate) since: Timestamp,
    /// The number of newer noncurrent versions, counted up to [`MAX_RETAINED`] at least.
    pub(crate) newer: usize,
}

fn require(condition: bool) -> Result<(), StoreError> {
    if condition { Ok(()) } else { Err(StoreError::PreconditionFailed) }
}

/// The time in a header of the version. An older time than the version's own was copied from another object.
fn noted(record: &ObjectRecord, header: &str, id: VersionId) -> Option<Timestamp> {
    let mut bytes = [0; Timestamp::ENCODED_LEN];
    hex::decode_to_slice(record.header(header)?, &mut bytes).ok()?;
    Some(Timestamp::from_bytes(bytes)).filter(|at| *at > id.0)
}

fn note(record: &mut ObjectRecord, header: &str, at: Timestamp) {
    record.headers.retain(|(name, _)| name != header);
    record.headers.push((header.into(), hex::encode(at.to_bytes())));
}

/// Whether a scan has recorded since when the version is noncurrent.
pub(super) fn is_dated(record: &ObjectRecord) -> bool {
    record.header(NONCURRENT_SINCE).is_some()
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
            let seen = store.head_version(&path, policy, id).await?;
            let marker = is_delete_marker(&seen);
            let standing = store.noncurrent(&path, policy, id, &seen).await?;
            let check = |record: &ObjectRecord| {
                require(record.header(RESTORED) == seen.header(RESTORED) && due(record, standing))?;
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
            let check = |record: &ObjectRecord| {
                require(is_delete_marker(record))?;
                store.require_unlocked(record, Bypass::None)
            };
            store.erase_version(&path, policy, id, check).await?;
            Ok(Deletion { existed: true, version: Some(id), marker: true })
        })
        .await
    }

    /// Records that a version is about to become current again. The caller holds the key's lock.
    pub(super) async fn note_restore(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<(), StoreError> {
        // The time must follow every version so far, whichever node's clock dated it.
        self.clock.observe(self.last_write(path, policy).await?.map_or(id.0, |last| last.max(id.0)));
        let now = self.clock.now();
        let mut edit = |record: &mut ObjectRecord| {
            record.headers.retain(|(name, _)| name != NONCURRENT_SINCE);
            note(record, RESTORED, now);
            Ok(())
        };
        self.edit_stored_version(path, policy, id, &mut edit).await.map(drop)
    }

    /// Up to `limit` versions of a key that are newer than a time, oldest first.
    async fn versions_after(
        &self,
        path: &ObjectPath,
        after: Timestamp,
        limit: usize,
    ) -> Result<Vec<VersionId>, StoreError> {
        let start = version_path(path, VersionId(after));
        let query = ListQuery {
            prefix: versions_prefix(path.object()),
            marker: Some(start.object().to_owned()),
            limit,
            reverse: true,
            ..ListQuery::default()
        };
        let entries = self.list_objects(start.account(), start.container(), query).await?.entries;
        Ok(entries.iter().filter_map(|entry| parse_version(entry.name())).map(|(_, id)| id).collect())
    }

    /// The time at which a scan first found the version noncurrent. The first call records it.
    async fn first_seen_noncurrent(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        seen: &ObjectRecord,
    ) -> Result<Timestamp, StoreError> {
        if let Some(since) = noted(seen, NONCURRENT_SINCE, id) {
            return Ok(since);
        }
        self.clock.observe(id.0);
        let now = self.clock.now();
        let mut edit = |record: &mut ObjectRecord| {
            require(record.header(RESTORED) == seen.header(RESTORED))?;
            note(record, NONCURRENT_SINCE, now);
            Ok(())
        };
        self.edit_stored_version(path, policy, id, &mut edit).await?;
        Ok(now)
    }

    /// Fails if the version is the current one.
    async fn noncurrent(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        record: &ObjectRecord,
    ) -> Result<Noncurrent, StoreError> {
        let newer = self.versions_after(path, id.0, MAX_RETAINED + 1).await?;
        let stored = self.newest(path, policy, false).await?.map(|stored| stored.version);
        let held = stored.as_ref().and_then(Version::live);
        let unversioned = held.filter(|held| !matches!(held.layout, Layout::Version(_)));
        let is_current = match held {
            Some(held) => {
                held.layout == Layout::Version(id) || unversioned.is_some() && held.timestamp == id.0
            }
            None => is_delete_marker(record) && newer.is_empty(),
        };
        require(!is_current)?;
        let restored = noted(record, RESTORED, id);
        let successor = match restored {
            Some(at) => self.versions_after(path, at, 1).await?.first().copied(),
            None => newer.first().copied(),
        };
        // Without a successor, the last write of the key has displaced it.
        let since = match successor.map(|id| id.0).or(stored.as_ref().map(Version::timestamp)) {
            Some(at) => at.max(restored.unwrap_or(id.0)),
            // The key's tombstone has been reclaimed.
            None => self.first_seen_noncurrent(path, policy, id, record).await?,
        };
        Ok(Noncurrent { since, newer: (newer.len() + usize::from(unversioned.is_some())).saturating_sub(1) })
    }
}
