//! The free space that a device keeps when it is full, and who may use it.
//!
//! New data never enters the reserve. Every other kind of write may take only a share of what is free, so the kinds
//! after it always find space:
//!
//! | [`Claim`] | May take |
//! | --- | --- |
//! | Data | Nothing |
//! | WriteBack | The first half of the share of metadata |
//! | Metadata | A quarter |
//! | Urgent | What is left of the first half of the reserve, an eighth of the rest, and then as WriteBack |
//! | Delete | Half of what is left |
//! | Compaction | A quarter of what is left, for one step, after which it returns at least as much |
//!
//! The rest is for the index. The shares are relative, so they also hold when another program has taken most of the
//! reserve.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use kodiak_storage_api::NodeError;

use crate::engine::disk::Space;

/// New metadata always leaves this much. Each start grants it a new share, which would otherwise end at zero.
const METADATA_FLOOR: u64 = 2 << 20;
/// Below this, urgent writes get only a share. All shares together then leave space for compaction to move a block.
const URGENT_FLOOR: u64 = 16 << 20;
/// RocksDB limits the size of one compaction, so a larger index needs no more temporary space than this.
const MAX_INDEX_ALLOWANCE: u64 = 2 << 30;
/// Write-backs may take the space that stays free divided by this.
const WRITE_BACK_DIVISOR: u64 = 7;
/// Background copies leave clients this share of the file system above the reserve, and at least [`MIN_HEADROOM`].
const HEADROOM_DIVISOR: u64 = 50;
const MIN_HEADROOM: u64 = 16 << 20;
/// Enough for the record of an object with much metadata and no inline data.
const LARGE_RECORD: u64 = 32 << 10;

/// What a log record is for, which decides whether a full device takes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claim {
    /// An object or a block.
    Data,
    /// A version whose blocks are stored. These must leave space for delete markers.
    WriteBack,
    /// A small record that frees nothing, such as a new container or a delete marker.
    Metadata,
    /// A version that a read must write back, or a change that revokes access.
    Urgent,
    /// A record that turns another one into garbage, or completes a change that was already admitted.
    Delete,
    /// A copy of a live record. Compaction budgets these itself.
    Compaction,
}

/// One device's reserve.
pub struct Reserve {
    base: u64,
    /// An explicit `storage.reserve` does not grow with the index.
    is_configured: bool,
    index_allowance: AtomicU64,
    /// Bytes that each kind has taken since the reserve was last whole.
    metadata: AtomicU64,
    urgent: AtomicU64,
    deletes: AtomicU64,
}

impl Reserve {
    /// The configured reserve, or the default for a file system of `total` bytes.
    pub fn new(configured: Option<u64>, total: u64) -> Reserve {
        Reserve {
            base: configured.unwrap_or((total / 20).clamp(16 << 20, 1 << 30)),
            is_configured: configured.is_some(),
            index_allowance: 0.into(),
            metadata: 0.into(),
            urgent: 0.into(),
            deletes: 0.into(),
        }
    }

    /// The size without the allowance for the index.
    pub fn base(&self) -> u64 {
        self.base
    }

    /// The free bytes below which new data is refused.
    pub fn size(&self) -> u64 {
        self.base.saturating_add(self.index_allowance.load(Relaxed))
    }

    /// Keeps space for RocksDB to rewrite an index of this size.
    pub fn allow_for_index(&self, bytes: u64) {
        if !self.is_configured {
            self.index_allowance.store(bytes.min(MAX_INDEX_ALLOWANCE), Relaxed);
        }
    }

    /// Admits a record of `len` bytes that leaves `free` bytes. Returns the bytes that are free above the reserve.
    pub fn admit(&self, claim: Claim, len: u64, free: u64) -> Result<u64, NodeError> {
        if let Some(spare) = free.checked_sub(self.size()) {
            self.metadata.store(0, Relaxed);
            self.urgent.store(0, Relaxed);
            self.deletes.store(0, Relaxed);
            return Ok(spare);
        }

        let (taken, limit) = match claim {
            Claim::Compaction => return Ok(0),
            Claim::Urgent if free >= (self.size() / 2).max(URGENT_FLOOR) => return Ok(0),
            Claim::Urgent if free >= METADATA_FLOOR && take(&self.urgent, len, free / WRITE_BACK_DIVISOR) => {
                return Ok(0);
            }
            Claim::Delete => (&self.deletes, free),
            Claim::Metadata if free >= METADATA_FLOOR => (&self.metadata, free / 3),
            Claim::WriteBack | Claim::Urgent if free >= METADATA_FLOOR => {
                (&self.metadata, free / WRITE_BACK_DIVISOR)
            }
            Claim::Metadata | Claim::WriteBack | Claim::Urgent | Claim::Data => return Err(NodeError::Full),
        };
        if take(taken, len, limit) { Ok(0) } else { Err(NodeError::Full) }
    }

