//! Deletions: of what is current, which leaves a marker, and of versions, which does not.

use std::collections::HashSet;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use kodiak_storage_api::{Extent, Layout, ObjectPath, ObjectRecord, PolicyIndex, Version, VersionId};

use super::change::{Plan, link_to};
use super::edit::keep_modified;
use super::expire::is_dated;
use super::journal::{KeyState, Step};
use super::{
    DELETE_MARKER, Mode, NULL, Versioning, is_delete_marker, is_marker_row, is_version, object_of,
    version_path,
};
use crate::boxed;
use crate::store::commit::new_record;
use crate::store::free::ByObject;
use crate::store::garbage::add;
use crate::store::register::Register;
use crate::store::{Bypass, NewObject, Precondition, Store, StoreError, WriteError};

/// MD5 of nothing.
const EMPTY: &str = "d41d8cd98f00b204e9800998ecf8427e";
/// Listing field of a delete marker whose key had no record, so that it has never hidden a version.
pub const HID_NOTHING: &str = "-hid-nothing";
const NOTHING: Deletion = Deletion { existed: false, version: None, marker: false };

/// What a deletion has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deletion {
    /// Whether there was what was to be deleted.
    pub existed: bool,
    /// The marker that it has left, or the version that is gone.
    pub version: Option<VersionId>,
    /// Whether that is a delete marker.
    pub marker: bool,
}

/// How a version is deleted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    /// Whether the next older version becomes current in its place.
    pub(crate) promote: bool,
    pub(crate) bypass: Bypass,
}

#[derive(Clone, Copy)]
enum Erase {
    ById,
    /// The listed versions without an id, and the object under the key.
    Nulls,
}

impl Store {
    /// Deletes an object in the way of its container.
    pub async fn delete_as(
        self: &Arc<Self>,
        mode: Mode,
        path: &ObjectPath,
        policy: PolicyIndex,
        condition: Precondition,
    ) -> Result<Deletion, StoreError> {
        self.delete_in_mode(mode, path, policy, condition).await.map_err(WriteError::into_public)
    }

