//! How long a device takes to respond, as this process sees it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Replica;

/// A slow device gets no further blocks while so many writes to it are in progress. They hold the uploads' memory.
const MAX_BACKLOG: u32 = 8;

/// What is measured.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Access {
    /// A read from the disk. Only the device's own node measures it.
    Read,
    /// A write, from the proxy to stable storage and back.
    Write,
}

/// The calls since the last [`Latency::take`].
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct Sample {
    /// The sum of their durations, including those of the calls in progress.
    pub time: Duration,
    /// Those that have ended without a failure.
    pub completed: u32,
    /// Those that have not ended.
    pub in_progress: u32,
}

#[derive(Default, Debug)]
struct Meter {
    sample: Sample,
    since: Option<Instant>,
}

impl Meter {
    fn advance(&mut self) -> &mut Sample {
        let now = Instant::now();
        let passed = now - self.since.replace(now).unwrap_or(now);
        self.sample.time += passed * self.sample.in_progress;
        &mut self.sample
    }
}

/// The measurements of one device, and the verdict on them.
#[derive(Default, Debug)]
pub struct Latency {
    meters: [Mutex<Meter>; 2],
    is_slow: AtomicBool,
}

/// Measures one call until it is dropped.
#[derive(Debug)]
pub struct Stopwatch {
    latency: Arc<Latency>,
    access: Access,
    has_failed: bool,
}

impl Latency {
    /// Begins to measure a call.
    pub fn begin(self: Arc<Self>, access: Access) -> Stopwatch {
        self.meters[access as usize].lock().advance().in_progress += 1;
        Stopwatch { latency: self, access, has_failed: false }
    }

    /// Returns the current sample, and begins the next.
    pub fn take(&self, access: Access) -> Sample {
        let mut meter = self.meters[access as usize].lock();
        let next = Sample { in_progress: meter.sample.in_progress, ..Sample::default() };
        std::mem::replace(meter.advance(), next)
    }

    /// Records whether the device is much slower than its peers.
    pub fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }
}

impl Stopwatch {
    /// Ends a call that has failed. A quick refusal must not make a device look fast.
    pub fn fail(mut self) {
        self.has_failed = true;
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let mut meter = self.latency.meters[self.access as usize].lock();
        let sample = meter.advance();
        sample.in_progress -= 1;
        sample.completed = sample.completed.saturating_add((!self.has_failed).into());
    }
}

impl Replica {
    /// Whether the device is much slower than its peers, so that requests should not wait for it.
    pub fn is_slow(&self) -> bool {
        self.node.latency(self.device).is_some_and(|latency| latency.is_slow.load(Ordering::Relaxed))
    }

    /// Whether the device is slow, and has as many writes in progress as it may.
    pub fn is_backlogged(&self) -> bool {
        self.node.latency(self.device).is_some_and(|latency| {
            latency.is_slow.load(Ordering::Relaxed)
                && latency.meters[Access::Write as usize].lock().sample.in_progress >= MAX_BACKLOG
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_counts_while_it_runs_and_a_failure_completes_nothing() {
        let latency = Arc::new(Latency::default());
        let take = || {
            let Sample { time, completed, in_progress } = latency.take(Access::Write);
            (time.as_secs(), completed, in_progress)
        };
        let [first, second] = [(); 2].map(|()| latency.clone().begin(Access::Write));

        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(take(), (6, 0, 2));
        drop(first);
        tokio::time::advance(Duration::from_secs(1)).await;
        second.fail();
        assert_eq!(take(), (1, 1, 0));
        assert_eq!(latency.take(Access::Read).time, Duration::ZERO);
    }
}
