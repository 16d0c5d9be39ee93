//! Giving back the room of volumes that are mostly dead.
//!
//! The live needles of a volume are written again by the device's writer, which checks once more that
//! each is still the newest; after the next checkpoint nothing refers to the old volume, and it goes.
//!
//! `policy` selects the segments, `pass` works through them, and `steps` handles those that are larger than the
//! free space.

mod damage;
mod pass;
mod policy;
mod steps;

use std::io;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kodiak_storage_api::pool::POOL;
use kodiak_storage_api::{DirectoryKey, NodeError, Row};
use tokio::sync::oneshot;

use self::pass::Pass;
pub use self::pass::compact_device;
pub use self::policy::reclaimable_bytes;
use crate::account_container::directories::StoredDirectory;
use crate::engine::apply::{NewVersion, VolumeUse, damaged};
use crate::engine::device::Device;
use crate::engine::fault::Fault;
use crate::engine::group::{Move, Request};
use crate::engine::index::{Family, WriteBatch, decode, directory_key, encode, parse_location};
use crate::engine::needle::{
    BlockMeta, BlocksDeleted, DirectoryMeta, Forgotten, Header, Kind, Location, ObjectMeta, PAGE, RowsMeta,
};
use crate::engine::recover::{bad_sectors, unreadable};
use crate::engine::scan;
use crate::engine::volume::{FIRST_NEEDLE, Volume};
use crate::engine::writer::Shared;
use crate::replica::digests::row_timestamp;
use crate::replica::log_order::live_item;
use crate::replica::quarantine::object_name;

/// The end of a segment, or all of it, that nothing refers to after the next checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Cut {
    /// The segment's number.
    pub volume: u32,
    /// The length that remains.
    pub offset: u64,
    /// What the segment's counters hold for the part that goes.
    pub usage: VolumeUse,
}

impl Cut {
    fn whole(volume: u32) -> Cut {
        Cut { volume, offset: FIRST_NEEDLE, usage: VolumeUse::default() }
    }
}

/// The records of a segment that are evacuated together.
struct Scope {
    offsets: Range<u64>,
    /// What later records of the segment show to have been [synced](scan::Walked::synced).
    synced: u64,
}

fn meta<M: serde::de::DeserializeOwned>(moved: &Move) -> Result<M, NodeError> {
    postcard::from_bytes(&moved.meta)
        .map_err(|error| NodeError::Corrupt(format!("record metadata: {error:?}")))
}

/// Whether a needle is still needed where it was read.
pub fn is_live(shared: &Shared, moved: &Move) -> Result<bool, NodeError> {
    let applier = &shared.applier;
    Ok(match moved.kind {
        Kind::Object => {
            let meta: ObjectMeta = meta(moved)?;
            applier.object(&meta.key)?.is_some_and(|entry| entry.location == moved.from)
        }
        Kind::Block => {
            applier.block(&meta::<BlockMeta>(moved)?.key)?.is_some_and(|entry| entry.location == moved.from)
        }
        Kind::Directory => {
            let meta: DirectoryMeta = meta(moved)?;
            shared.directories.stored(&meta.key)?.is_some_and(|stored| stored.location == moved.from)
        }
        // Needed while an older record could bring the items back in a rebuild of the index.
        Kind::BlocksDeleted | Kind::Forgotten => {
            moved.leaves_earlier_records
                || applier.volumes.all().first().is_some_and(|first| first.number < moved.from.volume)
        }
        Kind::Rows => rows_are_current(shared, &meta(moved)?)?,
    })
}

/// Whether a needle is still needed; takes out of one that lists items those that need no mention where
/// it goes. It comes after what was written since: rows that were replaced or forgotten would come back
/// in a rebuild of the index, and what has come back after it was deleted would be lost.
pub fn still_needed(shared: &Shared, moved: &mut Move) -> Result<bool, NodeError> {
    if !is_live(shared, moved)? {
        return Ok(false);
    }
    let left = match moved.kind {
        Kind::Rows => {
            let mut rows: RowsMeta = meta(moved)?;
            let key = rows.key;
            retain(&mut rows.rows, |row| is_current(shared, &key, row))?;
            moved.meta = encode(&rows);
            rows.rows.len()
        }
        Kind::BlocksDeleted => {
            let mut deleted: BlocksDeleted = meta(moved)?;
            retain(&mut deleted.keys, |key| Ok(shared.applier.block(key)?.is_none()))?;
            moved.meta = encode(&deleted);
            deleted.keys.len()
        }
        Kind::Forgotten => {
            let mut forgotten: Forgotten = meta(moved)?;
            retain(&mut forgotten.items, |item| Ok(!crate::replica::forget::is_known(shared, &item.key)?))?;
            moved.meta = encode(&forgotten);
            forgotten.items.len()
        }
        Kind::Object | Kind::Block | Kind::Directory => 1,
    };
    Ok(left > 0)
}

