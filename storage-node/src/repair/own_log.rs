//! Copies a device's listing entries to its own log, so that a rebuild of its index needs no other disk.
//!
//! While a node has one replica of a container, entries are logged with their objects, on any of its devices. Once it
//! has several, that dependence would let one dead disk block all of them.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::jobs::Pace;
use kodiak_storage_api::{DeviceIndex, NodeError, Row};

use crate::account_container::rows::{decode_row, row_key};
use crate::engine::device::Device;
use crate::engine::group::{Move, Request};
use crate::engine::index::{Family, Index, decode, directory_key, encode, parse_directory_key, row_name};
use crate::engine::needle::{Kind, Location, RowsMeta};
use crate::node::Node;

/// The approximate size of each log record.
const RECORD_BYTES: usize = 256 << 10;

/// Copies at most once for each opening of the device, because compaction keeps the duplicates of live entries.
pub(super) async fn copy_listings(node: &Node, device: DeviceIndex, pace: &Pace) -> Result<(), NodeError> {
    let Ok(device) = node.at(device) else { return Ok(()) };
    if !device.shared.health.is_ok() || !device.blocking(|it| Ok(it.shared.sources.needs_copy())).await? {
        return Ok(());
    }
    node.flush_listings().await;
    if !device.blocking(|it| Ok(it.shared.sources.begin_copy())).await? {
        return Ok(());
    }
    for family in [Family::Rows, Family::Tombstones] {
        copy_family(&device, family, pace).await?;
    }
    let failed = |error| NodeError::Unavailable(format!("cannot save the listing sources: {error}"));
    device.blocking(move |it| it.shared.sources.end_copy().map_err(failed)).await
}

async fn copy_family(device: &Arc<Device>, family: Family, pace: &Pace) -> Result<(), NodeError> {
    let mut start = Vec::new();
    loop {
        // The writer lets these records use the space that is reserved for deletes.
        let read = device.blocking(move |device| match device.is_short_of_room() {
            true => Err(NodeError::Full),
            false => page(&device.shared.applier.index, family, &start),
        });
        let Some(page) = read.await? else { return Ok(()) };
        start = row_key(&directory_key(&page.key), page.rows.last().map_or("", |row| &row.name));
        start.push(0);
        // As in compaction, the writer leaves out entries that have changed since. Entries have no old location.
        let from = Location { volume: 0, offset: 0, meta_len: 0, data_len: 0 };
        let copy = Move {
            kind: Kind::Rows,
            from,
            meta: encode(&page),
            data: Bytes::new(),
            leaves_earlier_records: false,
        };
        pace.take(copy.meta.len()).await;
        device.ask(|done| Request::Move(Box::new(copy), done)).await?;
    }
}

/// The entries from the key `start` on, all of one account or container.
fn page(index: &Index, family: Family, start: &[u8]) -> Result<Option<RowsMeta>, NodeError> {
    let mut options = rocksdb::ReadOptions::default();
    options.fill_cache(false);
    let (mut iterator, mut page, mut bytes) = (index.iterate(family, options), None, 0);
    iterator.seek(start);
    while let Some((key, value)) = iterator.item().filter(|_| bytes < RECORD_BYTES) {
        let invalid = || NodeError::Corrupt("index: invalid listing key".into());
        let (directory, name) = parse_directory_key(key).zip(row_name(key)).ok_or_else(invalid)?;
        let page = page.get_or_insert_with(|| RowsMeta { key: directory, rows: Vec::new() });
        if page.key != directory {
            break;
        }
        page.rows.push(match family {
            Family::Tombstones => Row::tombstone(name.to_owned(), decode(value)?),
            _ => decode_row(name.to_owned(), value)?,
        });
        bytes += key.len() + value.len();
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error))?;
    Ok(page)
}