    /// [`Store::delete_as`] for callers that must tell a denial from other refusals.
    pub(crate) async fn delete_in_mode(
        self: &Arc<Self>,
        mode: Mode,
        path: &ObjectPath,
        policy: PolicyIndex,
        condition: Precondition,
    ) -> Result<Deletion, WriteError> {
        if mode == Mode::Replace {
            return match self.delete_object(path, policy, condition).await {
                Ok(_) => Ok(Deletion::PLAIN),
                Err(StoreError::NoObject) => Ok(NOTHING),
                Err(error) => Err(error.into()),
            };
        }
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.attempts(&path, policy).await?;
            loop {
                let key = attempts.read().await?;
                if condition != Precondition::None {
                    let current = key.current(store.expiry_now()).ok_or(StoreError::NoObject)?;
                    if !condition.holds(Some(current), store.expiry_now()) {
                        return Err(StoreError::PreconditionFailed.into());
                    }
                }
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

    /// Plans to leave the key without a current version: behind a delete marker, unless `mode` is `Replace`.
    pub(super) async fn plan_delete(
        &self,
        key: &KeyState,
        mode: Mode,
    ) -> Result<(Plan, Deletion), StoreError> {
        let id = VersionId(self.clock.now());
        let mut plan = Plan::head(Version::Deleted(id.0));
        let existed = key.current(self.expiry_now()).is_some();
        if mode == Mode::Replace {
            return Ok((plan, Deletion { existed, ..NOTHING }));
        }
        let mut marker = NewObject { content_type: DELETE_MARKER.into(), ..NewObject::reserved() };
        if key.stamp.is_none() {
            marker.listing.push((HID_NOTHING.into(), "true".into()));
        }
        if mode == Mode::ReplaceNull {
            marker.listing.push((NULL.into(), "true".into()));
            self.replace_null(key, true, &mut plan).await?;
        }
        let marker = ObjectRecord { timestamp: id.0, ..new_record(marker, EMPTY.into(), 0, Layout::Inline) };
        plan.steps.push(Step::Add(id, marker));
        Ok((plan, Deletion { existed, version: Some(id), marker: true }))
    }

    /// [`Store::delete_object`] for a key that has been versioned. Returns the head that it removed.
    #[boxed]
    pub(in crate::store) async fn remove_head(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        condition: &Precondition,
    ) -> Result<ObjectRecord, StoreError> {
        let mut attempts = self.expiry_attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            let removed = condition.removable(key.head.live(), self.expiry_now())?.clone();
            let plan = Plan::head(Version::Deleted(self.clock.now()));
            if attempts.commit_plan(&key, plan).await? {
                return Ok(removed);
            }
        }
    }

    /// Leaves a key without a current version and without a delete marker, unless its current version is locked.
    /// An object from before versioning stays as a noncurrent version.
    pub(crate) async fn unlink(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Deletion, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.attempts(&path, policy).await?;
            loop {
                let key = attempts.read().await?;
                if key.current(store.expiry_now()).is_none() {
                    // An interrupted delete may have left its listing entry.
                    Register::of(&store, &path, policy).map_err(StoreError::from)?.show().await?;
                    return Err(StoreError::NoObject.into());
                }
                if attempts.keep_null_for_delete(&key).await? {
                    continue;
                }
                let planned = store.plan_unlink(&key).await;
                if let Some(deletion) = attempts.commit(&key, planned).await? {
                    return Ok(deletion);
                }
            }
        })
        .await
    }

    async fn plan_unlink(&self, key: &KeyState) -> Result<(Plan, Deletion), WriteError> {
        match self.version_record(key, key.linked().ok_or(StoreError::NoObject)?).await {
            Ok(current) => self.require_unlocked(&current, Bypass::None)?,
            Err(StoreError::NoObject) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(self.plan_delete(key, Mode::Replace).await?)
    }

    /// Deletes a version. If it was the current one, nothing is current then, or with `promote` the
    /// newest that is left, unless that is a marker; likewise if it is the marker that hid the object.
    pub async fn delete_version(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        promote: bool,
    ) -> Result<Deletion, StoreError> {
        let removal = Removal { promote, bypass: Bypass::None };
        self.delete_version_with(path, policy, id, removal).await.map_err(WriteError::into_public)
    }

    /// As [`Store::delete_version`], for a caller that may bypass governance retention.
    pub(crate) async fn delete_version_with(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        removal: Removal,
    ) -> Result<Deletion, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.attempts(&path, policy).await?;
            loop {
                let key = store.read_for_erase(&attempts, &path, policy).await?;
                let planned = store.plan_erase(&key, &[id], removal, Erase::ById).await;
                if let Some(marker) = attempts.commit(&key, planned).await? {
                    return Ok(Deletion { existed: true, version: Some(id), marker });
                }
            }
        })
        .await
    }

    /// Deletes the version without an id, wherever it is, as [`Store::delete_version`] with `promote`.
    pub async fn delete_null(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Deletion, StoreError> {
        self.delete_null_with(path, policy, Bypass::None).await.map_err(WriteError::into_public)
    }

    /// As [`Store::delete_null`], for a caller that may bypass governance retention.
    pub(crate) async fn delete_null_with(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        bypass: Bypass,
    ) -> Result<Deletion, WriteError> {
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(async move {
            let mut attempts = store.attempts(&path, policy).await?;
            loop {
                let key = store.read_for_erase(&attempts, &path, policy).await?;
                // If there are several, the commit first unmarks the older ones.
                let (nulls, object) = (store.nulls(&key).await?, key.object());
                let planned = match (&nulls[..], object) {
                    ([], None) => Err(StoreError::NoObject.into()),
                    _ => {
                        store.plan_erase(&key, &nulls, Removal { promote: true, bypass }, Erase::Nulls).await
                    }
                };
                let visible = object.is_some_and(|object| !object.expired(store.expiry_now()));
                match attempts.commit(&key, planned).await {
                    Ok(None) => {}
                    Ok(Some(marker)) => {
                        let existed = visible || !nulls.is_empty();
                        return Ok(Deletion { existed, version: None, marker: marker && !visible });
                    }
                    Err(WriteError::Store(StoreError::NoObject)) => return Ok(NOTHING),
                    Err(error) => return Err(error),
                }
            }
        })
        .await
    }

    /// Plans to erase versions. Returns whether the first one is a delete marker.
    #[boxed]
    async fn plan_erase(
        &self,
        key: &KeyState,
        ids: &[VersionId],
        removal: Removal,
        what: Erase,
    ) -> Result<(Plan, bool), WriteError> {
        let mut plan = Plan::default();
        for id in ids {
            let record = match what {
                Erase::Nulls => self.listed_record(key, *id).await?,
                // An interrupted write of an earlier release may have left a second record of the current object.
                Erase::ById if key.object().is_some_and(|object| object.timestamp == id.0) => {
                    return Err(StoreError::NoObject.into());
                }
                Erase::ById => match self.version_record(key, *id).await {
                    Err(StoreError::NoObject) => Box::pin(self.lost_version(key, *id)).await?,
                    record => record?,
                },
            };
            self.require_unlocked(&record, removal.bypass)?;
            plan.erase(*id, record);
        }
        let marker = plan.seen.first().is_some_and(|(_, record)| is_delete_marker(record));
        if matches!(what, Erase::Nulls) && key.object().is_some() {
            plan.head = Some(Version::Deleted(self.clock.now()));
        }
        self.plan_head_after_erase(key, removal, &mut plan).await?;
        Ok((plan, marker))
    }

    /// Completes a plan that so far only erases versions, and perhaps the object under the key.
    pub(super) async fn plan_head_after_erase(
        &self,
        key: &KeyState,
        removal: Removal,
        plan: &mut Plan,
    ) -> Result<(), StoreError> {
        let erased: HashSet<VersionId> = plan.steps.iter().map(Step::id).collect();
        if key.linked().is_some_and(|id| erased.contains(&id)) {
            plan.head = Some(Version::Deleted(self.clock.now()));
        }
        let was_current = plan.head.is_some();
        let may_uncover =
            key.head.live().is_none() && plan.seen.iter().any(|(_, record)| is_delete_marker(record));
        if !(removal.promote && (was_current || may_uncover)) {
            return Ok(());
        }

        let mut is_uncovered = was_current;
        for (id, row) in self.newest_versions(key, erased.len() + 1).await? {
            if !erased.contains(&id) {
                if is_uncovered && !is_marker_row(&row) {
                    self.plan_promotion(key, id, plan).await?;
                }
                break;
            }
            is_uncovered |= is_marker_row(&row);
        }
        Ok(())
    }

    /// What a delete erases of a version that has no record. A lost disk can leave its link and its listing entry.
    async fn lost_version(&self, key: &KeyState, id: VersionId) -> Result<ObjectRecord, StoreError> {
        // In the available mode, a read can miss a record that exists.
        if self.map().mode(key.policy)? != kodiak_storage_api::Mode::Available {
            if let Some(link) = key.head.live().filter(|_| key.linked() == Some(id)) {
                return Ok(link.clone());
            }
            let path = version_path(&key.path, id);
            if self.has_listing_entry(&path).await? {
                Register::of(self, &path, key.policy)?.show().await?;
            }
        }
        Err(StoreError::NoObject)
    }

    pub(super) async fn plan_promotion(
        &self,
        key: &KeyState,
        id: VersionId,
        plan: &mut Plan,
    ) -> Result<(), StoreError> {
        let mut record = self.listed_record(key, id).await?;
        self.clock.observe(id.0);
        let now = self.clock.now();
        if is_dated(&record) {
            plan.note_restore(id, record.clone(), now);
        }
        // The listing shows when the version was written, not when it became current again.
        keep_modified(&mut record);
        plan.head = Some(link_to(&record, id, now, None));
        Ok(())
    }

    /// Of the extents that a record of this name has left behind, those that no other record names. Extents move
    /// from a key's head to its versions, so the head is read first. `known` holds the keys that this batch has read.
    pub(in crate::store) async fn without_kept(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        mut extents: Vec<Extent>,
        known: &mut ByObject,
    ) -> Result<Vec<Extent>, StoreError> {
        let object = object_of(path);
        let key = (object.clone(), policy);
        let mut kept = known.get(&key).cloned().unwrap_or_default();
        if let Entry::Vacant(unknown) = known.entry(key) {
            // A replica that was behind leaves behind what the name holds now: the write came at another ballot.
            let head = self.newest_of_all(&object, policy).await?;
            add(&mut kept, head.as_ref());
            if self.may_have_versions(path).await? {
                for id in self.moved_versions(&KeyState::decode(&object, policy, head)?).await? {
                    add(&mut kept, self.newest(&version_path(&object, id), policy, false).await?.as_ref());
                }
                unknown.insert(kept.clone());
            }
        }
        if *path != object {
            add(&mut kept, self.newest(path, policy, false).await?.as_ref());
        }
        extents.retain(|extent| !kept.contains(&extent.data));
        Ok(extents)
    }

    async fn may_have_versions(&self, path: &ObjectPath) -> Result<bool, StoreError> {
        if path.account().starts_with('\0') || is_version(path) {
            return Ok(is_version(path));
        }
        match self.container(path.account(), path.container()).await {
            Ok(info) => Ok(Versioning::of(&info.directory) != Versioning::Never),
            Err(StoreError::NoContainer) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
