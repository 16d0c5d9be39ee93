//! Versions of objects.
//!
//! A container that keeps versions has a hidden one, `NUL versions NUL container`. A version is an object in it, named
//! `NUL key NUL inverted-id`, so the newest version of a key comes first. A delete marker is a version without bytes.
//!
//! The record under the key itself is its *head*: a link ([`Layout::Version`]) to the current version, an object
//! without an id (`null`), or a tombstone. One compare-and-set of the head commits every change to the key or its
//! versions. `journal` has the format, `change` the protocol, and `docs/design/versioning.md` the argument.

mod batch;
mod change;
#[cfg(test)]
mod change_tests;
mod containers;
mod deferred;
#[cfg(test)]
mod deferred_tests;
mod edit;
mod expire;
#[cfg(test)]
mod expire_tests;
mod fold;
mod incoming;
#[cfg(test)]
mod incoming_tests;
mod journal;
mod legacy;
mod list;
mod list_pending;
mod mixed;
mod null;
mod outgoing;
mod read;
mod relocate;
mod remove;
mod write;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, Row, VersionId};

pub(super) use deferred::DeferredFolds;
pub use edit::{Edited, LISTED_MODIFIED, MODIFIED, WhichVersion};
pub use expire::{MAX_RETAINED, Noncurrent, restored_at};
pub use journal::KeyState;
pub(super) use journal::is_versioned_head;
pub use legacy::{LOCATION, LOCATION_MODE, Location};
pub use list::{VersionEntry, VersionMarker, VersionPage, VersionQuery, VersionRow};
pub use remove::Deletion;
pub use remove::HID_NOTHING;
pub(crate) use remove::Removal;

use super::object_lock::has_object_lock;
#[cfg(doc)]
use kodiak_storage_api::Layout;

/// Header of a container that keeps versions, or has kept some: `True` or `False`.
pub const ENABLED: &str = "x-container-sysmeta-versions-enabled";
/// Header of an account that has such containers.
pub const ACCOUNT: &str = "x-account-sysmeta-versions";
/// Content type of delete markers.
pub const DELETE_MARKER: &str = "application/x-deleted;swift_versions_deleted=1";
/// Listing field of a version that had no id when it was current.
const NULL: &str = "-null";

/// Whether a container keeps versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Versioning {
    /// It never has.
    #[default]
    Never,
    /// It does.
    Enabled,
    /// No more, but earlier versions may be there.
    Suspended,
}

impl Versioning {
    /// What a container's record says.
    pub fn of(container: &Directory) -> Versioning {
        match container.header(ENABLED) {
            None => Versioning::Never,
            Some("True") => Versioning::Enabled,
            Some(_) if has_object_lock(container) || super::transfer::needs_versions(container) => {
                Versioning::Enabled
            }
            Some(_) => Versioning::Suspended,
        }
    }

    /// How changes treat what is there; `suspended`: in a container that keeps no more versions.
    pub fn mode(self, suspended: Mode) -> Mode {
        match self {
            Versioning::Never => Mode::Replace,
            Versioning::Enabled => Mode::Keep,
            Versioning::Suspended => suspended,
        }
    }
}

/// What a write or a deletion of a name does with what is there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The name's object goes; versions stay.
    Replace,
    /// It stays as a version, and what is written gets an id.
    Keep,
    /// As [`Mode::Replace`], but of all versions without an id the one that is written remains (S3).
    ReplaceNull,
}

/// What a write has stored.
#[derive(Clone, Debug)]
pub struct Written {
    /// The object.
    pub record: ObjectRecord,
    /// Its version, if it has an id.
    pub version: Option<VersionId>,
}

/// Whether a version says that the object was deleted.
pub fn is_delete_marker(record: &ObjectRecord) -> bool {
    record.content_type == DELETE_MARKER
}

/// Whether a version had no id when it was current.
pub fn is_null(record: &ObjectRecord) -> bool {
    record.listing.iter().any(|(name, _)| name == NULL)
}

/// Whether a row is of a version that had no id when it was current.
pub fn is_null_row(row: &Row) -> bool {
    row.extra(NULL).is_some()
}

fn is_marker_row(row: &Row) -> bool {
    row.content_type == DELETE_MARKER
}

/// The container of a container's versions.
pub(super) fn versions_container(container: &str) -> String {
    format!("\0versions\0{container}")
}

/// What the names of an object's versions begin with.
fn versions_prefix(object: &str) -> String {
    format!("\0{object}\0")
}

/// The container of an object's versions, and what their names there begin with.
pub(super) fn versions_of(object: &ObjectPath) -> (String, String) {
    (versions_container(object.container()), versions_prefix(object.object()))
}

/// The object that a path is, or is a version of.
pub(super) fn object_of(path: &ObjectPath) -> ObjectPath {
    let container = path.container().strip_prefix(&versions_container(""));
    match container.zip(parse_version(path.object())) {
        Some((container, (object, _))) => ObjectPath::new(path.account(), container, object),
        None => path.clone(),
    }
}

/// Whether a path is that of a version record.
pub(super) fn is_version(path: &ObjectPath) -> bool {
    path.container().starts_with(&versions_container(""))
}

/// Where a version of an object is.
pub(super) fn version_path(object: &ObjectPath, id: VersionId) -> ObjectPath {
    let name = format!("{}{}", versions_prefix(object.object()), id.inverted());
    ObjectPath::new(object.account(), &versions_container(object.container()), &name)
}

/// The object and the version that a name among the versions is of.
pub(super) fn parse_version(name: &str) -> Option<(&str, VersionId)> {
    let (object, id) = name.strip_prefix('\0')?.rsplit_once('\0')?;
    Some((object, VersionId::from_inverted(id)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kodiak_storage_api::Timestamp;

    #[test]
    fn a_version_is_named_after_its_object_and_the_newest_comes_first() {
        let object = ObjectPath::new("a", "c", "o/p");
        let (old, new) = (Timestamp::from_micros(5, 0), Timestamp::from_micros(6, 0));
        let (old, new) = (version_path(&object, VersionId(old)), version_path(&object, VersionId(new)));
        assert_eq!(old.container(), "\0versions\0c");
        assert!(new.object() < old.object());
        let id = VersionId(Timestamp::from_micros(5, 0));
        assert_eq!(parse_version(old.object()), Some(("o/p", id)));
        assert_eq!(parse_version("o"), None);
    }
}
