//! Groups a node's devices by the disk that holds them.

use std::collections::{BTreeMap, HashSet};

use kodiak_dashboard::status::Disk;

use super::Node;

/// A failed device, and a node that is down, each get an entry of their own.
pub fn of(node: &Node) -> Vec<Disk> {
    let new = |problem: Option<&str>| {
        let mut disk = Disk::default();
        disk.node.clone_from(&node.name);
        disk.problem = problem.map(str::to_owned);
        disk
    };
    let (devices, report) = match &node.status {
        Ok(status) => (&status.devices, &status.report),
        Err(problem) => return vec![new(Some(problem))],
    };
    let (mut disks, mut file_systems) = (BTreeMap::new(), HashSet::new());
    for device in devices {
        let name = &device.name;
        let problem = device.failed.then(|| report.failure(name));
        let id = report.disks.get(name).filter(|_| !device.failed).ok_or(name);
        let disk = disks.entry(id).or_insert_with(|| new(problem));
        disk.devices.push(name.clone());
        if !device.failed && file_systems.insert(report.file_systems.get(name).ok_or(name)) {
            disk.size_bytes += device.total;
            disk.available_bytes += device.available;
        }
    }
    disks.into_values().collect()
}
