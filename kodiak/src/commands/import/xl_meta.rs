//! Reads the list of versions from MinIO's `xl.meta`. MinIO converts an older file only when its key changes.
//!
//! | Format | The MessagePack after the magic bytes and the format |
//! | --- | --- |
//! | 1.0 | A map whose `Versions` has a map for each version |
//! | 1.1, 1.2 | The same, in a byte string |
//! | 1.3 | A byte string with two format numbers, the number of versions, and a header and a body for each |

use anyhow::{Result, bail};
use serde::Serialize;

use super::message_pack::Reader;

const MAGIC: &[u8] = b"XL2 ";
const DELETE_MARKER: u64 = 2;
/// The type of a version that was converted from `xl.json`.
const LEGACY: u64 = 3;
/// The flag of a deleted version whose data is still in a remote tier.
const FREE_VERSION: u64 = 1;

/// Sorts from the oldest to the newest.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Version {
    /// Microseconds since 1970.
    modified: u64,
    id: String,
    is_marker: bool,
}

impl Version {
    /// The only version of a key that still has an `xl.json`. Its time comes from the source.
    pub(super) fn unversioned() -> Version {
        Version { modified: 0, id: "null".into(), is_marker: false }
    }
}

/// `None` if the file is damaged.
pub(super) fn versions(file: &[u8]) -> Result<Option<Vec<Version>>> {
    let Some((format, rest)) = file.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk::<4>()) else {
        return Ok(None);
    };
    let mut reader = Reader { rest };
    Ok(match *format {
        [b'1', b' ', b' ', b' '] | [1, 0, 0, 0] => from_maps(reader),
        [1, 0, 1 | 2, 0] => reader.bytes().and_then(from_maps),
        [1, 0, 3, 0] => reader.bytes().and_then(from_headers),
        [major, _, minor, _] => bail!("the format {major}.{minor} is unknown"),
    })
}

/// A header is an array that begins with the id, time, signature, type and flags.
fn from_headers(mut index: Reader<'_>) -> Option<Vec<Version>> {
    let _header_format = index.integer()?;
    let _body_format = index.integer()?;

    let mut versions = Vec::new();
    for _ in 0..index.integer()? {
        let mut header = index.bytes()?;
        let _body = index.bytes()?;

        header.enter()?;
        let id = version_id(&mut header)?;
        let nanoseconds = header.integer()?;
        let _signature = header.bytes()?;
        let is_marker = header.integer()? == DELETE_MARKER;
        if header.integer()? & FREE_VERSION == 0 {
            versions.push(Version { id, modified: nanoseconds / 1000, is_marker });
        }
    }
    index.rest.is_empty().then_some(versions)
}

fn from_maps(file: Reader<'_>) -> Option<Vec<Version>> {
    let mut list = file.field("Versions")?;
    let mut versions = Vec::new();
    for _ in 0..list.enter()? {
        let kind = list.field("Type")?.integer()?;
        if kind == LEGACY {
            // The seconds follow the extension's tag, length and type.
            let seconds = list.field("V1Obj")?.field("Stat")?.field("ModTime")?.rest.get(3..11)?;
            let modified = u64::from_be_bytes(seconds.try_into().ok()?).checked_mul(1_000_000)?;
            versions.push(Version { modified, ..Version::unversioned() });
        } else {
            let is_marker = kind == DELETE_MARKER;
            let body = list.field(if is_marker { "DelObj" } else { "V2Obj" })?;
            let id = version_id(&mut body.field("ID")?)?;
            versions.push(Version { id, modified: body.field("MTime")?.integer()? / 1000, is_marker });
        }
        list.skip()?;
    }
    Some(versions)
}

fn version_id(reader: &mut Reader<'_>) -> Option<String> {
    let uuid = u128::from_be_bytes(reader.bytes()?.rest.try_into().ok()?);
    if uuid == 0 {
        return Some("null".to_owned());
    }
    let hex = format!("{uuid:032x}");
    Some([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}
