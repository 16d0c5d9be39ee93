//! The older versioning: a container names another one, in which a copy of what is overwritten is kept.
//!
//! Source: Swift's "Object Versioning (Legacy)" reference. In stack mode a deletion takes the last copy
//! back; in history mode it keeps a copy and leaves a marker. Copies are named by the length of the name in
//! hex, the name, and when it was written. The copy is on stable storage before what it is of is replaced.
//!
//! As in Swift, a client needs no grant on the archive. A `Deny` in the policy of either container binds it, though:
//! anyone who configures a container can name any other container of the account as its archive.

use std::sync::Arc;

use futures_util::StreamExt;
use kodiak_storage_api::{Directory, Entry, ListQuery, ObjectPath, Row};
use percent_encoding::percent_decode_str;

use super::DELETE_MARKER;
use crate::access::{Object, archive_acl, restore_acl};
use crate::policy::Action;
use crate::store::encryption::Envelope;
use crate::store::quota::Growth;
use crate::store::{
    Actor, Api, Internal, NewObject, ObjectLock, OpenObject, Precondition, Store, StoreError, WriteError,
};

/// Header of a container: where copies are kept, percent-encoded.
pub const LOCATION: &str = "x-container-sysmeta-versions-location";
/// Header of a container: `stack` or `history`.
pub const LOCATION_MODE: &str = "x-container-sysmeta-versions-mode";
/// Copies that are looked at in one go.
const PAGE: usize = 100;

/// Where the copies of a container's objects are kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Location<'a> {
    /// As it was given, percent-encoded.
    pub value: &'a str,
    /// In history mode.
    pub history: bool,
}

impl<'a> Location<'a> {
    /// That of a container, if it has one.
    pub fn of(container: &'a Directory) -> Option<Location<'a>> {
        let value = container.header(LOCATION)?;
        Some(Location { value, history: container.header(LOCATION_MODE) == Some("history") })
    }

    fn container(&self) -> String {
        percent_decode_str(self.value).decode_utf8_lossy().into_owned()
    }
}

fn prefix(object: &str) -> String {
    format!("{:03x}{object}/", object.len())
}

impl Store {
    /// Copies what a name holds to where its container keeps copies, if it does.
    pub async fn archive(
        self: &Arc<Self>,
        container: &Directory,
        path: &ObjectPath,
    ) -> Result<(), StoreError> {
        self.archive_for(&Internal(Api::Swift), container, path, &Precondition::None)
            .await
            .map_err(WriteError::into_public)
    }

    /// Does what a DELETE does in a container that keeps copies; whether that is all: if not, the object
    /// is then to be deleted as any other.
    pub async fn delete_archived(
        self: &Arc<Self>,
        container: &Directory,
        path: &ObjectPath,
        condition: &Precondition,
    ) -> Result<bool, StoreError> {
        self.delete_archived_for(&Internal(Api::Swift), container, path, condition)
            .await
            .map_err(WriteError::into_public)
    }

    /// [`Store::archive`] before an actor's write. A write whose condition fails leaves no copy.
    pub(in crate::store) async fn archive_for(
        self: &Arc<Self>,
        actor: &dyn Actor,
        container: &Directory,
        path: &ObjectPath,
        condition: &Precondition,
    ) -> Result<(), WriteError> {
        let Some(location) = Location::of(container) else { return Ok(()) };
        Stack { store: self, actor, container, path, location }.push(condition).await
    }

    /// [`Store::delete_archived`] for an actor.
    pub(in crate::store) async fn delete_archived_for(
        self: &Arc<Self>,
        actor: &dyn Actor,
        container: &Directory,
        path: &ObjectPath,
        condition: &Precondition,
    ) -> Result<bool, WriteError> {
        let Some(location) = Location::of(container) else { return Ok(false) };
        if *condition != Precondition::None
            && !condition.holds(Some(&self.head(path, container.policy).await?), self.expiry_now())
        {
            return Err(StoreError::PreconditionFailed.into());
        }
        let stack = Stack { store: self, actor, container, path, location };
        if !location.history {
            return stack.pop().await;
        }
        stack.push(condition).await?;
        stack.push_marker().await?;
        Ok(false)
    }
}

/// The copies of one object.
struct Stack<'a> {
    store: &'a Arc<Store>,
    actor: &'a dyn Actor,
    container: &'a Directory,
    path: &'a ObjectPath,
    location: Location<'a>,
}

