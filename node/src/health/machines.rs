//! Each node as a machine: its hardware, or the devices that are down with it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kodiak_storage_api::Placement;

use super::Node;
use crate::report::MachineState;

pub struct Machine {
    pub name: String,
    /// Why it is down.
    pub problem: Option<String>,
    /// Its devices in the rings.
    pub devices: BTreeSet<String>,
    pub address: Option<IpAddr>,
    /// `None` if it is down, or runs release 0.4.0 or earlier.
    pub state: Option<MachineState>,
}

pub fn of(placement: &Placement, node: &Node) -> Machine {
    let devices = placement.rings().flat_map(|ring| ring.devices()).filter(|device| device.node == node.name);
    Machine {
        name: node.name.clone(),
        problem: node.status.as_ref().err().cloned(),
        devices: devices.map(|device| device.name.clone()).collect(),
        address: node.report().and_then(|report| report.ip).filter(|ip| !ip.is_unspecified()),
        state: node.report().and_then(|report| report.machine.clone()),
    }
}
