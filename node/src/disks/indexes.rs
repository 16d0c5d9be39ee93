//! Devices that stop together, because one disk holds their indexes.
//!
//! Such a disk counts for outages, but not for data loss, because an index is rebuilt from its device's log.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kodiak_ring::{Device, Ring};
use kodiak_storage_api::{Placement, Policy, Protection};

use crate::config::settings::Settings;
use crate::disks;
use crate::dispersion::survives;

/// The file systems of the `[index]` paths.
///
/// An unusable path counts too, because a device returns to it whenever the device is reopened.
#[derive(Default)]
pub struct IndexFileSystems {
    default: Option<u64>,
    devices: BTreeMap<String, u64>,
}

impl IndexFileSystems {
    /// Touches the disks.
    pub fn of(settings: &Settings) -> IndexFileSystems {
        let Some(index) = &settings.index else { return IndexFileSystems::default() };
        let of_device = |(name, path): (&String, &PathBuf)| Some((name.clone(), disks::file_system(path)?));
        IndexFileSystems {
            default: index.path.as_deref().and_then(disks::file_system),
            devices: index.devices.iter().filter_map(of_device).collect(),
        }
    }

    /// A number for each device, from its own file system. Devices that need any disk in common get the same one.
    ///
    /// The result is empty if no index needs another disk than its device does.
    pub fn outage_groups(&self, file_systems: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
        if self.default.is_none() && self.devices.is_empty() {
            return BTreeMap::new();
        }

        let mut has_index_disk = false;
        let mut needed = Vec::new();
        for (device, file_system) in file_systems {
            let mut own = disks::under(*file_system);
            let index = self.devices.get(device).copied().or(self.default);
            for disk in index.into_iter().flat_map(disks::under) {
                has_index_disk |= own.insert(disk);
            }
            needed.push(own);
        }
        if !has_index_disk {
            return BTreeMap::new();
        }
        file_systems.keys().cloned().zip(disks::lowest_connected(&needed)).collect()
    }
}

/// The disks of [`Placement::tolerance`], if a failed disk stops a whole outage group. `None` if no device has a group.
pub(crate) fn disks_survived(
    placement: &Placement,
    policy: &Policy,
    group: impl Fn(&Device) -> Option<u64>,
) -> Option<usize> {
    placement.rings().flat_map(Ring::devices).find_map(&group)?;

    let of_ring = |ring: &Ring, replicas: usize, needed: usize| {
        let of_partition = |partition| {
            let devices = ring.primaries(partition).take(replicas);
            survives(devices.map(|it| (&it.node, group(it).ok_or(it.id))), needed)
        };
        ring.all_partitions().map(of_partition).min()
    };
    let of_majority = |ring: &Ring, replicas: usize| of_ring(ring, replicas, replicas / 2 + 1);
    let fragments = match policy.protection {
        Protection::Replicated => 1,
        Protection::Erasure(code) => code.data(),
    };

    let listings = [&placement.accounts, &placement.containers].map(|it| of_majority(it, it.replicas()));
    let records = placement.objects.first().into_iter().chain([policy]);
    let records = records.map(|it| placement.record_holder(it));
    let records = records.map(|it| of_majority(&it.ring, it.record_replicas()));
    let blocks = of_ring(&policy.ring, policy.ring.replicas(), fragments);
    records.chain(listings).chain([blocks]).flatten().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel knows no disks under these numbers, so each counts as one.
    fn groups(default: Option<u64>, of_d3: Option<u64>) -> Vec<u64> {
        let file_systems = [("d1", 1), ("d2", 2), ("d3", 3)].map(|(name, disk)| (name.to_owned(), disk));
        let devices = of_d3.map(|disk| ("d3".to_owned(), disk)).into_iter().collect();
        IndexFileSystems { default, devices }.outage_groups(&file_systems.into()).into_values().collect()
    }

    #[test]
    fn devices_that_need_a_common_disk_stop_together() {
        assert_eq!(groups(Some(8), None), [1, 1, 1]);
        assert_eq!(groups(Some(8), Some(9)), [1, 1, 3]);
        assert_eq!(groups(None, Some(2)), [1, 2, 2], "an index on another device's disk");
        assert!(groups(None, Some(3)).is_empty(), "an index on its device's disk");
    }
}
