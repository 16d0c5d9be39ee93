//! The size of a commit group.
//!
//! A request waits for the group in progress, and then for its own. Groups are therefore small while several buckets
//! write. They stay large on a disk whose syncs are slow, because it would otherwise do little but sync.

use std::time::Duration;

use crate::engine::group::{Group, Request};
use crate::engine::queue::BULK_BYTES;

/// The limits on a contended device, for each [`SYNC_UNIT`] that its syncs take.
const BYTES_PER_UNIT: u64 = 1 << 20;
const ITEMS_PER_UNIT: usize = 64;
const SYNC_UNIT: Duration = Duration::from_millis(1);
/// The units of a device that is not contended.
const MAX_UNITS: u32 = 8;

/// Follows the time of a device's fastest recent syncs.
#[derive(Default)]
pub struct SyncTime(Option<Duration>);

impl SyncTime {
    pub fn record(&mut self, took: Duration, bytes: u64) {
        // A large group's sync is slow on any disk. Trusting it would make the next groups larger and slower still.
        let inertia = if bytes > BULK_BYTES as u64 { 256 } else { 16 };
        self.0 = Some(self.0.map_or(took, |before| took.min(before + before / inertia)));
    }

    pub fn limits(&self, is_contended: bool) -> GroupLimits {
        let units = match self.0 {
            Some(time) if is_contended => (time.div_duration_f32(SYNC_UNIT) as u32).clamp(1, MAX_UNITS),
            _ => MAX_UNITS,
        };
        GroupLimits { bytes: BYTES_PER_UNIT * u64::from(units), items: ITEMS_PER_UNIT * units as usize }
    }
}

#[derive(Debug, PartialEq)]
pub struct GroupLimits {
    bytes: u64,
    items: usize,
}

impl GroupLimits {
    pub fn is_full(&self, group: &Group) -> bool {
        group.bytes() >= self.bytes || group.items.len() >= self.items
    }

    /// Whether a request is too large to share a group with earlier ones.
    pub fn excludes(&self, group: &Group, request: &Request) -> bool {
        !group.items.is_empty() && self.is_too_large(request.data_len() as u64, group.bytes())
    }

    fn is_too_large(&self, request: u64, group: u64) -> bool {
        // Where a sync is quicker than a block's write, small records get their own.
        let delays_small_records = request > BULK_BYTES as u64 && group <= BULK_BYTES as u64;
        request > self.bytes || delays_small_records && self.bytes <= 2 * BYTES_PER_UNIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_contended_device_with_fast_syncs_has_small_groups() {
        let mut time = SyncTime::default();
        let large = time.limits(false);
        time.record(Duration::from_micros(300), 4096);
        time.record(Duration::from_millis(50), 4096);
        assert_eq!(time.limits(true), GroupLimits { bytes: 1 << 20, items: 64 });
        assert_eq!(time.limits(false), large);

        for _ in 0..100 {
            time.record(Duration::from_millis(10), 4096);
        }
        assert_eq!(time.limits(true), large);
    }

    #[test]
    fn small_records_do_not_wait_for_a_block_on_a_saturated_ssd() {
        let mut time = SyncTime::default();
        time.record(Duration::from_micros(300), 4096);
        for _ in 0..100 {
            time.record(Duration::from_millis(20), 1 << 20);
        }
        assert!(time.limits(true).is_too_large(1 << 20, 4096));
        assert!(!time.limits(true).is_too_large(4096, 4096));
        assert!(!time.limits(true).is_too_large(128 << 10, 128 << 10));
        assert!(!time.limits(false).is_too_large(4 << 20, 4096));
    }
}
