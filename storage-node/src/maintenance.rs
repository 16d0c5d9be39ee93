//! Checkpoints and compaction. Devices work in parallel, and a long compaction delays no checkpoint.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kodiak_storage_api::pool::POOL;
use kodiak_storage_api::{NodeError, budget};
use parking_lot::Mutex;

use crate::engine::compact;
use crate::engine::device::Device;
use crate::engine::devices::{Devices, Slot};
use crate::engine::recover::Checkpoint;
use crate::node::NodeSettings;
use crate::parallel;

/// How often the thread looks at the devices.
const TICK: Duration = Duration::from_millis(250);
/// Writes are checkpointed after this long at the latest, so that a start stays quick.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// A nearly full device looks for garbage this many times as often as `compaction_interval` says.
const FULL_SPEEDUP: u32 = 10;
/// Read buffers are freed after one to two of these intervals without use.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// The base limit on devices that compact at once. Each can hold 16 MiB.
const COMPACTIONS: usize = 8;

/// Checkpoints and compacts the devices of a node.
pub struct Maintenance {
    devices: Arc<Devices>,
    /// Held during a checkpoint. Has the sum of the devices' failure counts at the previous one.
    failures: Mutex<u64>,
}

impl Maintenance {
    /// For these devices.
    pub fn new(devices: Arc<Devices>) -> Maintenance {
        Maintenance { devices, failures: Mutex::new(0) }
    }

    /// Flushes the indexes of the working devices and moves their checkpoints. A device that cannot be flushed
    /// keeps its checkpoint and does not hold up the others. Returns the first error.
    pub fn checkpoint(&self) -> Result<(), NodeError> {
        self.checkpoint_if(|_| true).map(drop)
    }

    /// Returns whether every working device was ready.
    fn checkpoint_if(&self, is_ready: fn(&Device) -> bool) -> Result<bool, NodeError> {
        let mut failures = self.failures.lock();
        let slots: Vec<&Slot> = self.devices.numbered().collect();
        for device in self.devices.open() {
            // A device that hangs here is left out below.
            let _ = device.detached(|device| {
                device.folder.check_presence();
                Ok(())
            });
        }
        let working: Vec<Option<Arc<Device>>> = slots.iter().map(|slot| slot.writable()).collect();
        let position = |device: &Arc<Device>| Checkpoint::at(*device.shared.applied.lock());
        // Compaction's copies must be before the position, so the segments are taken first.
        let evacuated: Vec<_> = working.iter().flatten().map(|device| device.evacuated_volumes()).collect();
        let applied: Vec<_> = working.iter().map(|device| device.as_ref().map(position)).collect();
        let delivered: Vec<_> =
            working.iter().flatten().map(|device| device.shared.directories.take_delivered()).collect();
        let flushes: Vec<_> = working.iter().flatten().zip(evacuated).collect();
        let saved = parallel::map(&flushes, |(device, evacuated)| {
            let (applied, evacuated) = (applied.clone(), evacuated.clone());
            device.detached(move |device| {
                if !is_ready(device) {
                    return Ok(false);
                }
                device.checkpoint(&applied)?;
                device.remove_volumes(&evacuated).map(|()| true)
            })
        });
        let all_flushed = !saved.contains(&Ok(false));
        let mut result = saved.into_iter().try_for_each(|saved| saved.map(drop));
        // Container totals were sent to accounts on any of the devices, and are only in that device's index.
        let now = slots.iter().map(|slot| slot.health.failures()).sum();
        let are_durable = std::mem::replace(&mut *failures, now) == now && all_flushed && result.is_ok();
        for (device, delivered) in working.iter().flatten().zip(delivered) {
            if are_durable {
                result = result.and(
                    device.detached(move |device| device.shared.directories.forget_delivered(&delivered)),
                );
            } else {
                device.shared.directories.deliver_again(delivered);
            }
        }
        result.map(|()| all_flushed)
    }

    /// Compacts the segments that are worth it, at most at `rate` bytes a second.
    pub fn compact(self: &Arc<Self>, rate: u64) {
        self.devices.slots().filter_map(Slot::writable).for_each(|device| self.compact_device(&device, rate));
    }

    fn compact_device(self: &Arc<Self>, device: &Arc<Device>, rate: u64) {
        let maintenance = self.clone();
        // The watchdog reports a device that hangs.
        let _ = device.detached(move |device| {
            compact::compact_device(device, rate, &|| _ = maintenance.try_checkpoint());
            Ok(())
        });
    }

