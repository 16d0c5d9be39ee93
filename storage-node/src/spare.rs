//! The space that devices have for new data.

use std::collections::BTreeMap;

use crate::engine::devices::Slot;
use crate::node::Node;

impl Node {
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
