//! Changes of objects: each makes one version the newest, or fails and changes nothing.
//!
//! What is on stable storage when a commit answers: the object's needle (record, and data where it is
//! small) on a majority of its replicas, and its blocks before it. The listing row is at a majority of the
//! container's replicas, durable by itself or by the object's needle. How the replicas agree is
//! [`super::register`].

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{
    Extent, Layout, ObjectPath, ObjectRecord, Pending, PolicyIndex, StoredVersion, Timestamp, Version,
};

use super::register::{Draft, Register};
use super::versions::is_versioned_head;
use super::{DataLocation, Mode, NewObject, Precondition, Staged, Store, StoreError, WriteError};
use crate::observe::record::carry;

/// Stored with an object whose metadata was changed: when it was written.
pub(super) const WRITTEN: &str = "x-object-sysmeta-written";

impl Store {
    /// Makes an upload the newest version of its path.
    pub async fn commit(
        self: &Arc<Self>,
        mut staged: Staged,
        object: NewObject,
        condition: Precondition,
    ) -> Result<ObjectRecord, StoreError> {
        let record = staged.record(object.clone());
        let path = staged.path.clone();
        let policy = staged.policy;
        let inline = std::mem::take(&mut staged.inline);
        let change = Change { path, policy, inline, at: None, given: object.timestamp, condition };
        let store = self.clone();
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&change.path, change.policy)?.hash).await;
            // A condition that does not hold leaves the blocks to be deleted.
            store.check(&change).await?;
            // From here on a crash or an error may leave the record stored: the blocks stay.
            staged.blocks.hand_over()?;
            store.put(change, record).await
        })
        .await
    }

    /// Makes the concatenation of extents that other records (multipart parts) hold the newest
    /// version of `path`, without touching their bytes. `object.etag` must be given. Afterwards the
    /// parts' records are removed with [`Store::forget`], which leaves their extents alone.
    pub async fn assemble(
        self: &Arc<Self>,
        path: ObjectPath,
        policy: PolicyIndex,
        extents: Vec<Extent>,
        object: NewObject,
        condition: Precondition,
    ) -> Result<ObjectRecord, StoreError> {
        let size = object.content_length(&extents);
        let etag = object.etag.clone().unwrap_or_default();
        let given = object.timestamp;
        let record = new_record(object, etag, size, Layout::Extents(extents));
        let change = Change { path, policy, inline: Vec::new(), at: None, given, condition };
        let store = self.clone();
        self.finish_even_if_dropped(async move {
            let _lock = store.locks.lock(store.map().object(&change.path, change.policy)?.hash).await;
            store.put(change, record).await
        })
        .await
    }

    /// Replaces headers and listing fields without touching the bytes. `change` gets the current
    /// record, edits `content_type`, `etag`, `headers`, `listing` and `expires_at`, and may refuse.
    pub async fn update_object<F>(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        edit: F,
    ) -> Result<ObjectRecord, StoreError>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        self.update_metadata(path, policy, edit).await.map_err(WriteError::into_public)
    }

    /// [`Store::update_object`] for callers that must tell a denial from other refusals.
    pub(crate) async fn update_metadata<F>(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        mut edit: F,
    ) -> Result<ObjectRecord, WriteError>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            match store.edit_plain(&path, policy, |record| rewritten(record, &mut edit)).await? {
                Some(record) => Ok(record),
                None => Box::pin(store.update_versioned(&path, policy, edit)).await,
            }
        })
        .await
    }

    /// Edits an object with a compare-and-set. Returns `None`, and changes nothing, if the key has been versioned.
    pub(super) async fn edit_plain(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        mut edit: impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
    ) -> Result<Option<ObjectRecord>, StoreError> {
        self.import_key(path).await?;
        let _lock = self.locks.lock(self.map().object(path, policy)?.hash).await;
        let register = Register::of(self, path, policy)?;
        let mut versioned = false;
        let swapped = register.swap(true, |seen| {
            versioned = is_versioned_head(seen);
            let (mut record, inline) = self.visible(seen.filter(|_| !versioned).cloned())?;
            let location = DataLocation::of(&record.listing);
            edit(&mut record)?;
            location.write(&mut record.listing);
            Ok(Draft { inline: inline.into_iter().collect(), version: Version::Live(record), at: None })
        });
        let swapped = swapped.await;
        if versioned { Ok(None) } else { Ok(swapped?.live().cloned()) }
    }

    /// Deletes an object and answers what it was; [`StoreError::NoObject`] if there was none.
    pub async fn delete_object(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        condition: Precondition,
    ) -> Result<ObjectRecord, StoreError> {
        self.remove(path, policy, condition, Version::Deleted).await
    }

    /// Deletes the record of a part whose extents another record has taken over.
    pub async fn forget(self: &Arc<Self>, path: &ObjectPath, policy: PolicyIndex) -> Result<(), StoreError> {
        match self.remove(path, policy, Precondition::None, Version::Moved).await {
            Ok(_) | Err(StoreError::NoObject) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn remove(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        condition: Precondition,
        tombstone: fn(Timestamp) -> Version,
    ) -> Result<ObjectRecord, StoreError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            if store.import_key(&path).await? {
                store.claim_key(&path).await?;
            }
            let has_versions =
                !path.account().starts_with('\0') && store.is_plain(Mode::Replace, &path).await == Ok(false);
            let lock = store.locks.lock(store.map().object(&path, policy)?.hash).await;
            let register = Register::of(&store, &path, policy)?;
            let (mut removed, mut versioned) = (None, false);
            let swapped = register.swap(false, |seen| {
                let is_live = seen.is_some_and(|stored| stored.version.live().is_some());
                versioned = is_versioned_head(seen) || has_versions && is_live;
                let record = seen.filter(|_| !versioned).and_then(|stored| stored.version.live());
                removed = Some(condition.removable(record, store.expiry_now())?.clone());
                Ok(Draft { version: tombstone(Timestamp::ZERO), inline: Vec::new(), at: None })
            });
            let swapped = swapped.await;
            if versioned {
                drop(lock);
                return store.remove_head(&path, policy, &condition).await;
            }
            if swapped == Err(StoreError::NoObject) {
                // Whoever deleted it may have died before the listing showed it: a client that tries again is told
                // that it is gone when it is.
                register.show().await?;
            }
            swapped?;
            removed.ok_or(StoreError::NoObject)
        })
        .await
    }

    /// Runs a change as a task, so that a client that goes away does not leave it half done.
    ///
    /// The task starts at once, so that the caller's future need not have space for `change`.
    #[doc(hidden)]
    pub fn finish_even_if_dropped<T: Send + 'static, E: From<StoreError> + Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> impl Future<Output = Result<T, E>> {
        let task = tokio::spawn(carry(Box::pin(change)));
        async move { task.await.map_err(|error| StoreError::Unavailable(error.to_string()))? }
    }

    #[doc(hidden)]
    pub async fn check(&self, change: &Change) -> Result<(), StoreError> {
        if change.condition == Precondition::None && change.given.is_none() {
            return Ok(());
        }
        let current = Box::pin(self.newest(&change.path, change.policy, false)).await?;
        change.holds(current.as_ref().map(|stored| &stored.version), self.expiry_now())
    }

    #[doc(hidden)]
    pub async fn put(&self, change: Change, record: ObjectRecord) -> Result<ObjectRecord, StoreError> {
        match self.write(change, Version::Live(record)).await? {
            Version::Live(record) => Ok(record),
            Version::Deleted(_) | Version::Moved(_) => Err(StoreError::NoObject),
        }
    }

    /// Makes a version the newest, where the change's condition holds of what is there.
    #[doc(hidden)]
    pub async fn write(&self, change: Change, version: Version) -> Result<Version, StoreError> {
        let register = Register::of(self, &change.path, change.policy)?;
        if change.condition == Precondition::None && change.given.is_none() {
            // Versioning was enabled after this write began, and it would destroy an acknowledged version.
            if self.folds.contains(&change.path) {
                return Err(StoreError::lost_race());
            }
            return register.write(version, change.inline, change.at).await;
        }
        let decide = |seen: Option<&StoredVersion>| {
            let seen = seen.map(|stored| &stored.version);
            // Versioning was enabled after this write began. Its retry goes through the journal.
            if seen.and_then(Version::live).is_some_and(|record| Pending::of(&record.listing).is_some()) {
                return Err(StoreError::lost_race());
            }
            change.holds(seen, self.expiry_now())?;
            let (inline, version) = (change.inline.clone(), version.clone());
            Ok(Draft { version, inline, at: change.given.or(change.at) })
        };
        Box::pin(register.swap(false, decide)).await
    }
}

