//! The health of one device, shared by everything that uses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use kodiak_storage_api::{Latency, NodeError};
use parking_lot::Mutex;

use crate::engine::deadline::{Deadline, HUNG_TICKS};
use crate::engine::recover::bad_sectors::BadSectors;
use crate::replica::audit::suspects::Suspects;

/// How far a device has failed, mildest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Failure {
    /// The index rejects writes but the log is intact. The node reopens the device.
    Stalled = 1,
    /// A write or sync failed. The device serves only reads until it is attached again.
    ReadOnly = 2,
    /// The device serves nothing until it is attached again.
    Out = 3,
}

/// Whether a device has failed, and why.
pub struct Health {
    /// The device's name.
    pub name: String,
    /// Whether its disk responds. That is independent of a [`Failure`].
    pub deadline: Deadline,
    /// How long its reads and this process's writes take.
    pub latency: Arc<Latency>,
    /// What replays have skipped since the device was opened.
    pub bad_sectors: Mutex<BadSectors>,
    /// The items that reads have failed on.
    pub suspects: Suspects,
    /// Zero or a [`Failure`]. Changed only while `reason` is locked.
    level: AtomicU8,
    reason: Mutex<Option<String>>,
    suspect: AtomicBool,
    failures: AtomicU64,
    catch_up_requests: AtomicU64,
    /// [`Health::catch_up_causes`] at the start of the last catch-up.
    caught_up: AtomicU64,
    /// The same for the last one that reached every peer and copied everything.
    fully_caught_up: AtomicU64,
}

impl Health {
    /// The health of a working device.
    pub fn new(name: &str) -> Health {
        Health {
            name: name.to_owned(),
            deadline: Deadline::default(),
            latency: Arc::default(),
            bad_sectors: Mutex::default(),
            suspects: Suspects::default(),
            level: 0.into(),
            reason: Mutex::new(None),
            suspect: false.into(),
            failures: 0.into(),
            catch_up_requests: 1.into(),
            caught_up: 0.into(),
            fully_caught_up: 0.into(),
        }
    }

    /// The current failure, if any.
    pub fn failure(&self) -> Option<Failure> {
        match self.level.load(Ordering::Acquire) {
            0 => None,
            1 => Some(Failure::Stalled),
            2 => Some(Failure::ReadOnly),
            _ => Some(Failure::Out),
        }
    }

    /// Whether the device accepts writes.
    pub fn is_ok(&self) -> bool {
        self.failure().is_none() && !self.deadline.is_hung()
    }

    /// How often the device has failed. Each failure may have lost what its index had not flushed.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Acquire)
    }

    /// Whether the device may have missed writes, and has not looked for them yet.
    pub fn is_catching_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire) < self.catch_up_causes()
    }

    /// Asks for a catch-up that begins after this call.
    pub fn request_catch_up(&self) {
        self.catch_up_requests.fetch_add(1, Ordering::AcqRel);
    }

    /// Counts the device's start, its failures and the requests to catch up.
    pub fn catch_up_causes(&self) -> u64 {
        self.failures() + self.catch_up_requests.load(Ordering::Acquire)
    }

    /// Records a catch-up that covers the first so many [causes](Health::catch_up_causes).
    pub fn set_caught_up(&self, causes: u64) {
        self.caught_up.store(causes, Ordering::Release);
    }

    /// Records that such a catch-up has left nothing out.
    pub fn set_fully_caught_up(&self, causes: u64) {
        self.fully_caught_up.store(causes, Ordering::Release);
    }

    /// Whether a catch-up that covers so many causes has left nothing out.
    pub fn has_fully_caught_up(&self, causes: u64) -> bool {
        self.fully_caught_up.load(Ordering::Acquire) >= causes
    }

    /// What failed and what the operator should do.
    pub fn reason(&self) -> Option<String> {
        let hung = || {
            format!("its disk has not responded for {HUNG_TICKS} s. It returns to service when the disk does")
        };
        self.reason.lock().clone().or_else(|| self.deadline.is_hung().then(hung))
    }

    /// Advances the device's deadline by one tick.
    pub fn tick(&self) {
        if self.deadline.tick() {
            self.failures.fetch_add(1, Ordering::AcqRel);
            tracing::error!(device = self.name, reason = self.reason(), "device failed");
        }
    }

    /// The response to a call that the failure prevents.
    pub fn refusal(&self) -> NodeError {
        let reason = self.reason().unwrap_or_else(|| "it is being reopened".into());
        NodeError::Unavailable(format!("device {} has failed: {reason}", self.name))
    }

    /// Records a failure, unless one that is at least as severe is already recorded.
    pub fn fail(&self, failure: Failure, reason: String) {
        if self.record(failure, &reason) {
            tracing::error!(device = self.name, ?failure, reason, "device failed");
        }
    }

    /// Like [`Health::fail`], without the log message. Returns whether anything changed.
    pub fn record(&self, failure: Failure, reason: &str) -> bool {
        let mut current = self.reason.lock();
        let is_worse = self.failure() < Some(failure);
        if is_worse {
            *current = Some(reason.to_owned());
            self.failures.fetch_add(1, Ordering::AcqRel);
            self.level.store(failure as u8, Ordering::Release);
        }
        is_worse
    }

    /// Replaces the reason of a device that is out.
    pub fn explain(&self, reason: &str) {
        let mut current = self.reason.lock();
        if self.failure() == Some(Failure::Out) && current.as_deref() != Some(reason) {
            tracing::error!(device = self.name, reason, "device stays out");
            *current = Some(reason.to_owned());
        }
    }

    /// Records that the index rejects writes.
    pub fn stall(&self, error: &NodeError) {
        let advice = "The node reopens it when file descriptors and disk space are available";
        self.fail(Failure::Stalled, format!("the index rejects writes ({error}). {advice}"));
    }

    /// Records a failed write or sync.
    pub fn write_failed(&self, error: &std::io::Error) {
        let advice = super::advice_for(&error.to_string());
        self.fail(Failure::ReadOnly, format!("a write failed ({error}). {advice}"));
    }

    /// Clears [`Failure::Stalled`] after the device was reopened. Other failures remain.
    pub fn reopened(&self) {
        let mut reason = self.reason.lock();
        if self.failure() == Some(Failure::Stalled) {
            *reason = None;
            self.level.store(0, Ordering::Release);
        }
    }

    /// Requests a write probe, after an error that may mean that the whole device is dead.
    pub fn suspect(&self) {
        self.suspect.store(true, Ordering::Release);
    }

    /// Whether a probe was requested since the last call.
    pub fn take_suspicion(&self) -> bool {
        self.suspect.swap(false, Ordering::AcqRel)
    }
}