impl Stack<'_> {
    async fn archive(&self) -> Result<Arc<Directory>, StoreError> {
        match self.store.container_record(self.path.account(), &self.location.container()).await {
            // That the other container is missing is no fault of this object.
            Err(StoreError::NoContainer) => Err(StoreError::PreconditionFailed),
            found => found,
        }
    }

    fn copy_path(&self, name: &str) -> ObjectPath {
        ObjectPath::new(self.path.account(), &self.location.container(), name)
    }

    fn require(
        &self,
        action: Action,
        place: (&Directory, &str),
        object: Object<'_>,
    ) -> Result<(), WriteError> {
        if !self.store.denies(self.actor, action, place, object)? {
            return Ok(());
        }
        let which = if place.0.name == self.container.name { "bucket" } else { "archive container" };
        let action = action.name();
        Err(WriteError::Denied(format!(
            "Legacy versioning needs s3:{action}, which the {which}'s policy denies."
        )))
    }

    /// Copies the current object to the archive, if there is one.
    async fn push(&self, condition: &Precondition) -> Result<(), WriteError> {
        let object = match self.store.open(self.path, self.container.policy).await {
            Err(StoreError::NoObject) => return Ok(()),
            opened => opened?,
        };
        let record = object.record();
        if !condition.holds(Some(record), self.store.expiry_now()) {
            return Err(StoreError::PreconditionFailed.into());
        }
        let archive = self.archive().await?;
        // The account's quota does not apply: the object only moves, and a full account must be able to delete.
        let growth = Growth { bytes: record.size, is_part: false, by_admin: true };
        if !self.store.fits_quotas(&archive, growth).await? {
            return Err(WriteError::over_quota(&archive));
        }
        let to = self.copy_path(&format!("{}{}", prefix(self.path.object()), record.timestamp));
        self.copy((self.container, &object), (&archive, &to), archive_acl).await
    }

    async fn push_marker(&self) -> Result<(), WriteError> {
        let archive = self.archive().await?;
        let marker = self.copy_path(&format!("{}{}", prefix(self.path.object()), self.store.clock().now()));
        self.require(Action::PutObject, (&archive, marker.object()), Object::New)?;
        let object = NewObject { content_type: DELETE_MARKER.into(), ..NewObject::default() };
        let empty = self.store.upload(marker, archive.policy, false).finish().await?;
        self.store.commit_in_mode(Api::Swift.mode(&archive), empty, object, Precondition::None).await?;
        Ok(())
    }

    /// Stores an object again under another name, with its metadata as `adjust` leaves it.
    async fn copy(
        &self,
        (source, object): (&Directory, &OpenObject),
        (target, to): (&Directory, &ObjectPath),
        adjust: fn(&mut Vec<(String, String)>),
    ) -> Result<(), WriteError> {
        let record = object.record();
        self.require(Action::GetObject, (source, object.path().object()), Object::Stored(record))?;
        self.require(Action::PutObject, (target, to.object()), Object::New)?;
        let write = self.store.begin_write(self.actor, target, to.clone());
        let mut copy = NewObject {
            content_type: record.content_type.clone(),
            headers: record.headers.clone(),
            listing: record.listing.clone(),
            expires_at: write.inherited_expiry(record)?,
            etag: Some(record.etag.clone()),
            timestamp: None,
        };
        adjust(&mut copy.headers);
        // A copy does not inherit the lock.
        ObjectLock::default().write_to(&mut copy.headers);
        // A copy of an encrypted object stays encrypted, whatever the other container's default is.
        let scheme = Envelope::of(record)?.map(|envelope| envelope.scheme);
        let mut upload = write.upload(None)?.with_scheme(scheme);
        let mut stream = object.read(0..record.size);
        while let Some(data) = stream.next().await {
            upload.write(data?).await?;
        }
        self.store
            .commit_in_mode(Api::Swift.mode(target), upload.finish().await?, copy, Precondition::None)
            .await?;
        Ok(())
    }

    /// Replaces the object by its last copy. Returns whether that completes the delete.
    async fn pop(&self) -> Result<bool, WriteError> {
        let (account, copies) = (self.path.account(), self.location.container());
        let prefix = prefix(self.path.object());
        // A marker and the copy below it are usually enough.
        let mut query = ListQuery { prefix, limit: 2, reverse: true, ..ListQuery::default() };
        // The marker on top of the stack, once it is found to be what the name shows.
        let mut top: Option<String> = None;
        loop {
            let page = self.store.list_objects(account, &copies, query.clone()).await?;
            query.limit = PAGE;
            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                let Entry::Row(Row { name, content_type, .. }) = entry else { continue };
                if content_type == DELETE_MARKER {
                    if top.is_some() {
                        return self.discard(top).await;
                    }
                    match self.store.head(self.path, self.container.policy).await {
                        // The object is newer than the marker: it goes, and the marker shows again.
                        Ok(_) => return Ok(false),
                        Err(StoreError::NoObject) => self.require_delete(&*self.archive().await?, &name)?,
                        Err(error) => return Err(error.into()),
                    }
                    top = Some(name);
                } else if self.restore(&name).await? {
                    self.discard(Some(name)).await?;
                    return self.discard(top).await.map(|_| true);
                }
            }
            if !page.truncated {
                return self.discard(top).await;
            }
        }
    }

    fn require_delete(&self, archive: &Directory, name: &str) -> Result<(), WriteError> {
        self.require(Action::DeleteObject, (archive, name), Object::Absent)
    }

    /// Returns whether the copy was still there.
    async fn restore(&self, name: &str) -> Result<bool, WriteError> {
        let archive = self.archive().await?;
        let object = match self.store.open(&self.copy_path(name), archive.policy).await {
            Err(StoreError::NoObject) => return Ok(false),
            opened => opened?,
        };
        self.require_delete(&archive, name)?;
        self.copy((&archive, &object), (self.container, self.path), restore_acl).await.map(|()| true)
    }

    /// Deletes a copy or marker that has passed [`Stack::require_delete`]. Returns whether there was one.
    async fn discard(&self, name: Option<String>) -> Result<bool, WriteError> {
        let Some(name) = name else { return Ok(false) };
        let archive = self.archive().await?;
        let mode = Api::Swift.mode(&archive);
        self.store.delete_in_mode(mode, &self.copy_path(&name), archive.policy, Precondition::None).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_named_after_the_length_of_the_name() {
        assert_eq!(prefix("o"), "001o/");
        assert_eq!(prefix("\u{e9}t\u{e9}"), "005\u{e9}t\u{e9}/");
    }
}
