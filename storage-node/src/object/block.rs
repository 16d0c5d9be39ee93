//! Reads verified ranges of blocks.
//!
//! If a block was written with direct I/O, its first read finds nothing in the page cache. Filling the cache costs more
//! CPU time than the rest of the request, and most large objects are read once. A large range is therefore read with
//! direct I/O the first time, and through the cache from the second time on. The cache itself remembers the first
//! read: one marker page of the range is loaded into it.

use std::ops::Range;
use std::sync::Arc;

use kodiak_storage_api::pool::POOL;
use kodiak_storage_api::{BlockKey, CHECKSUM_CHUNK, FragmentRead, ItemKey, NodeError, StoredFragment};

use crate::engine::apply::damaged;
use crate::engine::deadline::Purpose;
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::index::{BlockEntry, Family, block_key};
use crate::engine::needle::{self, BlockMeta, Head, Kind, Location, NeedleError, PAGE};
use crate::engine::volume::Volume;
use crate::object::read::{Attempt, Patience, blocking, read};
use crate::replica::quarantine::{self, Quarantined};

/// Smaller ranges always use the page cache.
const MIN_DIRECT: usize = 256 << 10;
/// The marker page's distance from the start of a range. Kernel read-ahead from the record's header stops short of it.
const MARKER: u64 = 192 << 10;

/// One read of a block, which may be attempted several times.
struct BlockRead {
    key: BlockKey,
    range: Range<u32>,
    /// Whether to use direct I/O. Decided once, because the test can load the marker page.
    direct: Option<bool>,
}

/// Returns verified bytes of a block. Uses a blocking thread unless the index and the data are cached.
pub async fn block(
    device: &Arc<Device>,
    key: BlockKey,
    range: Range<u32>,
) -> Result<FragmentRead, NodeError> {
    let mut request = BlockRead { key, range, direct: None };
    if let Some(bytes) = request.attempt(device, Patience::Cached)? {
        return Ok(bytes);
    }
    let is_small = request.range.len() <= CHECKSUM_CHUNK;
    let purpose = if is_small { Purpose::SmallRange(key.data) } else { Purpose::LargeRange(key.data) };
    blocking(device, purpose, move |device| request.attempt(device, Patience::Blocking)).await
}

impl BlockRead {
    fn attempt(&mut self, device: &Device, patience: Patience) -> Attempt<FragmentRead> {
        // Compaction may move the record after the index lookup. The second lookup finds its new location.
        for last in [false, true] {
            let Some(location) = self.location(device, patience)? else { return Ok(None) };
            match self.bytes(device, &location, patience) {
                Err(NodeError::Corrupt(_)) if !last => {}
                Err(error) => {
                    device.shared.health.suspects.failed.add(ItemKey::Block(self.key));
                    return Err(error);
                }
                found => return found,
            }
        }
        Ok(None)
    }

    fn location(&self, device: &Device, patience: Patience) -> Attempt<Location> {
        let index = &device.shared.applier.index;
        let key = block_key(&self.key);
        let value = match patience {
            Patience::Cached => index.get_cached(Family::Blocks, &key)?,
            Patience::Blocking => Some(index.get(Family::Blocks, &key)?),
        };
        let Some(value) = value else { return Ok(None) };
        match BlockEntry::from_bytes(&value.ok_or(NodeError::NoBlock)?)? {
            BlockEntry { quarantined: true, .. } if patience == Patience::Cached => Ok(None),
            BlockEntry { quarantined: true, location } => self.in_quarantine(device, location).map(Some),
            entry => Ok(Some(entry.location)),
        }
    }

    /// Lets a read try a part of a quarantined block: its chunks have their own checksums, and may exist nowhere else.
    fn in_quarantine(&self, device: &Device, location: Location) -> Result<Location, NodeError> {
        let refusal = device.shared.health.suspects.refuse(ItemKey::Block(self.key));
        // The search for lost objects asks for the first byte, to tell a quarantined block from an absent one.
        if self.range == (0..1) || self.range == (0..location.data_len) {
            return Err(refusal);
        }

        let index = &device.shared.applier.index;
        match index.get_decoded::<Quarantined>(Family::Quarantine, &quarantine::block(&self.key))? {
            Some(found) if found.reason == quarantine::MISMATCH => Err(refusal),
            _ => Ok(location),
        }
    }

    /// Reads the record's header, and then the checksum chunks that hold the range.
    fn bytes(&mut self, device: &Device, location: &Location, patience: Patience) -> Attempt<FragmentRead> {
        let (start, end) = (self.range.start as usize, self.range.end as usize);
        if start > end || end > location.data_len as usize {
            return Err(NodeError::Corrupt(format!(
                "range {start}..{end} is outside a block of {} bytes",
                location.data_len
            )));
        }
        let volume = device.shared.applier.volumes.of(location)?;
        let first = start / CHECKSUM_CHUNK;
        let skipped = first * CHECKSUM_CHUNK;
        let len = end.next_multiple_of(CHECKSUM_CHUNK).min(location.data_len as usize) - skipped;
        let offset = location.data_offset() + skipped as u64;
        // Data that is not aligned was written through the page cache, and may still be there.
        let direct = len >= MIN_DIRECT
            && offset.is_multiple_of(PAGE as u64)
            && *self.direct.get_or_insert_with(|| volume.file.is_uncached(offset + MARKER));
        if direct && patience == Patience::Cached {
            return Ok(None);
        }

        let mut head = vec![0; location.head_len()];
        if read(&volume, &mut head, location.offset, patience)?.is_none() {
            return Ok(None);
        }
        let head =
            needle::decode_head(&head, (location.volume, location.offset), volume.salt).map_err(damaged)?;
        if head.header.kind != Kind::Block {
            return Err(damaged(NeedleError::Metadata));
        }
        // A segment of another disk can have an intact block at the same offset.
        let meta: BlockMeta = head.decode().map_err(damaged)?;
        if meta.key != self.key {
            return Err(NodeError::Corrupt("the index points to another block".into()));
        }
        let stored = self.key.fragment().map(|_| self.stored_fragment(&head)).transpose()?;
        let mut data = POOL.take(len);
        if direct {
            read_direct(&volume, &mut data, offset).map_err(|error| fault::response(&error))?;
        } else if read(&volume, &mut data, offset, patience)?.is_none() {
            return Ok(None);
        }
        head.verify(first, &data).map_err(damaged)?;
        device.shared.applier.volumes.record_read(location, len);
        Ok(Some(FragmentRead::new(data.freeze().slice(start - skipped..end - skipped), stored)))
    }

    fn stored_fragment(&self, head: &Head<'_>) -> Result<StoredFragment, NodeError> {
        let (meta, checksums) = head.decode_fragment().map_err(damaged)?;
        Ok(StoredFragment::new(head.header.location.data_len, meta.digest, checksums))
    }
}

/// A partial last page goes through the page cache, as it did when it was written.
fn read_direct(volume: &Volume, data: &mut [u8], offset: u64) -> std::io::Result<()> {
    let whole = data.len() / PAGE * PAGE;
    let (pages, rest) = data.split_at_mut(whole);
    volume.file.prefetch(offset + MARKER);
    volume.file.read_pages_at(pages, offset)?;
    volume.file.read_at(rest, offset + whole as u64)
}
