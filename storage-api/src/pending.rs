//! The mark of a journal record: a committed change to a versioned key whose version records are not yet written.
//!
//! The proxy owns the content of such a record. A storage node only needs to know its kind.

use crate::{Layout, ObjectRecord, Version};

/// The listing field that holds the kind.
const FIELD: &str = "-pending";
/// Present if the key has no current version, either before or after the change.
const UNLISTED: &str = "-unlisted";

/// What a journal record does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Pending {
    /// Adds a version, which takes over the record's extents. Replacing the record does not free them.
    Add,
    /// Stores an object under the key, or changes metadata.
    Write,
    /// Only deletes. A full device still accepts it.
    Delete,
}

impl Pending {
    /// The kind in the listing fields of a record or a listing entry, if it is that of a journal record.
    pub fn of(fields: &[(String, String)]) -> Option<Pending> {
        let (_, kind) = fields.iter().find(|(name, _)| name == FIELD)?;
        Some(match kind.as_str() {
            "add" => Pending::Add,
            "delete" => Pending::Delete,
            _ => Pending::Write,
        })
    }

    /// The listing fields that mark a record as this kind. Unless it is `listed`, its listing entry is a tombstone.
    pub fn fields(self, listed: bool) -> Vec<(String, String)> {
        let kind = match self {
            Pending::Add => "add",
            Pending::Write => "write",
            Pending::Delete => "delete",
        };
        let unlisted = (!listed).then(|| (UNLISTED.into(), "true".into()));
        [(FIELD.into(), kind.into())].into_iter().chain(unlisted).collect()
    }
}

impl ObjectRecord {
    /// A listing field for the store's own small records that a delete has to write. A full device accepts them.
    pub const RESERVED: &str = "-reserved";

    pub(crate) fn is_unlisted(&self) -> bool {
        self.listing.iter().any(|(name, _)| name == UNLISTED)
    }

    /// The extents that are freed when this record is replaced.
    pub fn owned_extents(&self) -> &[crate::Extent] {
        match &self.layout {
            Layout::Extents(extents) if Pending::of(&self.listing) != Some(Pending::Add) => extents,
            _ => &[],
        }
    }
}

impl Version {
    /// Whether a full device stores it in its reserve, because deletes depend on it.
    pub fn may_use_reserve(&self) -> bool {
        self.live().is_none_or(|record| {
            matches!(record.layout, Layout::Version(_))
                || record.listing.iter().any(|(name, _)| name == ObjectRecord::RESERVED)
                || Pending::of(&record.listing) == Some(Pending::Delete)
        })
    }
}
