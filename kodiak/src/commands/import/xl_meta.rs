//! Reads the list of versions from MinIO's `xl.meta`, format 1.3.
//!
//! After the magic bytes, one MessagePack byte string holds two format numbers, the number of versions, and two byte
//! strings for each version. The first is an array that begins with its id, time, signature, type and flags.

use serde::Serialize;

const MAGIC: &[u8] = b"XL2 \x01\x00\x03\x00";
const DELETE_MARKER: u64 = 2;
/// The flag of a deleted version whose data is still in a remote tier.
const FREE_VERSION: u64 = 1;

#[derive(Serialize)]
pub(super) struct Version {
    id: String,
    /// Microseconds since 1970.
    modified: u64,
    is_marker: bool,
}

/// Newest first. `None` if the file is damaged or has another format.
pub(super) fn versions(file: &[u8]) -> Option<Vec<Version>> {
    let mut index = Reader { rest: file.strip_prefix(MAGIC)? }.bytes()?;
    let _header_format = index.integer().filter(|format| matches!(format, 2 | 3))?;
    let _metadata_format = index.integer()?;

    let mut versions = Vec::new();
    for _ in 0..index.integer()? {
        let mut header = index.bytes()?;
        let _metadata = index.bytes()?;

        let _array_length = header.take(1)?;
        let id = u128::from_be_bytes(header.bytes()?.rest.try_into().ok()?);
        let nanoseconds = header.integer()?;
        let _signature = header.bytes()?;
        let is_marker = header.integer()? == DELETE_MARKER;
        if header.integer()? & FREE_VERSION == 0 {
            versions.push(Version { id: version_id(id), modified: nanoseconds / 1000, is_marker });
        }
    }
    Some(versions)
}

fn version_id(uuid: u128) -> String {
    if uuid == 0 {
        return "null".to_owned();
    }
    let hex = format!("{uuid:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// The two MessagePack types that the list needs.
struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }

    fn big_endian(&mut self, length: usize) -> Option<u64> {
        Some(self.take(length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// No number in the list is negative, although some have signed types.
    fn integer(&mut self) -> Option<u64> {
        match self.big_endian(1)? {
            small @ 0..=0x7f => Some(small),
            unsigned @ 0xcc..=0xcf => self.big_endian(1 << (unsigned - 0xcc)),
            signed @ 0xd0..=0xd3 => self.big_endian(1 << (signed - 0xd0)),
            _ => None,
        }
    }

    fn bytes(&mut self) -> Option<Reader<'a>> {
        let tag = self.big_endian(1).filter(|tag| (0xc4..=0xc6).contains(tag))?;
        let length = self.big_endian(1 << (tag - 0xc4))?;
        Some(Reader { rest: self.take(length.try_into().ok()?)? })
    }
}
