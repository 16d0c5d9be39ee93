//! Each device's monitor thread closes it when it fails, and reopens it when its index has stalled. One watchdog
//! thread, which touches no disk, finds devices that hang.
//!
//! RocksDB treats most I/O errors in a flush or compaction as fatal, `EMFILE` included, and then rejects writes
//! until the database is opened again. Reopening discards the memtables, which the logs restore as after a crash.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::engine::deadline;
use crate::engine::devices::{Devices, Slot};
use crate::engine::health::Failure;
use crate::engine::index::Index;
use crate::startup::Opener;

const TICK: Duration = Duration::from_millis(250);
/// The longest pause between two attempts to reopen a device.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long one attempt waits for calls in progress to release the old index.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Advances the devices' deadlines until the sender of `stopped` is dropped.
pub fn watchdog(devices: &Devices, stopped: &Receiver<()>) {
    while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(deadline::TICK) {
        for slot in devices.numbered() {
            slot.health.tick();
            if let Some(device) = slot.running().filter(|_| slot.health.deadline.is_hung()) {
                device.refuse_queued();
            }
        }
    }
}

/// Watches a device until it is out, or the sender of `stopped` is dropped.
pub fn run(opener: &Opener, slot: &Slot, stopped: &Receiver<()>) {
    let mut watch = Watch::default();
    while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(TICK) {
        if slot.health.deadline.is_hung() {
            resume(opener, slot);
            continue;
        }
        check(slot);
        match slot.health.failure() {
            Some(Failure::Out) => {
                watch.closing = close(slot).or(watch.closing.take());
                if watch.drain() {
                    return;
                }
            }
            Some(Failure::Stalled) => watch.reopen(opener, slot),
            Some(Failure::ReadOnly) | None => {}
        }
    }
}

/// Puts a hung device back into service, once its disk responds and it has caught up with the rings.
fn resume(opener: &Opener, slot: &Slot) {
    let deadline = &slot.health.deadline;
    if !deadline.has_drained() {
        return;
    }
    let Some(lasting) = slot.lasting() else { return deadline.clear() };
    lasting.folder.probe();
    let oldest = || slot.deferred.lock().first().cloned();
    while let Some(assignments) = oldest() {
        if lasting.adopt(&assignments).is_err() {
            return;
        }
        slot.deferred.lock().remove(0);
    }
    let device = slot.running().filter(|_| slot.health.failure() != Some(Failure::Out));
    let resumed = opener.catch_up(device.as_ref().map(|device| &*device.shared), || {
        let deferred = slot.deferred.lock();
        if deferred.is_empty() {
            deadline.clear();
            tracing::info!(device = slot.settings.name, "the disk responds again");
        }
    });
    if let Err(error) = resumed {
        slot.health.fail(Failure::Out, error.to_string());
    }
}

fn check(slot: &Slot) {
    let Some(lasting) = slot.lasting() else { return };
    lasting.folder.check_presence();
    lasting.folder.measure();
    if slot.health.take_suspicion() {
        lasting.folder.probe();
    }
    let Some(device) = slot.device() else { return };
    if let Some(path) = device.shared.applier.volumes.vanished() {
        lasting.folder.vanished(&format!("{} is missing", path.display()));
    }
    if slot.health.is_ok()
        && let Err(error) = device.shared.applier.index.check_writable()
    {
        slot.health.stall(&error);
    }
    if device.shared.applier.index.has_damage() || lasting.folder.index_has_vanished() {
        slot.health
            .fail(Failure::Stalled, "the index is damaged. The node is rebuilding it from the log".into());
    }
    if slot.health.is_ok() {
        device.ceiling.keep_ahead(&device.shared.clock);
        device.note_log_end();
    }
}

/// Stops a device's writer. Returns its index, which closes with its last reference.
fn close(slot: &Slot) -> Option<Arc<Index>> {
    let device = slot.remove()?;
    let index = device.shared.applier.index.clone();
    if slot.health.failure() == Some(Failure::Out) {
        index.abandon();
    }
    device.stop();
    device.join();
    let volumes = &device.shared.applier.volumes;
    *slot.segments.lock() = volumes.all().iter().map(|volume| volumes.path(volume.number)).collect();
    Some(index)
}

/// The progress of reopening one device.
#[derive(Default)]
struct Watch {
    /// The old index, while calls in progress still use it.
    closing: Option<Arc<Index>>,
    last_attempt: Option<Instant>,
    pause: Duration,
}

impl Watch {
    fn reopen(&mut self, opener: &Opener, slot: &Slot) {
        let Some(lasting) = slot.lasting() else { return };
        let since = self.last_attempt.map_or(Duration::MAX, |at| at.elapsed());
        // A stalled device still serves reads, so it stays open until reopening is likely to succeed.
        if since < self.pause
            || !lasting.folder.has_spare_descriptors()
            || slot.device().is_some_and(|device| !device.has_room_for_index())
        {
            return;
        }
        self.closing = close(slot).or(self.closing.take());
        if !self.drain() {
            return;
        }
        let name = &slot.settings.name;
        match opener.reopen(slot, lasting) {
            Ok(()) => tracing::info!(device = name, "device reopened"),
            Err(error) => {
                tracing::warn!(device = name, %error, "failed to reopen the device; will retry");
                slot.health.suspect();
            }
        }
        let is_recurring = since < 2 * LONGEST_PAUSE;
        self.pause = if is_recurring { (self.pause * 2).min(LONGEST_PAUSE) } else { TICK };
        self.last_attempt = Some(Instant::now());
    }

    /// Closes the old index on this thread, so that it is known to be closed. Returns whether it is.
    fn drain(&mut self) -> bool {
        let begun = Instant::now();
        while let Some(index) = self.closing.take() {
            self.closing = Arc::try_unwrap(index).err();
            if self.closing.is_some() {
                if begun.elapsed() > DRAIN_TIMEOUT {
                    return false;
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        true
    }
}
