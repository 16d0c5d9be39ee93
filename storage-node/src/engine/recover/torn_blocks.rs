//! Finds the blocks that a crash has torn, so that a replay does not index them.
//!
//! An indexed block counts as a replica: repair does not copy it, and the survey reports it. Wrong data alone does
//! not show a torn write, because deleting a block punches out its data, and bit rot is left to the auditor.

use std::ops::ControlFlow;

use kodiak_storage_api::NodeError;

use super::{bad_sectors, unreadable};
use crate::engine::apply::damaged;
use crate::engine::index::WriteBatch;
use crate::engine::needle::{BlockMeta, Kind, Location};
use crate::engine::scan::Found;
use crate::engine::volume::Volume;
use crate::engine::writer::Shared;

/// Classifies the records of one segment, in the order of the log.
pub(super) struct TornBlocks<'a> {
    shared: &'a Shared,
    volume: &'a Volume,
    /// Everything before this offset had been synced. Found at most once, as a segment can hold many deleted blocks.
    synced: Option<u64>,
}

impl<'a> TornBlocks<'a> {
    pub(super) fn new(shared: &'a Shared, volume: &'a Volume) -> Self {
        TornBlocks { shared, volume, synced: None }
    }

    /// Whether a record is a block with wrong data, and nothing shows that its write had completed.
    pub(super) fn is_torn(&mut self, found: &Found<'_>) -> Result<bool, NodeError> {
        let location = found.head.header.location;
        let is_wrong = |data| found.head.verify(0, data).is_err();
        if found.head.header.kind != Kind::Block || !found.data.is_some_and(is_wrong) {
            return Ok(false);
        }

        // The index can be ahead of the replay, and takes a block only after its sync.
        let BlockMeta { key, .. } = found.head.decode().map_err(damaged)?;
        if self.shared.applier.block(&key)?.is_some_and(|entry| entry.location == location) {
            return Ok(false);
        }
        Ok(location.offset >= self.synced(location.end())?)
    }

    /// Leaves a torn block to compaction. It may be a deleted block instead, whose space is free already.
    pub(super) fn count_dead(&self, location: &Location) -> Result<(), NodeError> {
        let punched = self.shared.applier.punched_len(self.volume, location);
        let punched = punched.map_err(|error| unreadable(self.volume.number, &error))?;
        let mut batch = WriteBatch::default();
        self.shared.applier.kill(&mut batch, location, punched);
        self.shared.applier.index.write(batch)
    }

    fn synced(&mut self, from: u64) -> Result<u64, NodeError> {
        if let Some(offset) = self.synced {
            return Ok(offset);
        }
        let rest =
            bad_sectors::walk(self.shared, self.volume, from, false, |_, _| ControlFlow::Continue(()))?;
        Ok(*self.synced.insert(rest.synced))
    }
}
