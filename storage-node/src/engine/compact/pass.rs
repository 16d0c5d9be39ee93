//! One pass of compaction over a device.

use kodiak_storage_api::NodeError;
use tokio::sync::oneshot;

use super::policy::{Policy, Segment};
use super::{Cut, Scope, evacuate, steps};
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::group::Request;
use crate::engine::volume::FIRST_NEEDLE;

/// What the compaction of each segment needs.
pub(super) struct Pass<'a> {
    pub device: &'a Device,
    /// Bytes a second. 0 means no limit.
    pub rate: u64,
    /// Takes a checkpoint if that is possible now, which frees what has been evacuated.
    pub checkpoint: &'a dyn Fn(),
}

/// How the compaction of a segment has ended.
pub(super) enum Outcome {
    Done,
    /// Damage or a shutdown has left it unknown whether the segment is still needed.
    Kept,
}

/// Compacts the segments of a device that are worth it, at most at `rate` bytes a second. 0 means no limit.
pub fn compact_device(device: &Device, rate: u64, checkpoint: &dyn Fn()) {
    let pass = Pass { device, rate, checkpoint };
    let result = pass.run();

    // Nothing more can be freed for now, and further deletes may change that. They must leave space for a checkpoint.
    if pass.free().is_ok_and(|free| device.reserve.is_starving(free) && free / 2 > device.space_for_index()) {
        device.reserve.renew_deletes();
    }

    let failure = result.err().filter(|_| !device.stopping());
    let mut last = device.compaction_failure.lock();
    if let Some(error) = failure.as_ref().filter(|_| failure != *last) {
        tracing::warn!(device = device.shared.name, %error, "compaction failed; will retry");
    }
    *last = failure;
}

impl Pass<'_> {
    /// Continues after a segment has failed, because the next one may need less space. Returns the first error.
    fn run(&self) -> Result<(), NodeError> {
        let device = self.device;
        if device.is_nearly_full() && !device.evacuated_volumes().is_empty() {
            (self.checkpoint)();
            self.settle_space();
        }

        let segments = Segment::all(device);
        let policy = Policy::of(device, &segments, self.free()?);
        let with_metadata = policy.take_survey_turn(device, &segments);
        let hoped = |segment: &Segment| if with_metadata { segment.at_best() } else { *segment };

        let mut candidates: Vec<&Segment> = segments.iter().filter(|it| policy.accepts(hoped(it))).collect();
        // A survey is no reason to close the open segment early while there is plenty of space.
        candidates.retain(|it| !it.is_open || policy.is_tight() || policy.accepts(**it));
        candidates.sort_by(|a, b| b.garbage_share().total_cmp(&a.garbage_share()));

        let mut result = Ok(());
        for segment in candidates {
            if device.stopping() || !device.shared.health.is_ok() {
                break;
            }
            // Each compacted segment makes the next one less urgent.
            let policy = Policy::of(device, &segments, self.free()?);
            if policy.accepts(hoped(segment)) && device.may_compact(segment.number) {
                result = result.and(self.compact(*segment, policy));
                // Only now is the segment's file closed.
                if policy.is_tight() {
                    self.settle_space();
                }
            }
        }
        result
    }

    fn compact(&self, segment: Segment, policy: Policy) -> Result<(), NodeError> {
        let device = self.device;
        if segment.is_open {
            self.seal(segment.number)?;
        }
        let Some(volume) = device.shared.applier.volumes.get(segment.number) else { return Ok(()) };
        let len = volume.file.size().map_err(|error| fault::response(&error))?;

        // The length decides, because the counters can overstate the garbage after a crash.
        let fits = len <= self.free()? / steps::BUDGET_DIVISOR;
        let outcome = if !(fits && policy.accepts(segment)) {
            steps::compact(self, &volume, policy, fits)?
        } else if evacuate(self, &volume, Scope { offsets: FIRST_NEEDLE..len, synced: 0 })? {
            device.evacuated(Cut::whole(segment.number));
            if policy.is_tight() {
                (self.checkpoint)();
            }
            Outcome::Done
        } else {
            Outcome::Kept
        };

        if matches!(outcome, Outcome::Kept) && !device.stopping() {
            tracing::error!(
                device = device.shared.name,
                volume = segment.number,
                "keeping a damaged log segment"
            );
            device.postpone_compaction(segment.number);
        }
        Ok(())
    }

    /// Closes the open segment. On a quiet device it might otherwise never fill up.
    fn seal(&self, number: u32) -> Result<(), NodeError> {
        let (done, response) = oneshot::channel();
        self.device.send_blocking(Request::Seal(number, done))?;
        response.blocking_recv().unwrap_or(Err(NodeError::Unavailable("stopped".into())))
    }

    /// Makes [`Pass::free`] show what a checkpoint has freed.
    pub fn settle_space(&self) {
        self.device.shared.applier.volumes.settle_space();
    }

    /// The free bytes of the file system.
    pub fn free(&self) -> Result<u64, NodeError> {
        self.device.space().map(|space| space.available).map_err(|error| fault::response(&error))
    }
}
