//! Adds, replaces and removes devices while the node serves.

use std::sync::atomic::Ordering;

use kodiak_storage_api::{DeviceIndex, NodeError};

use super::{DeviceSettings, FailedDevice, Node, OpenError};
use crate::engine::devices::Slot;
use crate::engine::health::Failure;
use crate::monitor;

impl Node {
    /// The blocking threads that each device can occupy. A runtime needs more, or a hung disk takes them all.
    pub const THREADS_PER_DEVICE: usize = crate::engine::deadline::READ_THREADS;

    /// Opens a device under a new index, in place of any device of that name. It serves once [`Node::adopt`] has
    /// given it its partitions. Blocks.
    ///
    /// # Errors
    /// When the device cannot be opened. It then counts as failed.
    pub fn attach(&self, settings: &DeviceSettings) -> Result<(), OpenError> {
        self.close(&settings.name, "it is being reopened");
        let slot = self.opener.add_slot(settings)?;
        let (opener, disk, index) = (self.opener.clone(), self.disk.clone(), slot.index);
        let opened =
            slot.health.detached(move || Ok(opener.open_slot(opener.context.devices.slot(index)?, disk)));
        let opened = opened.unwrap_or_else(|error| Err(OpenError::index(&settings.name, &error)));
        self.begin_positions();
        let watched = self.monitor(index).map_err(|error| OpenError::index(&settings.name, &error));
        opened
            .and(watched)
            .inspect_err(|error| slot.health.fail(Failure::Out, format!("cannot be opened ({error})")))
    }

    /// Closes a device and forgets it. No ring may name it. Blocks.
    ///
    /// # Errors
    /// When the listing entries from its log cannot be made durable on the other devices.
    pub fn detach(&self, name: &str) -> Result<(), NodeError> {
        let Some(slot) = self.devices.named(name) else { return Ok(()) };
        self.checkpoint()?;
        self.close(name, "it was removed");
        slot.is_retired.store(true, Ordering::Release);
        self.opener.catch_up(None, || ()).map_err(|error| NodeError::Unavailable(error.to_string()))
    }

    /// Whether a device needs [`Node::attach`] to return, and its folder has all the log segments that it had. Blocks.
    pub fn may_return(&self, name: &str) -> bool {
        let Some(slot) = self.devices.named(name).filter(|slot| !slot.health.deadline.is_hung()) else {
            return false;
        };
        let is_closed = self.monitors.lock().get(&slot.index).is_none_or(|monitor| monitor.is_finished());
        match slot.health.failure() {
            Some(Failure::ReadOnly) => true,
            Some(Failure::Out) => {
                is_closed && slot.segments.lock().clone().iter().all(|segment| segment.exists())
            }
            Some(Failure::Stalled) | None => false,
        }
    }

    /// Updates the reason of a device that is out, for example when a wrong disk is mounted in its place.
    pub fn explain_failure(&self, device: &FailedDevice) {
        if let Some(slot) = self.devices.named(&device.name) {
            slot.health.explain(&device.reason);
        }
    }

    /// The devices that are too full to finish their backfill.
    pub fn stalled_devices(&self) -> Vec<String> {
        self.devices
            .slots()
            .filter(|slot| slot.device().is_some_and(|it| it.is_full() && !it.held.missing().is_empty()))
            .map(|slot| slot.settings.name.clone())
            .collect()
    }

    /// The folders of hung devices, including detached ones. When their stuck calls go on, they still use these paths.
    pub fn hung_folders(&self) -> Vec<std::path::PathBuf> {
        self.devices
            .numbered()
            .filter(|slot| slot.health.deadline.is_hung())
            .map(|slot| slot.settings.path.clone())
            .collect()
    }

    fn close(&self, name: &str, reason: &str) {
        if let Some(slot) = self.devices.named(name) {
            slot.health.record(Failure::Out, reason);
            self.join_monitor(slot);
        }
    }

    pub(super) fn monitor(&self, index: DeviceIndex) -> std::io::Result<()> {
        let (opener, stopped) = (self.opener.clone(), self.stopped.clone());
        let thread = std::thread::Builder::new().name("monitor".into()).spawn(move || {
            if let Ok(slot) = opener.context.devices.slot(index) {
                monitor::run(&opener, slot, &stopped);
            }
        })?;
        self.monitors.lock().insert(index, thread);
        Ok(())
    }

    pub(super) fn join_monitor(&self, slot: &Slot) {
        let monitor = self.monitors.lock().remove(&slot.index);
        monitor.into_iter().for_each(|monitor| slot.health.join(monitor));
    }
}
