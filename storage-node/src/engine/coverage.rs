//! The index's own record of how much of the log it covers.
//!
//! `checkpoint.json` and the index are separate files, and either can be replaced by an older copy. RocksDB's sequence
//! number does not expose an index from before a rebuild, because the rebuilt one counts from zero.

use kodiak_storage_api::NodeError;
use serde::{Deserialize, Serialize};

use crate::engine::index::{Family, Index, WriteBatch, encode};
use crate::engine::recover::Checkpoint;

/// The key in [`Family::Volumes`]. No release takes a key of this length for a segment's number.
const KEY: &[u8] = b"coverage";

/// Written just before each flush, which is atomic.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Coverage {
    /// What `checkpoint.json` still says if the process ends right after the flush.
    previous: Checkpoint,
    position: Checkpoint,
}

impl Coverage {
    /// `None` for a new index, or one from a release up to 0.4.0. A read error is left to the replay.
    pub fn of(index: &Index) -> Option<Coverage> {
        index.get_decoded(Family::Volumes, KEY).ok().flatten()
    }

    /// Writes nothing if the position is unchanged, so that an idle index has nothing to flush.
    pub fn record(index: &Index, previous: Checkpoint, position: Checkpoint) -> Result<(), NodeError> {
        if Coverage::of(index).is_some_and(|stored| stored.position == position) {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        batch.put_cf(index.family(Family::Volumes), KEY, encode(&Coverage { previous, position }));
        index.write(batch)
    }

    /// Whether a replay from `checkpoint` would skip records that the index lacks.
    pub fn ends_before(self, checkpoint: Checkpoint) -> bool {
        self.position < checkpoint
    }

    /// Where the replay starts. A checkpoint that this index does not know may point into the middle of a record.
    pub fn replay_start(self, checkpoint: Checkpoint) -> Checkpoint {
        if [Checkpoint::START, self.previous].contains(&checkpoint) { checkpoint } else { self.position }
    }
}
