//! Groups a node's devices by the disk that holds them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use kodiak_storage_api::Placement;

use super::Node;
use crate::finding::{Code, Finding};
use crate::report::Location;

/// A disk, with all the devices on it.
#[derive(Default)]
pub struct Disk {
    /// The node's name.
    pub node: String,
    /// The devices' names. Empty if the node is down.
    pub devices: Vec<String>,
    /// Why the device has failed or the node is down.
    pub problem: Option<String>,
    /// The size of the devices' file systems.
    pub size_bytes: u64,
    /// Their free space.
    pub available_bytes: u64,
    /// The device class, if one is assigned.
    pub class: Option<String>,
    /// The partition replicas that belong on it.
    pub partitions: u64,
    /// Those that wait for backfill.
    pub missing_partitions: u64,
    /// Where the devices are, as far as the node says.
    pub locations: Vec<Location>,
}

/// A failed device, and a node that is down, each get an entry of their own.
pub fn of(placement: &Placement, node: &Node) -> Vec<Disk> {
    let new = |problem: Option<&str>| Disk {
        node: node.name.clone(),
        problem: problem.map(str::to_owned),
        ..Disk::default()
    };
    let (devices, report) = match &node.status {
        Ok(status) => (&status.devices, &status.report),
        Err(problem) => return vec![new(Some(problem))],
    };
    let classes = crate::classes::assigned(placement);
    let (mut disks, mut file_systems) = (BTreeMap::new(), HashSet::new());
    for device in devices {
        let name = &device.name;
        let problem = device.failed.then(|| report.failure(name));
        let id = report.disks.get(name).filter(|_| !device.failed).ok_or(name);
        let disk = disks.entry(id).or_insert_with(|| new(problem));
        disk.devices.push(name.clone());
        disk.locations.extend(report.locations.get(name).cloned());
        disk.class = classes.get(&(node.name.as_str(), name.as_str())).map(|class| (*class).to_owned());
        if !device.failed {
            let holdings = node.holdings().iter().filter(|holding| holding.device == *name);
            let held: usize = holdings.map(|holding| holding.whole.len() + holding.lacking.len()).sum();
            disk.partitions += held.max(device.missing) as u64;
            disk.missing_partitions += device.missing as u64;
        }
        if !device.failed && file_systems.insert(report.file_systems.get(name).ok_or(name)) {
            disk.size_bytes += device.total;
            disk.available_bytes += device.available;
        }
    }
    disks.into_values().collect()
}

/// A finding for each disk that holds several replicas or fragments of one partition.
pub fn shared(placement: &Placement, nodes: &[Node]) -> Vec<Finding> {
    let mut disks = HashMap::new();
    for node in nodes {
        let Ok(status) = &node.status else { continue };
        let working =
            status.report.disks.iter().filter(|(name, _)| !status.report.failures.contains_key(*name));
        disks.extend(working.map(|(name, disk)| ((node.name.as_str(), name.as_str()), *disk)));
    }

    let mut sharing: BTreeMap<(&str, u64), BTreeSet<&str>> = BTreeMap::new();
    for ring in placement.objects.iter().map(|policy| &policy.ring).chain([&placement.containers]) {
        for partition in ring.all_partitions() {
            let mut seen = BTreeMap::new();
            for device in ring.primaries(partition) {
                let Some(disk) = disks.get(&(device.node.as_str(), device.name.as_str())) else { continue };
                let disk = (device.node.as_str(), *disk);
                if let Some(other) = seen.insert(disk, device.name.as_str()) {
                    sharing.entry(disk).or_default().extend([other, device.name.as_str()]);
                }
            }
        }
    }

    let findings = sharing.into_iter().map(|((node, _), devices)| {
        Code::SHARED_DISK.finding(format!(
            "Replicas share a disk on node {node}: {}. Move devices to disks of their own with `kodiak device replace`.",
            Vec::from_iter(devices).join(", ")
        )).of_node(node)
    });
    findings.collect()
}