fn retain<T>(list: &mut Vec<T>, keep: impl Fn(&T) -> Result<bool, NodeError>) -> Result<(), NodeError> {
    let mut failure = None;
    list.retain(|item| {
        keep(item).unwrap_or_else(|error| {
            failure = Some(error);
            false
        })
    });
    failure.map_or(Ok(()), Err)
}

/// Whether a device shows a row, or its tombstone, at just this timestamp.
pub fn is_current(shared: &Shared, key: &DirectoryKey, row: &Row) -> Result<bool, NodeError> {
    let key = crate::account_container::rows::row_key(&directory_key(key), &row.name);
    let family = if row.deleted { Family::Tombstones } else { Family::Rows };
    let Some(value) = shared.applier.index.get(family, &key)? else { return Ok(false) };
    Ok(row_timestamp(&value).is_ok_and(|at| at == row.timestamp))
}

fn rows_are_current(shared: &Shared, meta: &RowsMeta) -> Result<bool, NodeError> {
    for row in &meta.rows {
        if is_current(shared, &meta.key, row)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Points the index at a needle's new place.
pub fn apply_move(
    shared: &Shared,
    moved: &Move,
    to: Location,
    batch: &mut WriteBatch,
) -> Result<(), NodeError> {
    debug_assert!(moved.from.volume < to.volume, "a copy follows its original in a replay");
    let applier = &shared.applier;
    match moved.kind {
        Kind::Object => {
            let ObjectMeta { key, path, version, stamp, .. } = meta(moved)?;
            // Moves share no group with other writes, so the index says what is newest.
            match applier.object(&key)?.filter(|entry| entry.location == moved.from) {
                Some(old) => {
                    let new = NewVersion {
                        key: &key,
                        path: &path,
                        version: &version,
                        stamp,
                        location: to,
                        old: Some(old),
                    };
                    applier.put_object(batch, &new)?;
                }
                None => applier.kill(batch, &to, 0),
            }
        }
        Kind::Block => {
            let meta: BlockMeta = meta(moved)?;
            let old = applier.block(&meta.key)?;
            debug_assert!(old.is_some(), "a copy never brings a deleted block back");
            applier.put_block(batch, &meta.key, to, old);
        }
        Kind::Directory => {
            let meta: DirectoryMeta = meta(moved)?;
            if let Some(mut stored) = shared.directories.stored(&meta.key)? {
                stored.location = to;
                batch.put_cf(
                    applier.index.family(Family::Directories),
                    directory_key(&meta.key),
                    encode(&stored),
                );
            }
        }
        Kind::BlocksDeleted | Kind::Rows | Kind::Forgotten => {}
    }
    Ok(())
}

/// About how many bytes of a device's volumes are live.
pub fn live_bytes(device: &Device) -> u64 {
    let (current, end) = *device.shared.applied.lock();
    let live = |volume: &std::sync::Arc<Volume>| {
        // The newest volume is longer than what is written to it.
        let size = if volume.number == current { end } else { volume.file.size().unwrap_or(0) };
        let dead = device.shared.applier.usage(volume.number).dead;
        size.saturating_sub(dead).saturating_sub(FIRST_NEEDLE)
    };
    device.shared.applier.volumes.all().iter().map(live).sum()
}

/// Needles on their way to the writer at once.
const IN_FLIGHT: usize = 64;
/// Bytes on their way to the writer at once.
const BYTES_IN_FLIGHT: usize = 8 << 20;

/// Needles that the writer has been asked to move.
struct Moves<'d> {
    device: &'d Device,
    waiting: Vec<oneshot::Receiver<Result<(), NodeError>>>,
    bytes: usize,
}

impl Moves<'_> {
    fn send(&mut self, moved: Move) -> Result<(), NodeError> {
        self.bytes += moved.data.len();
        let (done, answer) = oneshot::channel();
        self.device.send_blocking(Request::Move(Box::new(moved), done))?;
        self.waiting.push(answer);
        if self.waiting.len() >= IN_FLIGHT || self.bytes >= BYTES_IN_FLIGHT { self.wait() } else { Ok(()) }
    }

    fn wait(&mut self) -> Result<(), NodeError> {
        self.bytes = 0;
        for answer in self.waiting.drain(..) {
            answer.blocking_recv().unwrap_or(Err(NodeError::Unavailable("stopped".into())))?;
        }
        Ok(())
    }
}

