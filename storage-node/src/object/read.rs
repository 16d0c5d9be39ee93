//! Reading needles: at once if index and page cache have them, else on a blocking thread.

use std::sync::Arc;

use kodiak_storage_api::pool::POOL;
use kodiak_storage_api::{ItemKey, NodeError, ObjectKey, StoredVersion, Tree};

use crate::engine::apply::damaged;
use crate::engine::deadline::Purpose;
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::index::{Family, ObjectEntry, object_key};
use crate::engine::needle::{self, Kind, ObjectMeta};
use crate::engine::volume::Volume;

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
    if let Some(found) = object_attempt(device, &key, data, Patience::Cached)? {
        return Ok(found);
    }
    blocking(device, Purpose::Record, move |device| object_attempt(device, &key, data, Patience::Blocking))
        .await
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
    data: bool,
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
    data: bool,
    patience: Patience,
) -> Attempt<StoredVersion> {
    // The metadata has its own checksum. A delete needs it, and an only replica is never repaired.
    if entry.quarantined && (data || !device.held.is_only_replica(Tree::Objects(key.policy))) {
        return Err(device.shared.health.suspects.refuse(ItemKey::Object(*key)));
    }
    let location = &entry.location;
    let volume = device.shared.applier.volumes.of(location)?;
    let len = if data { location.content_len() } else { location.head_len() };
    let mut bytes = POOL.take(len);
    if read(&volume, &mut bytes, location.offset, patience)?.is_none() {
        return Ok(None);
    }
    let bytes = bytes.freeze();
    let head =
        needle::decode_head(&bytes, (location.volume, location.offset), volume.salt).map_err(damaged)?;
    let meta: ObjectMeta = head.decode().map_err(damaged)?;
    if head.header.kind != Kind::Object || meta.key != *key {
        return Err(NodeError::Corrupt("the index points to the wrong log record".into()));
    }
    let inline = if data {
        let inline = bytes.slice(location.head_len()..);
        head.verify(0, &inline).map_err(damaged)?;
        Some(inline)
    } else {
        None
    };
    Ok(Some(StoredVersion { version: meta.version, stamp: meta.stamp, inline }))
}
