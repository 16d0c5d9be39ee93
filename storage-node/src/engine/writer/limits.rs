//! The size of a commit group.
//!
//! A request waits for the group in progress, and then for its own. Groups are therefore small while several buckets
//! write. They stay large on a disk whose syncs are slow, because it would otherwise do little but sync.

use std::time::Duration;

use crate::engine::group::{Group, Request};

/// A group closes when it has this many bytes: about what a disk takes in one sync's time.
const GROUP_BYTES: u64 = 8 << 20;
/// The limits on a contended device, for each [`SYNC_UNIT`] that its syncs take.
const BYTES_PER_UNIT: u64 = 2 << 20;
const ITEMS_PER_UNIT: usize = 64;
const SYNC_UNIT: Duration = Duration::from_millis(1);
/// The units of a device that is not contended.
const MAX_UNITS: u32 = 8;

/// Follows the time of a device's fastest recent syncs.
#[derive(Default)]
pub struct SyncTime(Option<Duration>);

impl SyncTime {
    pub fn record(&mut self, took: Duration) {
        self.0 = Some(self.0.map_or(took, |before| took.min(before + before / 16)));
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
        group.bytes() >= self.bytes.min(GROUP_BYTES) || group.items.len() >= self.items
    }

    /// Whether a request is too large to share a group with earlier ones.
    pub fn excludes(&self, group: &Group, request: &Request) -> bool {
        !group.items.is_empty() && request.data_len() as u64 > self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_contended_device_with_fast_syncs_has_small_groups() {
        let mut time = SyncTime::default();
        let large = time.limits(false);
        time.record(Duration::from_micros(300));
        time.record(Duration::from_millis(50));
        assert_eq!(time.limits(true), GroupLimits { bytes: 2 << 20, items: 64 });
        assert_eq!(time.limits(false), large);

        for _ in 0..100 {
            time.record(Duration::from_millis(10));
        }
        assert_eq!(time.limits(true), large);
    }
}
