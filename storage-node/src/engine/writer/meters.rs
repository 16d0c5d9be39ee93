//! The metrics of a device's group commits. They are registered once, because a lookup by name and labels is slow.

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::engine::group::Group;

pub(super) struct Meters {
    syncs: Counter,
    bytes: Counter,
    group_size: Histogram,
    seconds: Histogram,
    queue: Gauge,
}

impl Meters {
    pub(super) fn new(device: &str) -> Meters {
        let labels = [("device", device.to_owned())];
        Meters {
            syncs: metrics::counter!("kodiak_device_syncs_total", &labels),
            bytes: metrics::counter!("kodiak_device_written_bytes_total", &labels),
            group_size: metrics::histogram!("kodiak_device_group_size", &labels),
            seconds: metrics::histogram!("kodiak_device_sync_seconds", &labels),
            queue: metrics::gauge!("kodiak_device_queue", &labels),
        }
    }

    pub(super) fn record(&self, group: &Group, took: Duration, queued: usize) {
        self.syncs.increment(1);
        self.bytes.increment(group.bytes());
        self.group_size.record(group.items.len() as f64);
        self.seconds.record(took);
        self.queue.set(queued as f64);
    }
}
