//! Converts the health of the store to the responses of the admin API.

use kodiak_compute::MachineUsage;
use kodiak_dashboard::status::{self, Assessment};

use crate::finding::Finding;
use crate::health::{Disk, Machine, Placed, Pool, Summary};
use crate::report::Drive;
use crate::traffic::Rate;

impl From<&Summary> for Assessment {
    fn from(summary: &Summary) -> Assessment {
        let mut assessment = Assessment::default();
        assessment.health = summary.health.to_string();
        assessment.lines =
            summary.lines().into_iter().map(|(label, text)| (label.to_owned(), text)).collect();
        assessment.advice.clone_from(&summary.advice);
        assessment.findings = summary.findings.iter().cloned().map(Into::into).collect();
        assessment.disks = summary.disks.iter().map(Into::into).collect();
        assessment.traffic = summary.traffic.iter().map(Into::into).collect();
        assessment.machines = summary.machines.iter().map(Into::into).collect();
        assessment.services = summary.services().into_iter().map(Into::into).collect();
        assessment
    }
}

impl From<Finding> for status::Finding {
    fn from(finding: Finding) -> Self {
        let mut view = Self::default();
        view.steps = finding.steps().unwrap_or_default().to_owned();
        view.severity = finding.severity.to_string();
        view.code = finding.code;
        view.message = finding.message;
        view.procedure = finding.procedure;
        view
    }
}

impl From<&Disk> for status::Disk {
    fn from(disk: &Disk) -> Self {
        let mut view = Self::default();
        view.node.clone_from(&disk.node);
        view.devices.clone_from(&disk.devices);
        view.problem.clone_from(&disk.problem);
        view.class.clone_from(&disk.class);
        view.size_bytes = disk.size_bytes;
        view.available_bytes = disk.available_bytes;
        view.partitions = disk.partitions;
        view.missing_partitions = disk.missing_partitions;
        view.directories = disk.locations.iter().map(|it| it.directory.display().to_string()).collect();
        for drive in disk.locations.iter().flat_map(|it| &it.drives).map(status::Drive::from) {
            if !view.drives.contains(&drive) {
                view.drives.push(drive);
            }
        }
        view
    }
}

impl From<&Drive> for status::Drive {
    fn from(drive: &Drive) -> Self {
        let mut view = Self::default();
        view.path.clone_from(&drive.path);
        view.model.clone_from(&drive.model);
        view.serial.clone_from(&drive.serial);
        view
    }
}

impl From<&Machine> for status::Machine {
    fn from(machine: &Machine) -> Self {
        let mut view = Self::default();
        view.name.clone_from(&machine.name);
        view.problem.clone_from(&machine.problem);
        view.devices = machine.devices.iter().cloned().collect();
        view.address = machine.address.map(|ip| ip.to_string());
        view.version = machine.state.as_ref().map(|state| state.version.clone());
        view.usage = machine.state.as_ref().and_then(|state| usage(&state.usage));
        view
    }
}

/// Both types have the same JSON, because the compute API serves the usage of joined hosts.
fn usage(usage: &MachineUsage) -> Option<status::Usage> {
    serde_json::from_slice(&serde_json::to_vec(usage).ok()?).ok()
}

impl From<Placed> for status::PlacedService {
    fn from(placed: Placed) -> Self {
        let mut view = Self::default();
        view.name = placed.name.to_owned();
        view.health = placed.health.to_string();
        view.active = placed.active;
        view.standbys = placed.standbys;
        view.members = placed.members;
        view
    }
}

impl From<&Pool> for status::Pool {
    fn from(pool: &Pool) -> Self {
        let mut view = Self::default();
        view.class.clone_from(&pool.class);
        view.is_complete = pool.is_complete;
        view.size_bytes = pool.size_bytes;
        view.available_bytes = pool.available_bytes;
        view.writable_bytes = pool.writable_bytes;
        view
    }
}

impl From<&Rate> for status::Rate {
    fn from(rate: &Rate) -> Self {
        let mut view = Self::default();
        view.time = rate.time;
        view.requests = rate.requests;
        view.errors = rate.errors;
        view
    }
}

pub(super) fn pools(summary: &Summary) -> Vec<status::Pool> {
    summary.pools.iter().map(Into::into).collect()
}
