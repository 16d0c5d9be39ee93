//! Finds the segments before the checkpoint that are missing, or lack records that the index refers to.
//!
//! A start does not replay these segments, so otherwise only a read or the auditor would notice the loss.
//! [`crate::engine::log_end`] covers the segments after the checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

use crate::engine::compact::visit_locations;
use crate::engine::recover::Checkpoint;
use crate::engine::scan;
use crate::engine::volume::{FIRST_NEEDLE, Volume};
use crate::engine::writer::Shared;

/// The bytes at the end of a segment in which the search for its last record begins.
const FIRST_SEARCH: u64 = 64 << 10;

/// `listed` has each segment's number and length. A segment that was still open has no length.
pub fn find(shared: &Shared, listed: impl Iterator<Item = (u32, Option<u64>)>) -> BTreeSet<u32> {
    let ends: BTreeMap<u32, u64> =
        listed.filter_map(|(number, length)| Some((number, suspect_end(shared, number, length)?))).collect();
    if ends.is_empty() {
        return BTreeSet::new();
    }

    // Compaction also removes and shortens segments, so only the index shows whether anything was lost.
    let mut short = BTreeSet::new();
    let visited = visit_locations(shared, |location| {
        if ends.get(&location.volume).is_some_and(|end| location.offset >= *end) {
            short.insert(location.volume);
        }
        if short.len() == ends.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    if visited.is_ok() { short } else { ends.into_keys().collect() }
}

/// The end of a segment's records, if there may once have been more. Read errors are left to reads and the auditor.
fn suspect_end(shared: &Shared, number: u32, listed_length: Option<u64>) -> Option<u64> {
    let Some(volume) = shared.applier.volumes.get(number) else { return Some(0) };
    match listed_length {
        Some(length) if length == volume.sealed_len() => None,
        Some(_) => end_of_records(&volume).ok(),
        // Without a checkpoint, only the index knows how long the segment was.
        None if *shared.checkpoint.lock() == Checkpoint::START => end_of_records(&volume).ok(),
        // The replay has set the length to that of the checkpoint at least.
        None => end_of_records(&volume).ok().filter(|end| *end < volume.sealed_len()),
    }
}

/// A copy of an open segment ends in zeros, so its length says too much.
fn end_of_records(volume: &Volume) -> io::Result<u64> {
    let mut searched = FIRST_SEARCH;
    loop {
        let from = volume.sealed_len().saturating_sub(searched).next_multiple_of(FIRST_SEARCH);
        let end = scan::walk(volume, from, false, |_, _| ControlFlow::Continue(()))?.end;
        if end > from.max(FIRST_NEEDLE) || from == 0 {
            return Ok(end);
        }
        searched *= 2;
    }
}
