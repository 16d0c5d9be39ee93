//! The space that devices have for new data.

use std::collections::BTreeMap;

use crate::engine::devices::Slot;
use crate::engine::reserve::Reserve;
use crate::node::Node;

impl Node {
    /// The bytes that data can take on a file system of `total` bytes. `reserve` is the setting of that name.
    pub fn capacity_of(total: u64, reserve: Option<u64>) -> u64 {
        total.saturating_sub(Reserve::new(reserve, total).base())
    }

    /// The names of the working devices whose file systems had almost no free inodes when they were last measured.
    pub fn devices_without_inodes(&self) -> Vec<String> {
        let devices = self.devices.slots().filter_map(Slot::writable);
        devices
            .filter(|device| device.folder.lacks_inodes())
            .map(|device| device.shared.name.clone())
            .collect()
    }

    /// The free bytes above the reserve of each working device, by name, as last measured. Devices that share a file
    /// system each count all of it.
    pub fn spare_bytes(&self) -> BTreeMap<String, u64> {
        let devices = self.devices.slots().filter_map(Slot::writable);
        let spare = devices.filter_map(|device| {
            let available = device.folder.last_space()?.available;
            Some((device.shared.name.clone(), available.saturating_sub(device.reserve.size())))
        });
        spare.collect()
    }
}
