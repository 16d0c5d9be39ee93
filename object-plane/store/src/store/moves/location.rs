//! The listing fields that say where a record's blocks are, and the bucket header that says where new ones go.
//!
//! The fields belong to the record's layout. Whatever keeps the layout must keep them, and nothing else may copy them.

use kodiak_storage_api::{DataId, Directory, Extent, ObjectRecord, PolicyIndex, Row, Timestamp};

use crate::store::Store;
use crate::store::transfer::field;

/// The index of the policy for a bucket's new blocks, once it has been moved.
pub(super) const DATA_POLICY: &str = "x-container-sysmeta-data-policy";

const POLICY: &str = ObjectRecord::BLOCK_POLICY;
const CLASS: &str = "-class";
const MASK: &str = "-id-mask";
/// The time that the listing showed before a move. A listing entry's own time is that of the last write of its record.
const LISTED_AT: &str = ObjectRecord::LISTED_AT;

type Fields = Vec<(String, String)>;

/// The policy of a bucket as its users see it: the one that gets the blocks of objects without a class of their own.
pub fn data_policy(bucket: &Directory) -> PolicyIndex {
    bucket.header(DATA_POLICY).and_then(policy_index).unwrap_or(bucket.policy)
}

fn policy_index(text: &str) -> Option<PolicyIndex> {
    text.parse().ok().map(PolicyIndex)
}

fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok().map(|()| bytes)
}

/// Turns the IDs of an object's extents into those of a copy, and back.
///
/// Encryption keys and the layout's MAC depend on the IDs of the upload. One mask recovers them for any number of parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct IdMask(pub(super) [u8; 16]);

impl IdMask {
    pub(in crate::store) fn id(self, id: DataId) -> DataId {
        DataId(std::array::from_fn(|index| id.0[index] ^ self.0[index]))
    }

    pub(in crate::store) fn extents(self, extents: &[Extent]) -> Vec<Extent> {
        extents.iter().map(|extent| Extent { data: self.id(extent.data), ..*extent }).collect()
    }

    pub(super) fn then(self, next: IdMask) -> IdMask {
        IdMask(next.id(DataId(self.0)).0)
    }
}

/// Where an object's blocks are. The default is the record's own policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DataLocation {
    pub policy: Option<PolicyIndex>,
    /// The storage class that a client or a lifecycle rule has chosen. Without one, the object follows its bucket.
    pub(super) class: Option<PolicyIndex>,
    /// Set for an encrypted object that has moved.
    pub(in crate::store) mask: IdMask,
}

impl DataLocation {
    pub fn of(fields: &Fields) -> DataLocation {
        DataLocation {
            policy: field(fields, POLICY).and_then(policy_index),
            class: field(fields, CLASS).and_then(policy_index),
            mask: field(fields, MASK).and_then(from_hex).map(IdMask).unwrap_or_default(),
        }
    }

    /// For an object that is written now.
    pub fn for_write(bucket: &Directory, class: Option<PolicyIndex>) -> DataLocation {
        let policy = class.unwrap_or_else(|| data_policy(bucket));
        DataLocation { policy: (policy != bucket.policy).then_some(policy), class, mask: IdMask::default() }
    }

    /// The policy of the blocks of a record in the policy `own`.
    pub fn blocks(self, own: PolicyIndex) -> PolicyIndex {
        self.policy.unwrap_or(own)
    }

    /// The policy that the record names for the object, if any.
    pub fn named(self) -> Option<PolicyIndex> {
        self.class.or(self.policy)
    }

    /// For an object that turned out to need no blocks.
    pub(in crate::store) fn without_blocks(self) -> DataLocation {
        DataLocation { policy: None, ..self }
    }

    /// Replaces the location in a record's listing fields.
    pub fn write(self, fields: &mut Fields) {
        fields.retain(|(name, _)| ![POLICY, CLASS, MASK, LISTED_AT].contains(&name.as_str()));
        fields.extend(self.policy.map(|policy| (POLICY.into(), policy.0.to_string())));
        fields.extend(self.class.map(|class| (CLASS.into(), class.0.to_string())));
        if self.mask != IdMask::default() {
            fields.push((MASK.into(), hex::encode(self.mask.0)));
        }
    }

    /// [`DataLocation::write`] for a move, which must not change the time in listings.
    pub(super) fn write_moved(self, fields: &mut Fields, listed: Timestamp) {
        self.write(fields);
        fields.push((LISTED_AT.into(), hex::encode(listed.to_bytes())));
    }
}

/// Gives the listing entry of a moved object the time that it had before.
pub(in crate::store) fn restore_listed_time(row: &mut Row) {
    let Some(index) = row.extra.iter().position(|(name, _)| name == LISTED_AT) else { return };
    if let Some(bytes) = from_hex(&row.extra.remove(index).1) {
        row.timestamp = Timestamp::from_bytes(bytes);
    }
}

/// What a record and its listing entry both say about an object's data.
#[derive(Clone, Copy)]
pub struct Stored {
    pub(super) location: DataLocation,
    pub size: u64,
    /// Parts are stored as blocks, however small they are.
    is_multipart: bool,
}

impl Stored {
    pub fn of_record(record: &ObjectRecord) -> Stored {
        let location = DataLocation::of(&record.listing);
        Stored { location, size: record.size, is_multipart: record.etag.contains('-') }
    }

    pub fn of_row(row: &Row) -> Stored {
        Stored {
            location: DataLocation::of(&row.extra),
            size: row.size(),
            is_multipart: row.etag.contains('-'),
        }
    }
}

impl Store {
    /// The policy that an object is reported to be in. One without blocks and without a class has its bucket's.
    #[doc(hidden)]
    pub fn object_policy(&self, bucket: &Directory, object: Stored) -> PolicyIndex {
        if let Some(named) = object.location.named() {
            return named;
        }
        match data_policy(bucket) {
            current if current == bucket.policy => current,
            _ if self.has_blocks(bucket, object) => bucket.policy,
            current => current,
        }
    }

    /// For an object whose record names no policy. It errs only for some that a release before 0.3.0 has stored inline.
    pub(super) fn has_blocks(&self, bucket: &Directory, object: Stored) -> bool {
        object.is_multipart || object.size > self.inline_max(bucket.policy) as u64
    }
}
