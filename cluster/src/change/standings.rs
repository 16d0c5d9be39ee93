//! How the members' devices are while the rings change.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_ring::{Device, Standing};

use crate::ClusterMap;
use crate::message::NodeStatus;

/// A device is nearly full when less than one of so many bytes is available.
const NEARLY_FULL: u64 = 20;

/// What is known of the devices in the rings. Who is not named has everything that it should.
#[derive(Clone, Default, Debug)]
pub struct Standings {
    /// By node and device.
    devices: BTreeMap<String, BTreeMap<String, Standing>>,
    /// The members that have answered, each with its devices that have failed.
    answered: BTreeMap<String, BTreeSet<String>>,
    /// In words.
    why: Vec<String>,
}

impl Standings {
    /// A member does not answer, or does not go by the newest map.
    pub fn is_away(&mut self, map: &ClusterMap, node: &str, why: String) {
        let Some(member) = map.member(node).filter(|member| !member.devices.is_empty()) else { return };
        let devices = member.devices.iter().map(|device| (device.name.clone(), Standing::Away));
        self.devices.insert(node.to_owned(), devices.collect());
        self.why.push(why);
    }

    /// What a member says of itself.
    pub fn is_up(&mut self, map: &ClusterMap, node: &str, status: &NodeStatus) {
        let failed = status.devices.iter().filter(|device| device.failed);
        self.answered.insert(node.to_owned(), failed.map(|device| device.name.clone()).collect());
        if status.placed < map.epoch {
            // What it lacks by the newest map it does not know yet.
            return self.is_away(map, node, format!("{node} still uses map {}", status.placed));
        }
        let mut lacking = 0;
        for device in &status.devices {
            let standing = match (device.failed, device.missing) {
                (true, _) => Standing::Away,
                (false, 0) => continue,
                // It may never be filled: like one that is away it gets no more, and gives way to who has room.
                (false, _) if device.available < device.total / NEARLY_FULL => Standing::Away,
                (false, _) => Standing::Filling,
            };
            lacking += device.missing;
            if device.failed {
                self.why.push(format!("device {} of {node} has failed", device.name));
            }
            self.devices.entry(node.to_owned()).or_default().insert(device.name.clone(), standing);
        }
        if lacking > 0 {
            self.why.push(format!("{node} lacks {lacking} partitions"));
        }
    }

    /// How a device is.
    pub fn of(&self, device: &Device) -> Standing {
        self.devices.get(&device.node).and_then(|node| node.get(&device.name)).copied().unwrap_or_default()
    }

    /// Whether a device's machine is up and says that it has failed.
    pub fn has_failed(&self, node: &str, device: &str) -> bool {
        self.answered.get(node).is_some_and(|failed| failed.contains(device))
    }

    /// Whether a member has said how it is.
    pub fn has_answered(&self, node: &str) -> bool {
        self.answered.contains_key(node)
    }

    /// Whether nobody lacks anything.
    pub fn are_whole(&self) -> bool {
        self.devices.is_empty()
    }

    /// Whether both say the same of each device.
    pub fn agree(&self, other: &Standings) -> bool {
        self.devices == other.devices
    }

    /// Who lacks what, in words.
    pub fn why(&self) -> String {
        self.why.join("; ")
    }
}