    /// See [`Device::mark_synced`]. A failure loses nothing.
    pub fn mark_synced(&self) {
        let devices: Vec<_> = self.devices.slots().filter_map(Slot::writable).collect();
        parallel::map(&devices, |device| device.detached(Device::mark_synced));
    }

    /// Runs until the sender of `stopped` is dropped. `replayed`: start-up has replayed log records.
    pub fn run(self: &Arc<Self>, settings: &NodeSettings, stopped: &Receiver<()>, replayed: bool) {
        let applied = |slot: &Slot| slot.device().map_or((0, 0), |device| *device.shared.applied.lock());
        let positions = || self.devices.numbered().map(applied).collect::<Vec<_>>();
        let (mut last, mut at) = (positions(), Instant::now());
        // Otherwise each of several crashes in a row would replay more than the one before.
        let mut is_owed = replayed && !self.try_checkpoint();
        let (mut compacted, mut trimmed) = (Instant::now(), Instant::now());
        let mut compactions = Compactions::default();
        let interval = Duration::from_secs(settings.compaction_interval);
        let mut full_compacted = Instant::now();
        while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(TICK) {
            let now = positions();
            let far = last.iter().zip(&now).any(|(old, new)| {
                old.0 != new.0 && new.1 > settings.checkpoint_bytes / 4
                    || old.0 == new.0 && new.1.saturating_sub(old.1) > settings.checkpoint_bytes
            });
            let is_pressed = || {
                !is_owed
                    && self
                        .devices
                        .slots()
                        .filter_map(Slot::writable)
                        .any(|it| it.is_index_outgrowing_space())
            };
            if far
                || now != last && is_pressed()
                || (now != last || is_owed) && at.elapsed() > CHECKPOINT_INTERVAL
            {
                self.mark_synced();
                let now = positions();
                is_owed = !self.try_checkpoint();
                (last, at) = (now, Instant::now());
            }
            if compacted.elapsed() > interval {
                self.devices.slots().for_each(|slot| compactions.request(slot));
                compacted = Instant::now();
            } else if full_compacted.elapsed() > interval / FULL_SPEEDUP {
                let is_full = |slot: &&Slot| slot.device().is_some_and(|device| device.is_nearly_full());
                self.devices.slots().filter(is_full).for_each(|slot| compactions.request(slot));
                full_compacted = Instant::now();
            }
            if compactions.advance(self, settings.compaction_rate) {
                // A segment without live records moves no position, but only a checkpoint deletes it.
                let mut writable = self.devices.slots().filter_map(Slot::writable);
                is_owed |= writable.any(|device| !device.evacuated_volumes().is_empty());
            }
            if trimmed.elapsed() > TRIM_INTERVAL {
                POOL.trim();
                trimmed = Instant::now();
            }
        }
        compactions.running.into_iter().for_each(|(_, thread)| _ = thread.join());
    }

    /// Skips devices whose flush would fail, because that stalls the index. Returns whether nothing is left to do.
    pub fn try_checkpoint(&self) -> bool {
        let is_ready = |device: &Device| device.has_room_for_index() && device.folder.has_spare_descriptors();
        self.checkpoint_if(is_ready).inspect_err(|error| tracing::error!(%error, "checkpoint failed"))
            == Ok(true)
    }
}

/// The devices that are being compacted in the background, or wait for their turn.
#[derive(Default)]
struct Compactions<'a> {
    waiting: VecDeque<&'a Slot>,
    running: Vec<(&'a Slot, JoinHandle<()>)>,
}

impl<'a> Compactions<'a> {
    fn request(&mut self, slot: &'a Slot) {
        if !self
            .waiting
            .iter()
            .chain(self.running.iter().map(|(slot, _)| slot))
            .any(|other| other.index == slot.index)
        {
            self.waiting.push_back(slot);
        }
    }

    /// Starts the next devices. Returns whether any has finished.
    fn advance(&mut self, maintenance: &Arc<Maintenance>, rate: u64) -> bool {
        let finished = self.running.extract_if(.., |(_, thread)| thread.is_finished()).count();
        while self.running.len() < budget::for_transfers(COMPACTIONS)
            && let Some(slot) = self.waiting.pop_front()
        {
            let Some(device) = slot.writable() else { continue };
            let maintenance = maintenance.clone();
            match std::thread::Builder::new()
                .name("compaction".into())
                .spawn(move || maintenance.compact_device(&device, rate))
            {
                Ok(thread) => self.running.push((slot, thread)),
                Err(error) => tracing::warn!(%error, "failed to start a compaction; will retry"),
            }
        }
        finished > 0
    }
}