/// A change of one name.
pub struct Change {
    pub path: ObjectPath,
    pub policy: PolicyIndex,
    pub(super) inline: Vec<Bytes>,
    /// Its time and ballot, for a name that is written once: Kodiak's own.
    pub(super) at: Option<Timestamp>,
    /// Its time, from whoever asks: it must be newer than that of what is there.
    pub(super) given: Option<Timestamp>,
    pub condition: Precondition,
}

impl Change {
    /// A change without bytes that depends on nothing.
    pub fn of(path: &ObjectPath, policy: PolicyIndex) -> Change {
        let condition = Precondition::None;
        Change { path: path.clone(), policy, inline: Vec::new(), at: None, given: None, condition }
    }

    pub(super) fn holds(&self, seen: Option<&Version>, now: u64) -> Result<(), StoreError> {
        let newer = seen.map(Version::timestamp);
        if let Some(newer) = newer.filter(|newer| self.given.is_some_and(|given| *newer >= given)) {
            return Err(StoreError::Conflict(newer));
        }
        let current = seen.and_then(Version::live);
        if self.condition.holds(current, now) {
            return Ok(());
        }
        // S3 tells a missing object apart from one that differs.
        match (&self.condition, current) {
            (Precondition::Matches(_), None) => Err(StoreError::NoObject),
            _ => Err(StoreError::PreconditionFailed),
        }
    }
}