/// Copies what is live out of a part of a segment. Returns whether that part may be deleted after the next
/// checkpoint, which needs evidence that nothing in it is still needed.
fn evacuate(pass: &Pass<'_>, volume: &Volume, scope: Scope) -> Result<bool, NodeError> {
    let Pass { device, rate, .. } = *pass;
    let number = volume.number;
    let leaves_earlier_records = scope.offsets.start > FIRST_NEEDLE;
    let (begun, mut copied, mut skipped, mut failure) = (Instant::now(), 0u64, false, None);
    let mut unknown = Vec::new();
    let mut moves = Moves { device, waiting: Vec::new(), bytes: 0 };
    let max_skipped = bad_sectors::max_skipped(&device.shared);
    let walked = scan::walk_skipping(volume, scope.offsets.clone(), true, max_skipped, |header, found| {
        match found.as_ref().map(|found| live_needle(device, &header, found, leaves_earlier_records)) {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(moved))) => {
                copied += header.location.padded_len();
                failure = moves.send(moved).err();
            }
            Ok(Err(NodeError::Corrupt(what))) => {
                let object = found.as_ref().ok().and_then(|found| object_name(&found.head));
                tracing::error!(device = device.shared.name, object, at = ?header.location, what, "compaction cannot move a damaged log record");
                if let Ok(Ok(Some(item))) = found.as_ref().map(|found| live_item(device, &found.head)) {
                    device.shared.health.suspects.failed.add(item.key);
                }
                skipped = true;
            }
            Ok(Err(error)) => failure = Some(error),
            Err(_) => unknown.push(header.location.offset),
        }
        throttle(device, begun, copied, rate);
        if failure.is_some() || device.stopping() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    failure.map_or_else(|| moves.wait(), Err)?;
    let mut walked = match walked {
        Ok(walked) => walked,
        Err(error) if is_bad_block(&error) => return Ok(false),
        Err(error) => return Err(unreadable(number, &error)),
    };
    walked.damaged.extend(unknown);
    walked.damaged.extend((walked.end < scope.offsets.end).then_some(walked.end));
    walked.synced = walked.synced.max(scope.synced);
    if skipped || device.stopping() {
        return Ok(false);
    }
    Ok(walked.damaged.is_empty() || damage::release(&mut moves, number, scope.offsets.start, &walked)?)
}

fn is_bad_block(error: &io::Error) -> bool {
    Fault::of(error) == Fault::BadBlock
}

/// Waits until `copied` bytes are within the rate limit, or the device stops.
fn throttle(device: &Device, begun: Instant, copied: u64, rate: u64) {
    const STEP: Duration = Duration::from_millis(100);
    if rate == 0 {
        return;
    }
    let due = Duration::from_secs_f64(copied as f64 / rate as f64);
    while let Some(left) = due.checked_sub(begun.elapsed()).filter(|_| !device.stopping()) {
        std::thread::sleep(left.min(STEP));
    }
}

/// Whether the index points into a segment, at these offsets. Scans the index.
pub fn is_referenced(shared: &Shared, number: u32, offsets: &Range<u64>) -> Result<bool, NodeError> {
    let visited = visit_locations(shared, |location| {
        let is_inside = location.volume == number && offsets.contains(&location.offset);
        if is_inside { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    Ok(visited?.is_break())
}

/// Visits each log location that the index refers to.
pub fn visit_locations(
    shared: &Shared,
    mut visit: impl FnMut(Location) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, NodeError> {
    let index = &shared.applier.index;
    for family in [Family::Objects, Family::Blocks, Family::Directories] {
        let mut options = rocksdb::ReadOptions::default();
        options.fill_cache(false);
        let mut iterator = index.iterate(family, options);
        iterator.seek_to_first();
        while let Some(value) = iterator.value() {
            let location = match family {
                Family::Directories => decode::<StoredDirectory>(value)?.location,
                _ => parse_location(value)?,
            };
            if visit(location).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            iterator.next();
        }
        iterator.status().map_err(|error| index.failed(error))?;
    }
    Ok(ControlFlow::Continue(()))
}

fn live_needle(
    device: &Device,
    header: &Header,
    found: &scan::Found<'_>,
    leaves_earlier_records: bool,
) -> Result<Option<Move>, NodeError> {
    let mut moved = Move::without_data(header, found, leaves_earlier_records);
    if !is_live(&device.shared, &moved)? {
        return Ok(None);
    }
    let data = found.data.ok_or_else(|| NodeError::Corrupt("the data has a bad block".into()))?;
    found.head.verify(0, data).map_err(damaged)?;
    if data.is_empty() {
        return Ok(Some(moved));
    }

    // The writer pads a record whose data is page-aligned in memory. A copy must not grow by that, or compacting a
    // segment with little garbage would lose space.
    let was_padded = strip_padding(&mut moved)? > 0;
    moved.data = if was_padded && header.location.data_offset().is_multiple_of(PAGE as u64) {
        let mut aligned = POOL.take(data.len());
        aligned.copy_from_slice(data);
        aligned.freeze()
    } else {
        Bytes::from([&[0], data].concat()).slice(1..)
    };
    Ok(Some(moved))
}

/// Removes the zeros after a record's metadata. Returns how many there were.
fn strip_padding(moved: &mut Move) -> Result<usize, NodeError> {
    let padding = match moved.kind {
        Kind::Block => postcard::take_from_bytes::<BlockMeta>(&moved.meta).map(|(_, rest)| rest.len()),
        _ => postcard::take_from_bytes::<ObjectMeta>(&moved.meta).map(|(_, rest)| rest.len()),
    };
    let padding = padding.map_err(|error| NodeError::Corrupt(error.to_string()))?;
    moved.meta.truncate(moved.meta.len() - padding);
    Ok(padding)
}
