//! The encoding of the index values of objects and blocks.

use kodiak_storage_api::{NodeError, Stamp, Timestamp};

use crate::engine::needle::Location;

/// What the index knows of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObjectEntry {
    /// Its needle.
    pub location: Location,
    /// Which write it is, and its place in the order.
    pub stamp: Stamp,
    /// It is a tombstone.
    pub deleted: bool,
    /// It owns extents.
    pub extents: bool,
    /// It ends at some time.
    pub expires: bool,
    /// It is damaged: not answered, and counted in no digest, until it is written again.
    pub quarantined: bool,
    /// A majority is known to have accepted this write. The log does not record this, so a replay clears it.
    pub chosen: bool,
}

const LOCATION_LEN: usize = 20;
const STAMP_LEN: usize = 2 * Timestamp::ENCODED_LEN;
const ENTRY_LEN: usize = LOCATION_LEN + STAMP_LEN + 1;

impl ObjectEntry {
    /// The value's bytes.
    pub fn to_bytes(self) -> [u8; ENTRY_LEN] {
        let mut out = [0; ENTRY_LEN];
        out[..LOCATION_LEN].copy_from_slice(&location_bytes(&self.location));
        let (ballot, origin) = out[LOCATION_LEN..ENTRY_LEN - 1].split_at_mut(Timestamp::ENCODED_LEN);
        ballot.copy_from_slice(&self.stamp.ballot.to_bytes());
        origin.copy_from_slice(&self.stamp.origin.to_bytes());
        out[ENTRY_LEN - 1] = u8::from(self.deleted)
            | u8::from(self.extents) << 1
            | u8::from(self.expires) << 2
            | u8::from(self.quarantined) << 3
            | u8::from(self.chosen) << 4;
        out
    }

    /// The inverse of [`ObjectEntry::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<ObjectEntry, NodeError> {
        let bad = || NodeError::Corrupt("index: invalid object entry".into());
        let bytes: &[u8; ENTRY_LEN] = bytes.try_into().map_err(|_| bad())?;
        let (ballot, origin) = bytes[LOCATION_LEN..ENTRY_LEN - 1].split_at(Timestamp::ENCODED_LEN);
        let timestamp = |bytes: &[u8]| bytes.try_into().map(Timestamp::from_bytes).map_err(|_| bad());
        let flags = bytes[ENTRY_LEN - 1];
        Ok(ObjectEntry {
            location: parse_location(bytes)?,
            stamp: Stamp { ballot: timestamp(ballot)?, origin: timestamp(origin)? },
            deleted: flags & 1 != 0,
            extents: flags & 2 != 0,
            expires: flags & 4 != 0,
            quarantined: flags & 8 != 0,
            chosen: flags & 16 != 0,
        })
    }
}

/// Bytes of a location.
pub fn location_bytes(location: &Location) -> [u8; LOCATION_LEN] {
    let mut out = [0; LOCATION_LEN];
    out[..4].copy_from_slice(&location.volume.to_be_bytes());
    out[4..12].copy_from_slice(&location.offset.to_be_bytes());
    out[12..16].copy_from_slice(&location.meta_len.to_be_bytes());
    out[16..].copy_from_slice(&location.data_len.to_be_bytes());
    out
}

/// What the index knows of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockEntry {
    /// Its needle.
    pub location: Location,
    /// It is damaged: not answered, and counted in no digest, until it is written again.
    pub quarantined: bool,
}

impl BlockEntry {
    /// From the value's bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<BlockEntry, NodeError> {
        Ok(BlockEntry { location: parse_location(bytes)?, quarantined: is_quarantined(bytes) })
    }
}

/// A block's value once damage was found in it: not answered, and counted in no digest.
pub fn quarantined_bytes(location: &Location) -> [u8; LOCATION_LEN + 1] {
    let mut out = [1; LOCATION_LEN + 1];
    out[..LOCATION_LEN].copy_from_slice(&location_bytes(location));
    out
}

/// Whether a block's value says that it is damaged.
pub fn is_quarantined(value: &[u8]) -> bool {
    value.len() > LOCATION_LEN
}

/// The inverse of [`location_bytes`], of the first bytes of `bytes`.
pub fn parse_location(bytes: &[u8]) -> Result<Location, NodeError> {
    let bad = || NodeError::Corrupt("index: invalid location".into());
    let bytes: &[u8; LOCATION_LEN] =
        bytes.get(..LOCATION_LEN).and_then(|b| b.try_into().ok()).ok_or_else(bad)?;
    let number =
        |range: std::ops::Range<usize>| bytes[range].iter().fold(0u64, |n, b| n << 8 | u64::from(*b));
    Ok(Location {
        volume: number(0..4) as u32,
        offset: number(4..12),
        meta_len: number(12..16) as u32,
        data_len: number(16..20) as u32,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_read_as_it_was_written() {
        let location = Location { volume: 7, offset: 1 << 40, meta_len: 300, data_len: 4096 };
        let stamp = Stamp::first(Timestamp::from_micros(123_456_789, 5));
        let stamp = stamp.again(Timestamp::from_micros(123_456_790, 6));
        let entry = ObjectEntry {
            location,
            stamp,
            deleted: true,
            extents: false,
            expires: true,
            quarantined: true,
            chosen: true,
        };
        assert_eq!(ObjectEntry::from_bytes(&entry.to_bytes()), Ok(entry));
        assert!(ObjectEntry::from_bytes(&[0; 5]).is_err());
    }
}