impl Precondition {
    /// The record that a delete under this condition removes.
    pub(super) fn removable<'a>(
        &self,
        record: Option<&'a ObjectRecord>,
        now: u64,
    ) -> Result<&'a ObjectRecord, StoreError> {
        let record = record.filter(|record| !record.expired(now) || matches!(self, Precondition::Is(_)));
        let record = record.ok_or(StoreError::NoObject)?;
        if self.holds(Some(record), now) { Ok(record) } else { Err(StoreError::PreconditionFailed) }
    }
}

/// Edits an object's metadata and notes when it got its bytes.
pub(super) fn rewritten(
    record: &mut ObjectRecord,
    edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let written = written_at(record);
    edit(record)?;
    record.headers.retain(|(name, _)| name != WRITTEN);
    record.headers.push((WRITTEN.into(), hex::encode(written.to_bytes())));
    Ok(())
}

/// When an object got its bytes, which a change of its metadata leaves as they are.
pub fn written_at(record: &ObjectRecord) -> Timestamp {
    let noted = record.header(WRITTEN).and_then(|text| {
        let mut bytes = Timestamp::ZERO.to_bytes();
        hex::decode_to_slice(text, &mut bytes).ok()?;
        Some(Timestamp::from_bytes(bytes))
    });
    noted.unwrap_or(record.timestamp)
}

pub(super) fn new_record(mut object: NewObject, etag: String, size: u64, layout: Layout) -> ObjectRecord {
    // Of what it is a copy of.
    object.headers.retain(|(name, _)| name != WRITTEN);
    super::transfer::forget_origin(&mut object);
    ObjectRecord {
        timestamp: Timestamp::ZERO,
        size,
        etag,
        content_type: object.content_type,
        headers: object.headers,
        listing: object.listing,
        expires_at: object.expires_at,
        layout,
    }
}
