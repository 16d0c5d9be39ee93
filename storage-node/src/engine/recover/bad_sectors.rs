//! Replay past log records that cannot be read, on a device whose data all has other replicas.
//!
//! A skipped record could be anything, so an index that depends on it has no vote until it is backfilled. A read error
//! can also pass, and can hit every disk of a controller at once. A record is therefore given up only if it is still
//! unreadable after the disk has taken a write.

use std::collections::HashSet;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::Ordering;

use kodiak_storage_api::NodeError;

use super::unreadable;
use crate::engine::fault::Fault;
use crate::engine::folder::Folder;
use crate::engine::needle::{Header, NeedleError};
use crate::engine::scan::{self, Found, Walked};
use crate::engine::volume::Volume;
use crate::engine::writer::Shared;

/// A disk with more unreadable places in one segment is taken out. Each can take it many seconds.
const MAX_SKIPPED: usize = 64;

/// Unreadable places in a log, each a segment's number and offsets in it.
#[derive(Default)]
pub struct BadSectors {
    suspected: HashSet<(u32, Range<u64>)>,
    confirmed: HashSet<(u32, Range<u64>)>,
}

/// Whether backfill can restore everything on the device.
pub fn is_replicated(shared: &Shared) -> bool {
    shared.health.deadline.is_replicated.load(Ordering::Relaxed)
}

/// How many unreadable places a walk through one segment may pass.
pub fn max_skipped(shared: &Shared) -> usize {
    if is_replicated(shared) { MAX_SKIPPED } else { 0 }
}

/// [`scan::walk`] for a replay. What it skips is noted for [`confirm`].
pub fn walk(
    shared: &Shared,
    volume: &Volume,
    from: u64,
    with_data: bool,
    visit: impl FnMut(Header, Result<Found<'_>, NeedleError>) -> ControlFlow<()>,
) -> Result<Walked, NodeError> {
    let mut walked = scan::walk_skipping(volume, from..u64::MAX, with_data, max_skipped(shared), visit)
        .map_err(|error| unreadable(volume.number, &error))?;

    for offsets in &walked.unreadable {
        note(shared, volume.number, offsets.clone());
    }
    // This walk may not have read the data that made an earlier one skip a record.
    let skipped = shared.health.bad_sectors.lock();
    let passed =
        skipped.confirmed.iter().filter(|(number, offsets)| *number == volume.number && offsets.end > from);
    walked.unreadable.extend(passed.map(|(_, offsets)| offsets.clone()));
    Ok(walked)
}

/// Notes that a replay has skipped a record because these bytes are unreadable.
pub(super) fn note(shared: &Shared, volume: u32, offsets: Range<u64>) {
    let offset = offsets.start;
    if shared.health.bad_sectors.lock().suspected.insert((volume, offsets)) {
        let segment = shared.applier.volumes.path(volume);
        tracing::error!(device = shared.name, ?segment, offset, "skipped a bad sector in the log");
    }
}

/// Returns the number of places that replays have skipped. Fails unless they are bad sectors of a working disk.
pub fn confirm(shared: &Shared, folder: &Folder) -> Result<u64, NodeError> {
    // After a failure, the next replay starts without these.
    let suspected = std::mem::take(&mut shared.health.bad_sectors.lock().suspected);
    if !suspected.is_empty() {
        folder
            .write_probe()
            .map_err(|error| NodeError::Unavailable(format!("reads and writes fail: {error}")))?;
    }

    for (number, offsets) in &suspected {
        let Some(volume) = shared.applier.volumes.get(*number) else { continue };
        let mut bytes = vec![0; (offsets.end - offsets.start) as usize];
        match volume.file.read_at(&mut bytes, offsets.start) {
            Err(error) if Fault::of(&error) == Fault::BadBlock => {}
            Err(error) => return Err(unreadable(*number, &error)),
            Ok(()) => return Err(unreadable(*number, &"reads fail intermittently")),
        }
    }

    let mut sectors = shared.health.bad_sectors.lock();
    sectors.confirmed.extend(suspected);
    Ok(sectors.confirmed.len() as u64)
}
