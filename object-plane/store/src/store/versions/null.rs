//! The `null` version: an object that was written without versioning, under its key or among the versions.
//!
//! A key has one. Earlier releases could leave several. The newest is then the `null` version, and the others are
//! ordinary versions that are known by their ids.

use kodiak_storage_api::{ListQuery, ObjectPath, ObjectRecord, Row, Version, VersionId};

use super::change::Plan;
use super::edit::keep_modified;
use super::journal::KeyState;
use super::{NULL, VersionEntry, is_null, is_null_row};
use crate::store::transfer::field;
use crate::store::{Bypass, Store, StoreError};

/// Listing field of a version that was once the `null` version.
const WAS_NULL: &str = "-was-null";
/// Listing field of an object whose write left no version record marked as `null`. It holds the object's id, so it has
/// no effect on a copy.
const ONLY_NULL: &str = "-only-null";
/// Versions that are listed at once.
const PAGE: usize = 1000;

impl Plan {
    pub(super) fn changes_null(&self, key: &KeyState) -> bool {
        self.head.is_some() && key.object().is_some() || self.seen.iter().any(|(_, record)| is_null(record))
    }

    /// Saves the next overwrite from listing the key's versions. Only a journal record makes this atomic with
    /// [`Store::replace_null`].
    pub(super) fn note_only_null(&mut self) {
        if let Some(Version::Live(object)) = &mut self.head {
            object.listing.retain(|(name, _)| name != ONLY_NULL);
            object.listing.push((ONLY_NULL.into(), VersionId(object.timestamp).to_string()));
        }
    }

    fn name(&mut self, id: VersionId, old: ObjectRecord) {
        let mut named = old.clone();
        keep_modified(&mut named);
        named.listing.retain(|(name, _)| name != NULL);
        named.listing.push((WAS_NULL.into(), "true".into()));
        self.edit(id, old, &named);
    }
}

/// Every change that adds a `null` version record first replaces the object under the key, unless that has expired.
fn is_only_null(object: &ObjectRecord) -> bool {
    let noted = field(&object.listing, ONLY_NULL).and_then(|id| id.parse::<VersionId>().ok());
    noted == Some(VersionId(object.timestamp)) && object.expires_at.is_none()
}

fn null_id(key: &KeyState, nulls: &[VersionId]) -> Option<VersionId> {
    key.object().map(|object| VersionId(object.timestamp)).or(nulls.first().copied())
}

impl Store {
    /// The version records that are marked as `null`, newest first.
    pub(super) async fn nulls(&self, key: &KeyState) -> Result<Vec<VersionId>, StoreError> {
        if key.object().is_some_and(is_only_null) {
            return Ok(Vec::new());
        }
        self.versions_where(key, is_null_row).await
    }

    /// The id that the `null` version has, or will have once it is among the versions.
    pub(super) async fn null_version(&self, key: &KeyState) -> Result<Option<VersionId>, StoreError> {
        Ok(null_id(key, &self.nulls(key).await?))
    }

    /// The versions that were once stored under the key itself. After an interrupted write they can share extents
    /// with the head or with each other.
    pub(super) async fn moved_versions(&self, key: &KeyState) -> Result<Vec<VersionId>, StoreError> {
        self.versions_where(key, |row| is_null_row(row) || row.extra(WAS_NULL).is_some()).await
    }

    async fn versions_where(
        &self,
        key: &KeyState,
        matches: fn(&Row) -> bool,
    ) -> Result<Vec<VersionId>, StoreError> {
        let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
        let mut found = Vec::new();
        loop {
            let rows = self.version_rows(key, query.clone()).await?;
            found.extend(rows.iter().filter(|(_, row)| matches(row)).map(|(id, _)| *id));
            match rows.get(PAGE - 1) {
                Some((_, last)) => query.marker = Some(last.name.clone()),
                None => return Ok(found),
            }
        }
    }

    /// Plans to unmark every version record but that of the `null` version, and returns that one.
    pub(super) async fn name_older_nulls(
        &self,
        key: &KeyState,
        plan: &mut Plan,
    ) -> Result<Option<VersionId>, StoreError> {
        let nulls = self.nulls(key).await?;
        let null = null_id(key, &nulls);
        plan.names_nulls = true;
        for id in nulls.iter().filter(|id| Some(**id) != null) {
            plan.name(*id, self.listed_record(key, *id).await?);
        }
        Ok(null.filter(|id| nulls.contains(id)))
    }

    /// Plans to make way for a new `null` version. S3 erases the earlier one. Swift keeps it under its id.
    pub(super) async fn replace_null(
        &self,
        key: &KeyState,
        erase: bool,
        plan: &mut Plan,
    ) -> Result<(), StoreError> {
        let Some(id) = self.name_older_nulls(key, plan).await? else { return Ok(()) };
        let record = self.listed_record(key, id).await?;
        // An interrupted write of an earlier release may have left a second record of the replaced object.
        let is_replaced = erase || key.object().is_some();
        // It can be locked if this write began before the bucket had object lock.
        if is_replaced && self.require_unlocked(&record, Bypass::None).is_ok() {
            plan.erase(id, record);
        } else {
            plan.name(id, record);
        }
        Ok(())
    }

    /// Where a listing continues after the `null` version. `None` means at the newest version.
    pub(super) async fn null_position(&self, path: &ObjectPath) -> Result<Option<VersionId>, StoreError> {
        let key = self.listed_key(path).await?;
        if key.object().is_some() { Ok(None) } else { Ok(self.nulls(&key).await?.first().copied()) }
    }

    /// Leaves only the `null` version of each key marked in a forward page. The page may continue the key `continued`.
    pub(super) async fn list_older_nulls_by_id(
        &self,
        entries: &mut [VersionEntry],
        continued: Option<ObjectPath>,
    ) -> Result<(), StoreError> {
        for versions in entries.chunk_by_mut(|a, b| a.name() == b.name()) {
            let mut nulls = versions.iter_mut().filter_map(|entry| match entry {
                VersionEntry::Version(version) if version.null => Some(version),
                _ => None,
            });
            let Some(first) = nulls.next() else { continue };
            nulls.for_each(|version| version.null = false);
            if let Some(path) = continued.as_ref().filter(|path| path.object() == first.row.name) {
                let key = self.listed_key(path).await?;
                first.null = first.id.is_none() || self.null_version(&key).await? <= first.id;
            }
        }
        Ok(())
    }

    async fn listed_key(&self, path: &ObjectPath) -> Result<KeyState, StoreError> {
        let policy = self.container_record(path.account(), path.container()).await?.policy;
        self.read_key(path, policy, false).await
    }
}
