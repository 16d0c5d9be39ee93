//! Reading needles: at once if index and page cache have them, else on a blocking thread.

use std::ops::Range;
use std::sync::Arc;

use kodiak_storage_api::pool::POOL;
use kodiak_storage_api::{CHECKSUM_CHUNK, ItemKey, NodeError, ObjectKey, StoredVersion, Tree};

use crate::engine::apply::damaged;
use crate::engine::deadline::Purpose;
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::index::{Family, ObjectEntry, object_key};
use crate::engine::needle::{self, Kind, ObjectMeta};
use crate::engine::volume::Volume;

/// The range that covers any inline data.
pub const ALL: Range<u32> = 0..u32::MAX;

/// A step that may not wait for a device: `None` if it would have to.
pub(super) type Attempt<T> = Result<Option<T>, NodeError>;

/// How a needle is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    /// Only from memory.
    Cached,
    /// From the device if need be.
    Blocking,
}

pub(super) fn read(volume: &Volume, buffer: &mut [u8], offset: u64, patience: Patience) -> Attempt<()> {
    let read = match patience {
        Patience::Cached => volume.file.try_read_at(buffer, offset),
        Patience::Blocking => volume.file.read_at(buffer, offset).map(|()| true),
    };
    Ok(read.map_err(|error| fault::response(&error))?.then_some(()))
}

/// The newest version on a device.
pub async fn object(
    device: &Arc<Device>,
    key: ObjectKey,
    data: bool,
) -> Result<Option<StoredVersion>, NodeError> {
    object_range(device, key, data.then_some(ALL)).await
}

/// The same with a range of its inline data, or with none. Reads only the checksum chunks that hold the range.
pub async fn object_range(
    device: &Arc<Device>,
    key: ObjectKey,
    data: Option<Range<u32>>,
) -> Result<Option<StoredVersion>, NodeError> {
    if let Some(found) = object_attempt(device, &key, data.as_ref(), Patience::Cached)? {
        return Ok(found);
    }
    let attempt = move |device: &Device| object_attempt(device, &key, data.as_ref(), Patience::Blocking);
    blocking(device, Purpose::Record, attempt).await
}

/// Runs a step that may wait on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    device: &Arc<Device>,
    purpose: Purpose,
    step: impl FnOnce(&Device) -> Attempt<T> + Send + 'static,
) -> Result<T, NodeError> {
    let found = device.blocking_for(purpose, step).await?;
    found.ok_or_else(|| NodeError::Unavailable("a blocking read returned no result".into()))
}

fn object_attempt(
    device: &Device,
    key: &ObjectKey,
    data: Option<&Range<u32>>,
    patience: Patience,
) -> Attempt<Option<StoredVersion>> {
    // Compaction may take the needle elsewhere between the two look-ups; the second finds it there.
    for last in [false, true] {
        let Some(entry) = entry(device, key, patience)? else { return Ok(None) };
        let Some(entry) = entry else { return Ok(Some(None)) };
        match stored(device, key, &entry, data, patience) {
            Err(NodeError::Corrupt(_)) if !last => {}
            Ok(found) => return Ok(found.map(Some)),
            Err(error) => {
                if !entry.quarantined {
                    device.shared.health.suspects.failed.add(ItemKey::Object(*key));
                }
                return Err(error);
            }
        }
    }
    Ok(None)
}

fn entry(device: &Device, key: &ObjectKey, patience: Patience) -> Attempt<Option<ObjectEntry>> {
    let index = &device.shared.applier.index;
    let key = object_key(key);
    let value = match patience {
        Patience::Cached => index.get_cached(Family::Objects, &key)?,
        Patience::Blocking => Some(index.get(Family::Objects, &key)?),
    };
    let Some(value) = value else { return Ok(None) };
    Ok(Some(value.map(|bytes| ObjectEntry::from_bytes(&bytes)).transpose()?))
}

fn stored(
    device: &Device,
    key: &ObjectKey,
    entry: &ObjectEntry,
    data: Option<&Range<u32>>,
    patience: Patience,
) -> Attempt<StoredVersion> {
    // The metadata has its own checksum. A delete needs it, and an only replica is never repaired.
    if entry.quarantined && (data.is_some() || !device.held.is_only_replica(Tree::Objects(key.policy))) {
        return Err(device.shared.health.suspects.refuse(ItemKey::Object(*key)));
    }
    let location = &entry.location;
    let volume = device.shared.applier.volumes.of(location)?;
    let end = data.map_or(0, |range| range.end.min(location.data_len) as usize);
    let start = data.map_or(0, |range| end.min(range.start as usize));
    let first = start / CHECKSUM_CHUNK;
    let skipped = first * CHECKSUM_CHUNK;
    let len = end.next_multiple_of(CHECKSUM_CHUNK).min(location.data_len as usize) - skipped;

    let mut bytes = POOL.take(location.head_len() + len);
    // The chunks are read with the head if they follow it.
    let (head, chunks) = bytes.split_at_mut(location.head_len() + if first == 0 { len } else { 0 });
    let chunks_at = location.data_offset() + skipped as u64;
    if read(&volume, head, location.offset, patience)?.is_none()
        || !chunks.is_empty() && read(&volume, chunks, chunks_at, patience)?.is_none()
    {
        return Ok(None);
    }
    let bytes = bytes.freeze();
    let head =
        needle::decode_head(&bytes, (location.volume, location.offset), volume.salt).map_err(damaged)?;
    let meta: ObjectMeta = head.decode().map_err(damaged)?;
    if head.header.kind != Kind::Object || meta.key != *key {
        return Err(NodeError::Corrupt("the index points to the wrong log record".into()));
    }
    head.verify(first, &bytes[location.head_len()..]).map_err(damaged)?;
    let begin = location.head_len() + start - skipped;
    let inline = data.map(|_| bytes.slice(begin..begin + end - start));
    Ok(Some(StoredVersion { version: meta.version, stamp: meta.stamp, inline }))
}