    /// Whether [`Reserve::admit`] would take the record of a large object now.
    pub fn has_space_for_write_back(&self, free: u64) -> bool {
        let free = free.saturating_sub(LARGE_RECORD);
        let taken = self.metadata.load(Relaxed) + LARGE_RECORD;
        free >= self.size() || free >= METADATA_FLOOR && taken <= free / WRITE_BACK_DIVISOR
    }

    /// Whether a background copy of `len` bytes leaves the clients their headroom.
    pub fn admits_copy(&self, len: u64, space: Space) -> bool {
        let kept = self.size().saturating_add(Reserve::headroom(space.total));
        space.available.saturating_sub(kept) >= len.max(1)
    }

    /// The space above the reserve of a file system of `total` bytes that only clients may take.
    pub fn headroom(total: u64) -> u64 {
        (total / HEADROOM_DIVISOR).max(MIN_HEADROOM)
    }

    /// Whether deletes have used so much of their share that they need compaction to continue.
    pub fn is_starving(&self, free: u64) -> bool {
        free < self.size() && self.deletes.load(Relaxed) > free / 2
    }

    /// Grants deletes a new share, once compaction has freed all that it can.
    pub fn renew_deletes(&self) {
        self.deletes.store(0, Relaxed);
    }
}

/// Adds `len` to what a kind of write has taken, unless that would exceed `limit`.
fn take(taken: &AtomicU64, len: u64, limit: u64) -> bool {
    taken.try_update(Relaxed, Relaxed, |taken| (taken + len <= limit).then_some(taken + len)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Repeats a write until it is refused. Returns the bytes that are then free.
    fn exhaust(reserve: &Reserve, claim: Claim, mut free: u64) -> u64 {
        while reserve.admit(claim, 1024, free - 1024).is_ok() {
            free -= 1024;
        }
        free
    }

    #[test]
    fn each_kind_of_write_leaves_space_for_the_next() {
        let reserve = Reserve::new(None, 100 * MIB);

        assert_eq!(exhaust(&reserve, Claim::Data, 50 * MIB), 16 * MIB);
        assert_eq!(exhaust(&reserve, Claim::Metadata, 16 * MIB), 12 * MIB);
        assert!(!reserve.is_starving(12 * MIB));
        assert_eq!(exhaust(&reserve, Claim::Delete, 12 * MIB), 6 * MIB);
        assert!(reserve.is_starving(6 * MIB));

        assert_eq!(exhaust(&reserve, Claim::Metadata, 6 * MIB), 6 * MIB);
        assert_eq!(reserve.admit(Claim::Compaction, MIB, 5 * MIB), Ok(0));
    }

    #[test]
    fn write_backs_leave_half_of_the_share_of_metadata() {
        let reserve = Reserve::new(None, 100 * MIB);

        assert_eq!(exhaust(&reserve, Claim::WriteBack, 16 * MIB), 14 * MIB);
        assert_eq!(exhaust(&reserve, Claim::Metadata, 14 * MIB), 12 * MIB);
    }

    #[test]
    fn urgent_writes_have_their_own_share_and_leave_space_to_move_a_block() {
        for order in [[Claim::Metadata, Claim::Urgent], [Claim::Urgent, Claim::Metadata]] {
            let reserve = Reserve::new(None, 100 * MIB);
            let mut free = 16 * MIB;
            for claim in order {
                let left = exhaust(&reserve, claim, free);
                assert!(free - left > MIB, "{claim:?} in {order:?}");
                free = left;
            }
            assert!(exhaust(&reserve, Claim::Delete, free) > 5 * MIB);
        }
    }

    #[test]
    fn urgent_writes_reuse_the_space_of_the_records_that_they_replaced() {
        let reserve = Reserve::new(None, 20 << 30);
        assert_eq!(exhaust(&reserve, Claim::Metadata, 1024 * MIB), 768 * MIB);

        assert_eq!(exhaust(&reserve, Claim::Urgent, 768 * MIB), 448 * MIB);
        assert!(exhaust(&reserve, Claim::Urgent, 768 * MIB) <= 512 * MIB);
    }

    #[test]
    fn deletes_get_a_share_of_what_another_program_has_left() {
        let reserve = Reserve::new(Some(1024 * MIB), 0);
        assert_eq!(exhaust(&reserve, Claim::Metadata, 1024 * MIB), 768 * MIB);

        assert_eq!(exhaust(&reserve, Claim::Delete, 4 * MIB), 2 * MIB);
    }

    #[test]
    fn restarts_do_not_let_metadata_take_everything() {
        let restart = |free, _| exhaust(&Reserve::new(None, 0), Claim::Metadata, free);

        assert_eq!((0..50).fold(16 * MIB, restart), METADATA_FLOOR);
    }

    #[test]
    fn only_the_default_reserve_grows_with_the_index() {
        let reserves = [Reserve::new(None, 0), Reserve::new(Some(MIB), 0)];
        reserves.iter().for_each(|reserve| reserve.allow_for_index(10 * MIB));

        assert_eq!(reserves.map(|reserve| reserve.size()), [26 * MIB, MIB]);
    }
}
