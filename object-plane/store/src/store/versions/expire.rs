//! Conditional deletes for lifecycle rules. Each one reads the current state, so a stale listing deletes nothing.
//!
//! They fail with [`StoreError::PreconditionFailed`] or [`StoreError::NoObject`] if there is nothing to expire.

use std::sync::Arc;

use kodiak_storage_api::{ListQuery, ObjectPath, ObjectRecord, PolicyIndex, Timestamp, VersionId};

use super::change::Plan;
use super::edit::keep_modified;
use super::journal::KeyState;
use super::{Deletion, Mode, is_delete_marker, version_path};
use crate::store::transfer::{ORIGIN, REPLICA, has_replication};
use crate::store::{Bypass, Precondition, Store, StoreError, WriteError};

/// The most noncurrent versions that a rule can retain.
pub const MAX_RETAINED: usize = 100;
/// When the version was last restored. A restored version is current although newer ones exist.
const RESTORED: &str = "x-object-sysmeta-s3-restored";
/// When a scan first found the version noncurrent with neither a successor nor a tombstone to date that.
const NONCURRENT_SINCE: &str = "x-object-sysmeta-s3-noncurrent-since";

/// Where a noncurrent version stands among those of its key.
#[derive(Clone, Copy, Debug)]
pub struct Noncurrent {
    /// When it stopped being current, or later if that time is not known.
    pub since: Timestamp,
    /// The number of newer noncurrent versions, counted up to [`MAX_RETAINED`] at least.
    pub newer: usize,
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

/// When Swift last made this version current again.
pub fn restored_at(record: &ObjectRecord, id: VersionId) -> Option<Timestamp> {
    noted(record, RESTORED, id)
}

fn note(record: &mut ObjectRecord, header: &str, at: Timestamp) {
    record.headers.retain(|(name, _)| name != header);
    record.headers.push((header.into(), hex::encode(at.to_bytes())));
}

/// Whether a scan has recorded since when the version is noncurrent.
pub(super) fn is_dated(record: &ObjectRecord) -> bool {
    record.header(NONCURRENT_SINCE).is_some()
}

impl Plan {
    /// Records that a version becomes current again.
    pub(super) fn note_restore(&mut self, id: VersionId, old: ObjectRecord, at: Timestamp) {
        let mut record = old.clone();
        keep_modified(&mut record);
        record.headers.retain(|(name, _)| name != NONCURRENT_SINCE);
        note(&mut record, RESTORED, at);
        self.edit(id, old, &record);
    }
}

impl Store {
    /// Deletes the current object if it is `due`. In a versioned bucket a delete marker takes its place.
    pub(crate) async fn expire_current(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        mode: Mode,
        due: impl Fn(&ObjectRecord) -> bool + Send + Sync + 'static,
    ) -> Result<Deletion, StoreError> {
        if self.is_plain(mode, path).await? {
            let current = self.head(path, policy).await?;
            require(due(&current))?;
            self.delete_object(path, policy, Precondition::Is(current.timestamp)).await?;
            return Ok(Deletion::PLAIN);
        }
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.expiry_attempts(&path, policy).await?;
            loop {
                let key = attempts.read().await?;
                let mut current = key.head.live().cloned().ok_or(StoreError::NoObject)?;
                require(!current.expired(store.expiry_now()))?;
                if let Some(id) = key.linked() {
                    current = store.version_record(&key, id).await?;
                }
                require(due(&current))?;
                if mode == Mode::Keep && attempts.keep_null_for_delete(&key).await? {
                    continue;
                }
                let planned = store.plan_delete(&key, mode).await;
                if let Some(deletion) = attempts.commit(&key, planned).await? {
                    return Ok(deletion);
                }
            }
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
    ) -> Result<Deletion, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.expiry_attempts(&path, policy).await?;
            loop {
                let key = store.read_for_erase(&attempts, &path, policy).await?;
                let record = store.version_record(&key, id).await?;
                let (marker, mut plan) = (is_delete_marker(&record), Plan::default());
                let Some(standing) = store.noncurrent(&key, id, &record).await? else {
                    store.clock.observe(id.0);
                    let mut dated = record.clone();
                    keep_modified(&mut dated);
                    note(&mut dated, NONCURRENT_SINCE, store.clock.now());
                    plan.edit(id, record, &dated);
                    attempts.commit_plan(&key, plan).await?;
                    continue;
                };
                require(due(&record, standing))?;
                store.require_unlocked(&record, Bypass::None)?;
                plan.erase(id, record);
                if attempts.commit_plan(&key, plan).await? {
                    return Ok(Deletion { existed: true, version: Some(id), marker });
                }
            }
        })
        .await
    }

    /// Deletes a delete marker if its key has no other version.
    pub(crate) async fn expire_marker(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Deletion, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.expiry_attempts(&path, policy).await?;
            loop {
                let key = attempts.read().await?;
                require(key.head.live().is_none())?;
                require(matches!(&store.newest_versions(&key, 2).await?[..], [(only, _)] if *only == id))?;
                let record = store.version_record(&key, id).await?;
                require(is_delete_marker(&record))?;
                store.require_unlocked(&record, Bypass::None)?;
                let mut plan = Plan::default();
                plan.erase(id, record);
                if attempts.commit_plan(&key, plan).await? {
                    return Ok(Deletion { existed: true, version: Some(id), marker: true });
                }
            }
        })
        .await
    }

    /// When up to `limit` versions of a key that are newer than a time were written, oldest id first. A replica counts
    /// from its arrival, or a source could expire a version at once with a backdated successor.
    async fn versions_after(
        &self,
        key: &KeyState,
        after: Timestamp,
        limit: usize,
    ) -> Result<Vec<Timestamp>, StoreError> {
        let marker = Some(version_path(&key.path, VersionId(after)).object().to_owned());
        let query = ListQuery { marker, limit, reverse: true, ..ListQuery::default() };
        Ok(self
            .version_rows(key, query)
            .await?
            .into_iter()
            .map(|(id, row)| if row.extra(ORIGIN) == Some(REPLICA) { row.timestamp.max(id.0) } else { id.0 })
            .collect())
    }

    /// [`Store::noncurrent`] for a transition, which changes nothing that a later write could depend on.
    #[doc(hidden)]
    pub async fn standing(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
    ) -> Result<Option<Noncurrent>, StoreError> {
        let key = self.read_key(path, policy, false).await?;
        self.noncurrent(&key, id, &self.version_record(&key, id).await?).await
    }

    /// Fails if the version is the current one. `None` if nothing says since when it is noncurrent.
    async fn noncurrent(
        &self,
        key: &KeyState,
        id: VersionId,
        record: &ObjectRecord,
    ) -> Result<Option<Noncurrent>, StoreError> {
        let newer = self.versions_after(key, id.0, MAX_RETAINED + 1).await?;
        let is_current = match key.head.live() {
            Some(_) => {
                key.linked() == Some(id) || key.object().is_some_and(|object| object.timestamp == id.0)
            }
            None => is_delete_marker(record) && newer.is_empty(),
        };
        require(!is_current)?;
        let restored = noted(record, RESTORED, id);
        let successor = match restored {
            Some(at) => self.versions_after(key, at, 1).await?.first().copied(),
            None => newer.first().copied(),
        };
        let bucket = self.container_record(key.path.account(), key.path.container()).await?;
        let changed = if has_replication(&bucket) { key.origin().max(key.time()) } else { key.time() };
        // Without a successor, the last write of the key has displaced it. That tombstone may have been reclaimed.
        let displaced = || noted(record, NONCURRENT_SINCE, id).or(key.stamp.map(|_| changed));
        let since = successor.or_else(displaced).map(|at| at.max(restored.unwrap_or(id.0)));
        let newer = (newer.len() + usize::from(key.object().is_some())).saturating_sub(1);
        Ok(since.map(|since| Noncurrent { since, newer }))
    }
}
