//! Atomic edits of one version's metadata, such as its tags, ACL or lock.

use std::sync::Arc;

use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex, Timestamp, Version, VersionId};

use super::Mode;
use super::change::{Plan, link_to};
use super::journal::KeyState;
use crate::store::commit::{WRITTEN, rewritten, written_at};
use crate::store::{Bypass, DataLocation, Store, StoreError, WriteError, refuse_marker_type};

/// S3's `Last-Modified` in microseconds since 1970, stored once the record has been edited.
pub const MODIFIED: &str = "x-object-sysmeta-s3-modified";
/// The same value in the listing entry.
pub const LISTED_MODIFIED: &str = "-modified";

/// Selects one version of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhichVersion {
    Current,
    /// The version that was written without versioning, current or not.
    Null,
    Id(VersionId),
}

/// A version after an edit.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Edited {
    pub record: ObjectRecord,
    /// `None` for an object that is stored directly under its key.
    pub version: Option<VersionId>,
}

/// Records the version's modification time, which would otherwise follow that of the next write.
pub(super) fn keep_modified(record: &mut ObjectRecord) {
    if record.header(MODIFIED).is_none() {
        let micros = record.timestamp.micros().to_string();
        record.headers.push((MODIFIED.into(), micros.clone()));
        record.listing.push((LISTED_MODIFIED.into(), micros));
    }
}

/// Edits an object that is stored directly under its key. Its timestamp is left to advance, because conditional
/// deletes and `available` policies go by it.
fn edit_object<E>(
    record: &mut ObjectRecord,
    edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), E>,
) -> Result<(), E> {
    if record.header(WRITTEN).is_none() {
        let written = hex::encode(written_at(record).to_bytes());
        record.headers.push((WRITTEN.into(), written));
    }
    keep_modified(record);
    edit(record)
}

impl Plan {
    /// Replaces the metadata of the object under the key.
    fn object(key: &KeyState, record: &mut ObjectRecord, at: Timestamp) -> Plan {
        record.timestamp = at;
        key.object()
            .map(|stored| DataLocation::of(&stored.listing))
            .unwrap_or_default()
            .write(&mut record.listing);
        Plan { inline: key.inline.clone(), ..Plan::head(Version::Live(record.clone())) }
    }
}

impl Store {
    /// Edits the headers of one version atomically. Its modification time, its place among the versions and its
    /// expiry do not change. `edit` may run more than once, and also sees delete markers.
    #[doc(hidden)]
    pub async fn edit_version<F>(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
        mut edit: F,
    ) -> Result<Edited, WriteError>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            if !matches!(which, WhichVersion::Id(_))
                && store.is_plain(Mode::Replace, &path).await?
                && let Some(record) =
                    store.edit_plain(&path, policy, |record| edit_object(record, &mut edit)).await?
            {
                return Ok(Edited { record, version: None });
            }
            // Replication needs an id that the edit does not change.
            let bucket = store.find_bucket(path.account(), path.container()).await?;
            let needs_id = bucket.is_some_and(|bucket| crate::store::transfer::needs_versions(&bucket));
            store.edit_versioned(&path, policy, (which, needs_id), |record| Ok(edit(record)?)).await
        })
        .await
    }

    /// [`Store::edit_version`] in a versioned bucket. With `needs_id`, an object from before versioning is first
    /// moved among the versions.
    pub(in crate::store) async fn edit_versioned(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        (which, needs_id): (WhichVersion, bool),
        mut edit: impl FnMut(&mut ObjectRecord) -> Result<(), WriteError>,
    ) -> Result<Edited, WriteError> {
        let mut attempts = self.attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            if needs_id && !matches!(which, WhichVersion::Id(_)) && attempts.keep_null(&key).await? {
                continue;
            }
            let planned = self.plan_edit(&key, which, &mut edit).await;
            if let Some(edited) = attempts.commit(&key, planned).await? {
                return Ok(edited);
            }
        }
    }

    /// Moves the current object among the versions, if it has no id.
    pub(in crate::store) async fn give_id(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<(), WriteError> {
        let mut attempts = self.attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            if !attempts.keep_null(&key).await? {
                return Ok(());
            }
        }
    }

    async fn plan_edit(
        &self,
        key: &KeyState,
        which: WhichVersion,
        edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), WriteError>,
    ) -> Result<(Plan, Edited), WriteError> {
        let Some(id) = self.select(key, which).await? else {
            let mut record = key.object().cloned().ok_or(StoreError::NoObject)?;
            edit_object(&mut record, edit)?;
            return Ok((Plan::object(key, &mut record, self.clock.now()), Edited { record, version: None }));
        };
        let old = self.version_record(key, id).await?;
        let mut record = old.clone();
        keep_modified(&mut record);
        edit(&mut record)?;
        // A link holds no headers, so it stays valid.
        let mut plan = Plan::default();
        plan.edit(id, old, &record);
        Ok((plan, Edited { record, version: Some(id) }))
    }

    /// [`Store::update_object`] for a key that has been versioned.
    pub(in crate::store) async fn update_versioned(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        mut edit: impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
    ) -> Result<ObjectRecord, WriteError> {
        let mut attempts = self.attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            let planned = self.plan_update(&key, &mut edit).await;
            if let Some(record) = attempts.commit(&key, planned).await? {
                return Ok(record);
            }
        }
    }

    async fn plan_update(
        &self,
        key: &KeyState,
        edit: &mut impl FnMut(&mut ObjectRecord) -> Result<(), StoreError>,
    ) -> Result<(Plan, ObjectRecord), WriteError> {
        let mut head = key.current(self.expiry_now()).cloned().ok_or(StoreError::NoObject)?;
        let Some(id) = key.linked() else {
            rewritten(&mut head, edit)?;
            return Ok((Plan::object(key, &mut head, self.clock.now()), head));
        };
        let old = self.version_record(key, id).await?;
        self.require_unlocked(&old, Bypass::None)?;
        let mut record = ObjectRecord { expires_at: head.expires_at, ..old.clone() };
        edit(&mut record)?;
        let bucket = self.container_record(key.path.account(), key.path.container()).await?;
        refuse_marker_type(&bucket, &record.content_type)?;
        let expires_at = record.expires_at.take();
        record.timestamp = self.clock.now();
        let mut plan = Plan::head(link_to(&record, id, record.timestamp, expires_at));
        plan.edit(id, old, &record);
        Ok((plan, ObjectRecord { expires_at, ..record }))
    }
}
