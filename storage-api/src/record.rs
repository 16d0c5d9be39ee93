//! What is stored of an object.

use serde::{Deserialize, Serialize};

use crate::{BLOCK_SIZE, DataId, ObjectPath, PolicyIndex, Row, Timestamp, VersionId};

/// The newest write of an object's name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Version {
    /// The object as it is.
    Live(ObjectRecord),
    /// A tombstone: deleted at this time.
    Deleted(Timestamp),
    /// A tombstone of a name whose extents another record has taken over, so that they stay.
    Moved(Timestamp),
}

/// An object's metadata and where its bytes are.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectRecord {
    /// When it was written (data or metadata): `Last-Modified`. Versions are ordered by [`crate::Stamp`].
    pub timestamp: Timestamp,
    /// Bytes of the object.
    pub size: u64,
    /// As answered, without quotes: MD5 in hex, or S3's `md5-of-md5s-N`.
    pub etag: String,
    /// `Content-Type`.
    pub content_type: String,
    /// Every other stored header, names in lower case. Swift's names are used: user metadata is
    /// `x-object-meta-*`; `x-object-sysmeta-*` is never shown to clients.
    pub headers: Vec<(String, String)>,
    /// Extra fields of its listing row (see [`Row::extra`]).
    pub listing: Vec<(String, String)>,
    /// Seconds since 1970 at which the object ends, if it does.
    pub expires_at: Option<u64>,
    /// Where the bytes are.
    pub layout: Layout,
}

/// Where an object's bytes are.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Layout {
    /// In the record's own needle.
    Inline,
    /// In blocks: the concatenation of these extents.
    Extents(Vec<Extent>),
    /// In a record of its own, a version of the same object: this record says which one is the current.
    /// Its other fields are the version's, so that a listing shows it, but for the headers, which are
    /// the version's alone.
    Version(VersionId),
}

/// The bytes of one upload (an object, or one part of a multipart upload): blocks 0, 1, … of
/// [`BLOCK_SIZE`] bytes, the last one shorter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Extent {
    /// The upload.
    pub data: DataId,
    /// Bytes in all.
    pub len: u64,
}

impl Extent {
    /// How many blocks it has.
    pub fn blocks(&self) -> u32 {
        self.len.div_ceil(BLOCK_SIZE as u64) as u32
    }

    /// Bytes of block `index`.
    pub fn block_len(&self, index: u32) -> usize {
        let start = u64::from(index) * BLOCK_SIZE as u64;
        (self.len - start).min(BLOCK_SIZE as u64) as usize
    }
}

/// A write gets its ballot within this many seconds of its time.
const WRITE_SECONDS: u64 = 2;

impl ObjectRecord {
    /// The listing field with the time to show, in hex, where that is not the time of the listing entry.
    pub const LISTED_AT: &str = "-listed-at";

    /// A listing entry's time is its ballot, which a failed write or move of the same name can raise long afterwards.
    /// Returns the field that keeps the object from looking new then, unless the record states its own time.
    fn earlier_time(&self, ballot: Timestamp) -> Option<(String, String)> {
        let states_time =
            |(name, _): &(String, String)| name == ObjectRecord::LISTED_AT || name == "-modified";
        if ballot.seconds() <= self.timestamp.seconds() + WRITE_SECONDS
            || self.listing.iter().any(states_time)
        {
            return None;
        }
        let hex = self.timestamp.to_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        Some((ObjectRecord::LISTED_AT.into(), hex))
    }

    /// The value of a stored header (lower-case name).
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// Whether the object has ended at `now` (seconds since 1970).
    pub fn expired(&self, now: u64) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

impl Version {
    /// When it was written.
    pub fn timestamp(&self) -> Timestamp {
        match self {
            Version::Live(record) => record.timestamp,
            Version::Deleted(at) | Version::Moved(at) => *at,
        }
    }

    /// The record, unless deleted.
    pub fn live(&self) -> Option<&ObjectRecord> {
        match self {
            Version::Live(record) => Some(record),
            Version::Deleted(_) | Version::Moved(_) => None,
        }
    }

    /// Whether its bytes lie in its record.
    pub fn is_inline(&self) -> bool {
        self.live().is_some_and(|record| matches!(record.layout, Layout::Inline))
    }

    /// Extents of the version that this one replaces that nobody needs any more. If that version names the policy of
    /// its blocks, the list ends with it: see [`Extent::take_policy`].
    pub fn leaves(&self, old: &Version) -> Vec<Extent> {
        let extents = old.live().map_or(&[][..], ObjectRecord::owned_extents);
        let kept = match (self, self.live().map(|record| &record.layout)) {
            (Version::Moved(_), _) => extents,
            (_, Some(Layout::Extents(kept))) => kept.as_slice(),
            _ => &[],
        };
        let mut left: Vec<Extent> = extents.iter().filter(|extent| !kept.contains(extent)).copied().collect();
        if !left.is_empty() {
            left.extend(old.live().and_then(ObjectRecord::block_policy).map(Extent::policy_mark));
        }
        left
    }

    /// The listing row that shows this version of an object in a policy; rows are ordered by their versions' ballots.
    pub fn row(&self, path: &ObjectPath, policy: PolicyIndex, ballot: Timestamp) -> Row {
        let name = path.object().to_owned();
        let mut row = match self {
            Version::Live(record) if record.is_unlisted() => Row::tombstone(name, ballot),
            Version::Live(record) => {
                let mut row = Row {
                    name,
                    timestamp: ballot,
                    deleted: false,
                    objects: 1,
                    bytes: record.size,
                    etag: record.etag.clone(),
                    content_type: record.content_type.clone(),
                    extra: record.listing.clone(),
                };
                if let Layout::Version(id) = record.layout {
                    row.link(id);
                }
                row.extra.extend(record.earlier_time(ballot));
                row
            }
            Version::Deleted(_) | Version::Moved(_) => Row::tombstone(name, ballot),
        };
        // What is Kodiak's own lies where the objects do that it belongs to, whatever its container says.
        let own = |name: &str| name.starts_with('\0');
        if !own(path.account()) && !path.container_path().contains("/\0") {
            row.lies_in(policy);
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_entry_keeps_the_time_of_a_write_whose_ballot_was_raised() {
        let second = |second: u64| Timestamp::from_micros(second * 1_000_000, 0);
        let version = Version::Live(ObjectRecord {
            timestamp: second(100),
            size: 0,
            etag: String::new(),
            content_type: String::new(),
            headers: Vec::new(),
            listing: Vec::new(),
            expires_at: None,
            layout: Layout::Inline,
        });
        let row = |ballot| version.row(&ObjectPath::new("a", "c", "o"), PolicyIndex(0), second(ballot));

        assert_eq!(row(101).extra(ObjectRecord::LISTED_AT), None);
        assert_eq!(row(200).extra(ObjectRecord::LISTED_AT), Some("0000005f5e10000000000000"));
        assert_eq!(row(200).timestamp, second(200));
    }
}
