//! Atomic edits of one version's metadata, such as its tags, ACL or lock.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{Layout, ObjectPath, ObjectRecord, PolicyIndex, StoredVersion, Version, VersionId};

use super::version_path;
use super::write::link_to;
use crate::store::commit::{Change, WRITTEN, written_at};
use crate::store::register::{Draft, Register};
use crate::store::{Precondition, Store, StoreError};

/// S3's `Last-Modified` in microseconds since 1970, stored once the record has been edited.
pub(crate) const MODIFIED: &str = "x-object-sysmeta-s3-modified";
/// The same value in the listing entry.
pub(crate) const LISTED_MODIFIED: &str = "-modified";
/// How often an edit starts again because another node replaced the key.
pub(super) const ATTEMPTS: usize = 8;

/// Selects one version of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WhichVersion {
    Current,
    /// The version that was written without versioning, current or not.
    Null,
    Id(VersionId),
}

/// A version after an edit.
#[derive(Clone, Debug)]
pub(crate) struct Edited {
    pub(crate) record: ObjectRecord,
    /// `None` for an object that is stored directly under its key.
    pub(crate) version: Option<VersionId>,
}

/// Records the version's modification time, which would otherwise follow that of the next write.
pub(super) fn keep_modified(record: &mut ObjectRecord) {
    if record.header(MODIFIED).is_none() {
        let micros = record.timestamp.micros().to_string();
        record.headers.push((MODIFIED.into(), micros.clone()));
        record.listing.push((LISTED_MODIFIED.into(), micros));
    }
}

impl Store {
    /// Edits the headers of one version with a compare-and-set. Its modification time, its place among the versions
    /// and its expiry do not change. `edit` may run more than once, and also sees delete markers.
    pub(crate) async fn edit_version<F>(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
        mut edit: F,
    ) -> Result<Edited, StoreError>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&path, policy)?.hash).await;
            for _ in 0..ATTEMPTS {
                let version = store.resolve_version(&path, policy, which).await?;
                let edited = match version {
                    Some(id) => Some(store.edit_stored_version(&path, policy, id, &mut edit).await?),
                    None => store.edit_unversioned(&path, policy, &mut edit).await?,
                };
                if let Some(record) = edited {
                    return Ok(Edited { record, version });
                }
            }
            Err(StoreError::Overloaded)
        })
        .await
    }

    /// The record of one version, which may be a delete marker. Symlinks are not followed.
    pub(crate) async fn head_of(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
    ) -> Result<ObjectRecord, StoreError> {
        match self.resolve_version(path, policy, which).await? {
            Some(id) => self.head_version(path, policy, id).await,
            None => self.head(path, policy).await,
        }
    }

    /// The id of a version in a versioned bucket. An object from before versioning first gets a record among the
    /// versions, and a link takes its place.
    pub(in crate::store) async fn version_with_record(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
    ) -> Result<VersionId, StoreError> {
        let _lock = self.locks.lock(self.map().object(path, policy)?.hash).await;
        for _ in 0..ATTEMPTS {
            if let Some(id) = self.resolve_version(path, policy, which).await? {
                return Ok(id);
            }
            let held = self.record_at(path, policy).await?;
            let Some(held) = held.filter(|held| !matches!(held.layout, Layout::Version(_))) else { continue };
            self.keep_null(path, policy).await?;
            let id = VersionId(held.timestamp);
            let linked = async {
                let mut record = self.head_version(path, policy, id).await?;
                keep_modified(&mut record);
                let change =
                    Change { condition: Precondition::Is(held.timestamp), ..Change::of(path, policy) };
                self.put(change, link_to(&record, id, held.expires_at)).await
            };
            match linked.await {
                Ok(_) => return Ok(id),
                // Another node has changed the key.
                Err(StoreError::NoObject | StoreError::PreconditionFailed) => {}
                Err(error) => return Err(error),
            }
        }
        Err(StoreError::Overloaded)
    }

    /// The id under which a version is stored, or `None` if it is stored directly under its key.
    async fn resolve_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
    ) -> Result<Option<VersionId>, StoreError> {
        if let WhichVersion::Id(id) = which {
            return Ok(Some(id));
        }
        let held = self.record_at(path, policy).await?.filter(|record| !record.expired(self.now()));
        match (held.map(|record| record.layout), which) {
            (Some(Layout::Inline | Layout::Extents(_)), _) => Ok(None),
            (Some(Layout::Version(id)), WhichVersion::Current) => Ok(Some(id)),
            (None, WhichVersion::Current) => Err(StoreError::NoObject),
            _ => match self.nulls(path).await {
                Ok(nulls) => nulls.first().copied().map(Some).ok_or(StoreError::NoObject),
                // The bucket has never been versioned.
                Err(StoreError::NoContainer) => Err(StoreError::NoObject),
                Err(error) => Err(error),
            },
        }
    }

    /// Edits a version's own record and keeps its timestamp. The link to it holds no headers, so it stays valid.
    pub(in crate::store) async fn edit_stored_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
    ) -> Result<ObjectRecord, StoreError> {
        let register = Register::of(self, &version_path(path, id), policy)?;
        let swapped = register.swap(true, |seen| {
            let (mut record, inline) = live_copy(seen)?;
            keep_modified(&mut record);
            edit(&mut record)?;
            Ok(Draft { at: Some(record.timestamp), version: Version::Live(record), inline })
        });
        swapped.await?.live().cloned().ok_or(StoreError::NoObject)
    }

    /// Edits the object that is stored directly under a key. Returns `None` if a link has replaced it.
    async fn edit_unversioned(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
    ) -> Result<Option<ObjectRecord>, StoreError> {
        let register = Register::of(self, path, policy)?;
        let mut linked = false;
        let swapped = register.swap(true, |seen| {
            let (mut record, inline) = live_copy(seen)?;
            linked = matches!(record.layout, Layout::Version(_));
            if linked || record.expired(self.now()) {
                return Err(StoreError::NoObject);
            }
            // The timestamp advances here, because conditional deletes and `available` policies go by it.
            if record.header(WRITTEN).is_none() {
                let written = hex::encode(written_at(&record).to_bytes());
                record.headers.push((WRITTEN.into(), written));
            }
            keep_modified(&mut record);
            edit(&mut record)?;
            Ok(Draft { version: Version::Live(record), inline, at: None })
        });
        let swapped = swapped.await;
        if linked { Ok(None) } else { Ok(swapped?.live().cloned()) }
    }
}

/// A copy of a live record and of its inline data.
pub(super) fn live_copy(seen: Option<&StoredVersion>) -> Result<(ObjectRecord, Vec<Bytes>), StoreError> {
    let Some(StoredVersion { version: Version::Live(record), inline, .. }) = seen else {
        return Err(StoreError::NoObject);
    };
    let inline = inline.iter().filter(|_| matches!(record.layout, Layout::Inline)).cloned().collect();
    Ok((record.clone(), inline))
}
