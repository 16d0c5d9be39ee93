//! The space of each group of devices that fills up on its own: a device class, or the whole store.

use std::collections::{BTreeMap, HashSet};

use kodiak_storage_api::Placement;

use super::Node;
use crate::classes;

/// The raw space of a device class, or of a store without classes.
#[derive(Default)]
pub struct Pool {
    /// The device class.
    pub class: Option<String>,
    /// Whether all its devices are up and have their data. The sizes count only those that are up.
    pub is_complete: bool,
    /// The size of the file systems.
    pub size_bytes: u64,
    /// Their free space.
    pub available_bytes: u64,
    /// What can be added until the fullest disk has only its reserve left.
    pub writable_bytes: u64,
}

/// Leaves out the devices that get no data.
pub fn of(placement: &Placement, nodes: &[Node]) -> Vec<Pool> {
    let assigned = classes::assigned(placement);
    let mut members: BTreeMap<Option<&str>, HashSet<(&str, &str)>> = BTreeMap::new();
    for device in placement.rings().flat_map(|ring| ring.devices()) {
        let key = (device.node.as_str(), device.name.as_str());
        members.entry(assigned.get(&key).copied()).or_default().insert(key);
    }

    members.retain(|class, _| classes::is_used(placement, *class));
    members.iter().map(|(class, devices)| measure(*class, devices, nodes)).collect()
}

fn measure(class: Option<&str>, members: &HashSet<(&str, &str)>, nodes: &[Node]) -> Pool {
    let mut pool = Pool { class: class.map(str::to_owned), ..Pool::default() };
    let mut complete = 0;
    let mut smallest_spare_share: f64 = 1.0;

    for node in nodes {
        let Ok(status) = &node.status else { continue };
        let mut file_systems = HashSet::new();
        for device in &status.devices {
            if device.failed || !members.contains(&(node.name.as_str(), device.name.as_str())) {
                continue;
            }
            complete += usize::from(device.missing == 0);
            if !file_systems.insert(status.report.file_systems.get(&device.name).ok_or(&device.name)) {
                continue;
            }

            pool.size_bytes += device.total;
            pool.available_bytes += device.available;
            let spare = status.report.spare_bytes.get(&device.name).copied().unwrap_or(device.available);
            smallest_spare_share = smallest_spare_share.min(spare as f64 / device.total.max(1) as f64);
        }
    }

    pool.is_complete = complete == members.len();
    // Devices get data in proportion to their size, so the fullest one reaches its reserve first.
    pool.writable_bytes = (pool.size_bytes as f64 * smallest_spare_share) as u64;
    pool
}
