//! Signs of lost data on the devices, and the files that the rest of the program keeps on them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::{BLOCK_SIZE, DeviceIndex, NodeError};

use super::Node;
use crate::engine::device::Device;
use crate::engine::devices::Slot;
use crate::engine::{compact, fault};
use crate::parallel;
use crate::replica::audit;

impl Node {
    /// Whether a device has lost log records, or was backfilled without enough replicas to prove it complete.
    pub fn needs_check(&self) -> bool {
        self.devices.open().any(|device| device.folder.is_unchecked())
    }

    /// Resets [`Node::needs_check`].
    pub async fn begin_check(&self) {
        for device in self.devices.open().collect::<Vec<_>>() {
            // A device that fails keeps its request.
            let _ = device
                .blocking(|device| {
                    device.folder.set_unchecked(false);
                    Ok(())
                })
                .await;
        }
    }

    /// Counts the items of a device that have been in quarantine for at least `age`.
    pub async fn quarantined(&self, device: DeviceIndex, age: Duration) -> Result<u64, NodeError> {
        let device = self.at(device)?;
        let now = device.shared.clock.wall_micros().max(device.shared.clock.last().micros());
        device
            .blocking(move |device| audit::quarantined(device, now.saturating_sub(age.as_micros() as u64)))
            .await
    }

    /// The marker files of devices whose logs had records that could not be identified.
    pub fn lost_record_markers(&self) -> Vec<PathBuf> {
        self.devices.open().filter_map(|device| device.folder.lost_records()).collect()
    }

    /// The log segments of only replicas that were missing or cut short at the start, and held needed data.
    pub fn lacking_segments(&self) -> Vec<PathBuf> {
        self.devices.open().flat_map(|device| device.lacking_segments()).collect()
    }

    /// Ends the devices' dependence on each other's logs for the listing entries so far. A failure only delays that.
    pub(crate) async fn flush_listings(&self) {
        let maintenance = self.maintenance.clone();
        let _ = tokio::task::spawn_blocking(move || maintenance.try_checkpoint()).await;
    }

    /// Whether a device is looking for writes that it missed during an outage.
    pub fn is_catching_up(&self) -> bool {
        self.devices.slots().any(|slot| slot.health.is_ok() && slot.health.is_catching_up())
    }

    /// Makes every device catch up. The result tells whether each working one has since compared itself with all its peers,
    /// and has copied every write from before this call.
    pub fn begin_catch_up(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let request = |slot: &Slot| {
            slot.health.request_catch_up();
            (slot.health.clone(), slot.health.catch_up_causes())
        };
        let requests: Vec<_> = self.devices.slots().map(request).collect();
        move || requests.iter().all(|(health, causes)| !health.is_ok() || health.has_fully_caught_up(*causes))
    }

    /// Updates the free space in [`Node::status`], which can otherwise be a moment old. Blocks.
    pub fn measure_space(&self) {
        for device in self.devices.open() {
            // A hung device keeps its last figure.
            let _ = device.detached(|device| {
                device.folder.measure_space();
                Ok(())
            });
        }
    }

    /// The names of the working devices that had no space for a block above their reserve when they were last measured.
    pub fn full_devices(&self) -> Vec<String> {
        let is_full = |device: &Arc<Device>| {
            let needed = device.reserve.size().saturating_add(BLOCK_SIZE as u64);
            device.folder.last_space().is_some_and(|space| space.available < needed)
        };
        let devices = self.devices.slots().filter_map(Slot::writable);
        devices.filter(is_full).map(|device| device.shared.name.clone()).collect()
    }

    /// The bytes that compaction is due to free on the working devices. Does not touch the disks.
    pub fn reclaimable_bytes(&self) -> u64 {
        self.devices
            .slots()
            .filter_map(Slot::writable)
            .map(|device| compact::reclaimable_bytes(&device))
            .sum()
    }

    /// The name of each working device whose last compaction failed, with the error.
    pub fn compaction_failures(&self) -> Vec<(String, NodeError)> {
        let failure = |device: Arc<Device>| {
            let error = device.compaction_failure.lock().clone()?;
            Some((device.shared.name.clone(), error))
        };
        self.devices.slots().filter_map(Slot::writable).filter_map(failure).collect()
    }

    /// Why indexes are on their devices instead of their configured paths.
    pub fn index_problems(&self) -> BTreeSet<String> {
        self.devices.open().filter_map(|device| device.folder.index.problem.lock().clone()).collect()
    }

    /// Replaces a file in the folder of every working device. Failures are logged. Blocks.
    pub fn copy_to_devices(&self, name: &'static str, content: &[u8]) {
        let devices: Vec<_> =
            self.devices.slots().filter(|slot| slot.health.is_ok()).filter_map(Slot::responsive).collect();
        let content: Arc<[u8]> = content.into();
        parallel::map(&devices, |device| {
            let content = content.clone();
            let written = device.detached(move |Device { folder, history, .. }| {
                history.touch();
                folder
                    .disk
                    .replace(&folder.path.join(name), &content)
                    .map_err(|error| fault::response(&error))
            });
            if let Err(error) = written {
                tracing::warn!(device = device.shared.name, %error, "failed to write {name}");
            }
        });
    }
}
