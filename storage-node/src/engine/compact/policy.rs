//! Which log segments are worth compacting. The fuller a device is, the less garbage it keeps.

use std::sync::atomic::Ordering::Relaxed;

use crate::engine::device::Device;
use crate::engine::volume::FIRST_NEEDLE;

/// The share of garbage at which a segment is compacted while there is plenty of free space.
const MAX_SHARE: f64 = 0.5;
/// The same on a full device. Freeing one byte then copies up to 99 others.
const MIN_SHARE: f64 = 0.01;
/// A checkpoint costs about this much space, so a smaller gain is none.
const MIN_GAIN: u64 = 64 << 10;
/// While there is plenty of free space, the open segment is closed early only to free this many bytes.
const MIN_GAIN_TO_SEAL: u64 = 16 << 20;

/// What the counters say about a segment, in bytes on the disk.
#[derive(Clone, Copy)]
pub(super) struct Segment {
    pub number: u32,
    pub is_open: bool,
    pub on_disk: u64,
    /// Replaced or deleted objects and blocks.
    pub garbage: u64,
    /// Records of the other kinds. Only a survey shows which of them are still needed.
    pub metadata: u64,
}

impl Segment {
    /// The segments of a device, oldest first. Does not touch the disk.
    pub fn all(device: &Device) -> Vec<Segment> {
        let applier = &device.shared.applier;
        let (open, written) = *device.shared.applied.lock();

        let volumes = applier.volumes.all().into_iter().filter(|volume| volume.number <= open);
        volumes
            .map(|volume| {
                let usage = applier.usage(volume.number);
                let is_open = volume.number == open;
                let len = if is_open { written } else { volume.sealed_len() };
                let on_disk = len.saturating_sub(FIRST_NEEDLE).saturating_sub(usage.punched);
                let garbage = usage.dead.saturating_sub(usage.punched).min(on_disk);
                let metadata = usage.metadata.min(on_disk - garbage);
                Segment { number: volume.number, is_open, on_disk, garbage, metadata }
            })
            .collect()
    }

    /// The segment as it would be if none of its metadata were needed.
    pub fn at_best(self) -> Segment {
        Segment { garbage: self.garbage + self.metadata, metadata: 0, ..self }
    }

    pub fn garbage_share(&self) -> f64 {
        self.garbage as f64 / self.on_disk.max(1) as f64
    }
}

/// The thresholds for one amount of free space.
#[derive(Clone, Copy)]
pub(super) struct Policy {
    /// The least share of garbage in a segment that is compacted.
    share: f64,
    /// Free bytes above the reserve.
    spare: u64,
}

impl Policy {
    /// For a device with these segments and `free` bytes.
    pub fn of(device: &Device, segments: &[Segment], free: u64) -> Policy {
        if device.reserve.is_starving(free) {
            return Policy { share: 0.0, spare: 0 };
        }
        let log = segments.iter().map(|segment| segment.on_disk).sum();
        Policy::new(log, free.saturating_sub(device.reserve.size()))
    }

    /// Segments hold half of the threshold on average, so the garbage is about as large as the spare space.
    fn new(log: u64, spare: u64) -> Policy {
        let share = 2.0 * spare as f64 / log.max(1) as f64;
        Policy { share: share.clamp(MIN_SHARE, MAX_SHARE), spare }
    }

    /// Whether freed space is needed soon.
    pub fn is_tight(&self) -> bool {
        self.share < MAX_SHARE
    }

    /// Whether it pays to rewrite `on_disk` bytes in order to free `garbage` of them.
    pub fn is_worthwhile(&self, garbage: u64, on_disk: u64) -> bool {
        let reaches = |share: f64| garbage as f64 >= on_disk as f64 * share;
        reaches(MAX_SHARE) || reaches(self.share) && garbage >= MIN_GAIN
    }

    /// Whether a segment is due. An open one has to be sealed first.
    pub fn accepts(&self, segment: Segment) -> bool {
        let pays_for_sealing = segment.garbage >= self.spare.clamp(MIN_GAIN, MIN_GAIN_TO_SEAL);
        self.is_worthwhile(segment.garbage, segment.on_disk) && (!segment.is_open || pays_for_sealing)
    }

    /// Whether enough metadata was written since the last survey to have turned a worthwhile share into garbage.
    /// The count starts at zero when a device is opened, so a full device always surveys once.
    pub fn take_survey_turn(&self, device: &Device, segments: &[Segment]) -> bool {
        let written = &device.shared.applier.new_metadata;
        let stored: u64 = segments.iter().map(|segment| segment.metadata).sum();
        let threshold =
            ((stored as f64 * self.share) as u64).max(self.spare.clamp(MIN_GAIN, MIN_GAIN_TO_SEAL));

        let is_first = self.share <= MIN_SHARE && !device.has_surveyed.swap(true, Relaxed);
        let is_due = is_first || written.load(Relaxed) >= threshold;
        if is_due {
            written.store(0, Relaxed);
        }
        is_due
    }
}

/// The bytes that compaction is due to free on a device. Does not touch the disk.
pub fn reclaimable_bytes(device: &Device) -> u64 {
    let Some(space) = device.folder.last_space() else { return 0 };
    if device.compaction_failure.lock().is_some() {
        return 0;
    }
    let segments = Segment::all(device);
    let policy = Policy::of(device, &segments, space.available);

    let is_due = |segment: &&Segment| policy.accepts(**segment) && !device.is_postponed(segment.number);
    segments.iter().filter(is_due).map(|segment| segment.garbage).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_fuller_device_keeps_less_garbage() {
        for (percent_full, percent_kept) in [(10, 49), (80, 49), (90, 22), (95, 10), (99, 2), (100, 0)] {
            let policy = Policy::new(percent_full * GIB, (100 - percent_full) * GIB);

            let is_compacted = |percent: u64| policy.is_worthwhile(percent << 20, 100 << 20);
            assert!(!is_compacted(percent_kept), "{percent_full}% full");
            assert!(is_compacted(percent_kept + 1), "{percent_full}% full");
        }
    }
}
