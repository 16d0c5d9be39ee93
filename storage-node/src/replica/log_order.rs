//! Lists a device's live records and blocks in the order of its log, so that a spinning disk reads them without seeks.
//!
//! The listing is a scan with a cursor of its own. Versions before 0.3.0 take that for the end of a scan.

use std::ops::ControlFlow;

use kodiak_storage_api::{ITEMS_BYTES, Item, ItemKey, NodeError, ScanCursor, ScanPage};

use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::index::decode;
use crate::engine::needle::{BlockMeta, Head, Kind, Location, ObjectMeta};
use crate::engine::scan;

/// The first byte of the cursor. In other cursors it is the number of a column family.
const MARK: u8 = u8::MAX;

/// A segment's number, and an offset in it.
pub type Position = (u32, u64);

/// The cursor that starts a listing. The query's tree, partition and buckets are ignored.
pub fn start() -> ScanCursor {
    ScanCursor(vec![MARK])
}

/// The rest of a cursor, if it is one of a listing in log order.
pub fn state(cursor: Option<&ScanCursor>) -> Option<&[u8]> {
    cursor?.0.strip_prefix(&[MARK])
}

/// The items in the next few megabytes. A listing ends where the log ended at its start.
pub fn page(device: &Device, state: &[u8], limit: usize) -> Result<ScanPage, NodeError> {
    let (from, end): (Position, Position) =
        if state.is_empty() { ((0, 0), *device.shared.applied.lock()) } else { decode(state)? };
    let mut page = ScanPage::default();
    let Some((volume, start)) = device.shared.applier.volumes.seek(from) else { return Ok(page) };
    let mut next = (volume.number.saturating_add(1), 0);
    let walked = scan::walk(&volume, start, false, |header, found| {
        // The comparison that follows finds whatever is left out here.
        page.items.extend(found.ok().and_then(|found| live_item(device, &found.head).ok().flatten()));
        let after = (volume.number, header.location.end());
        if after < end && after.1 - start < ITEMS_BYTES as u64 && page.items.len() < limit {
            return ControlFlow::Continue(());
        }
        next = after;
        ControlFlow::Break(())
    });
    walked.map_err(|error| fault::response(&error))?;
    page.next = postcard::to_vec(&(MARK, next, end)).ok().filter(|_| next < end).map(ScanCursor);
    Ok(page)
}

/// The item of a log record, unless it has been replaced, deleted or quarantined. A block has its write time.
pub fn live_item(device: &Device, head: &Head<'_>) -> Result<Option<Item>, NodeError> {
    let item = match head.header.kind {
        Kind::Block => {
            head.decode().map(|meta: BlockMeta| Item { timestamp: meta.written, ..Item::block(meta.key) })
        }
        Kind::Object => head
            .decode()
            .map(|meta: ObjectMeta| Item::object(meta.key, meta.stamp.ballot, meta.version.live().is_none())),
        _ => return Ok(None),
    };
    let Ok(item) = item else { return Ok(None) };
    Ok((locate(device, &item.key)? == Some(head.header.location)).then_some(item))
}

/// Where a record or a block is, unless it is quarantined.
pub fn locate(device: &Device, key: &ItemKey) -> Result<Option<Location>, NodeError> {
    let applier = &device.shared.applier;
    Ok(match key {
        ItemKey::Object(key) => applier.object(key)?.filter(|it| !it.quarantined).map(|it| it.location),
        ItemKey::Block(key) => applier.block(key)?.filter(|it| !it.quarantined).map(|it| it.location),
        ItemKey::Directory(_) | ItemKey::Row(..) => None,
    })
}
