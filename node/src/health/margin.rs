//! How many more disks or nodes may fail.

use std::collections::HashSet;

use kodiak_storage_api::Placement;
use serde::Serialize;

use super::Node;
use super::empty_rings::empty_block_trees;
use super::replicas::{Device, Inventory, Replicas, can_survey};
use crate::dispersion::survives;

/// Failures that the worst partition survives: so many disks, or so many nodes.
#[derive(Clone, Copy, Serialize)]
pub struct Margin {
    pub disks: usize,
    pub nodes: usize,
}

/// Counts only replicas that are reachable, backfilled and hold the data.
#[derive(Clone, Serialize)]
pub struct Margins {
    pub without_outage: Margin,
    pub without_data_loss: Margin,
    #[serde(skip)]
    pub(super) zones: Domains,
    #[serde(skip)]
    pub(super) regions: Domains,
    #[serde(skip)]
    pub unavailable_partitions: usize,
    /// Partitions in which a working replica lacks a write, or has a damaged copy of it.
    #[serde(skip)]
    pub degraded_partitions: usize,
    /// Partitions whose replicas differ and could not be compared. They count as having no redundancy.
    #[serde(skip)]
    pub unknown_partitions: usize,
    /// A running node can compare the replicas that differ. Releases up to 0.3.0 cannot.
    #[serde(skip)]
    pub can_survey: bool,
}

/// The zones or the regions whose loss the worst partition survives.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Domains {
    pub without_outage: usize,
    pub without_data_loss: usize,
}

impl Domains {
    const UNLIMITED: Domains = Domains { without_outage: usize::MAX, without_data_loss: usize::MAX };

    /// `readers` is what a read needs of these devices, and `copies` is what a repair does.
    fn limit<T: Ord>(&mut self, domains: impl Iterator<Item = T> + Clone, readers: usize, copies: usize) {
        self.without_outage = self.without_outage.min(survives(domains.clone(), readers));
        self.without_data_loss = self.without_data_loss.min(survives(domains, copies));
    }
}

impl Margin {
    pub const NONE: Margin = Margin { disks: 0, nodes: 0 };
    const UNLIMITED: Margin = Margin { disks: usize::MAX, nodes: usize::MAX };

    fn limit(&mut self, devices: &[Device<'_>], needed: usize) {
        self.disks = self.disks.min(survives(devices.iter().map(|it| (it.node, it.disk)), needed));
        self.nodes = self.nodes.min(survives(devices.iter().map(|it| it.node), needed));
    }

    /// Also counts the disks that hold indexes.
    fn limit_outage(&mut self, devices: &[Device<'_>], needed: usize) {
        self.disks = self.disks.min(survives(devices.iter().map(|it| (it.node, it.outage_disk)), needed));
        self.nodes = self.nodes.min(survives(devices.iter().map(|it| it.node), needed));
    }
}

impl Margins {
    /// Without the nodes, which can have devices of several classes.
    pub(super) fn of_disks(&self) -> Margins {
        let mut margins = self.clone();
        margins.without_outage.nodes = 0;
        margins.without_data_loss.nodes = 0;
        margins
    }

    fn add(&mut self, replicas: &Replicas<'_>) {
        let Replicas { complete, holders, .. } = replicas;
        self.unavailable_partitions += usize::from(!replicas.is_available());
        self.unknown_partitions += usize::from(holders.is_none());
        self.degraded_partitions +=
            usize::from(holders.iter().flatten().any(|set| set.len() < complete.len()));
        if holders.is_none() || replicas.may_hide_writes() {
            (self.without_outage, self.without_data_loss) = (Margin::NONE, Margin::NONE);
        }

        // A replica that has missed a write still votes, but a read also needs the data.
        self.limit(complete, replicas.read_quorum(), replicas.copies_needed());
        for set in holders.iter().flatten().chain(&replicas.without_slow()) {
            self.limit(set, replicas.copies_needed(), replicas.copies_needed());
        }
    }

    fn limit(&mut self, devices: &[Device<'_>], readers: usize, copies: usize) {
        self.without_outage.limit_outage(devices, readers);
        self.without_data_loss.limit(devices, copies);
        self.zones.limit(devices.iter().map(|it| it.zone), readers, copies);
        self.regions.limit(devices.iter().map(|it| it.zone.0), readers, copies);
    }
}

pub fn margins(placement: &Placement, nodes: &[Node]) -> Margins {
    of_partitions(placement, nodes, |_| true)
}

/// The margins of the partitions that depend on devices of one class. `None` if there are none.
pub(super) fn of_class(placement: &Placement, nodes: &[Node], class: &str) -> Option<Margins> {
    let classes = crate::classes::assigned(placement);
    // A disk of this class can hold the indexes of another class's devices.
    let group_of = |node: &str, device: &str| {
        nodes.iter().find(|it| it.name == node)?.report()?.outage_groups.get(device).copied()
    };
    let members = classes.iter().filter(|(_, own)| **own == class);
    let groups: HashSet<_> =
        members.filter_map(|((node, name), _)| Some((*node, group_of(node, name)?))).collect();

    let margins = of_partitions(placement, nodes, |replicas| {
        let mut devices = replicas.up.iter().chain(replicas.holders.iter().flatten().flatten());
        // During a move, the only copy can still be on a device that the ring no longer names.
        let may_be_anywhere = replicas.complete.len() < replicas.up.len() && replicas.may_hide_writes();
        replicas.class.is_none_or(|own| own == class)
            || may_be_anywhere
            || replicas.up.iter().any(|it| it.outage_disk.is_ok_and(|disk| groups.contains(&(it.node, disk))))
            || devices.any(|it| classes.get(&(it.node, it.name)) == Some(&class))
    });
    (margins.without_outage.disks < Margin::UNLIMITED.disks).then_some(margins)
}

fn of_partitions(placement: &Placement, nodes: &[Node], counts: impl Fn(&Replicas<'_>) -> bool) -> Margins {
    let mut margins = Margins {
        without_outage: Margin::UNLIMITED,
        without_data_loss: Margin::UNLIMITED,
        zones: Domains::UNLIMITED,
        regions: Domains::UNLIMITED,
        unavailable_partitions: 0,
        degraded_partitions: 0,
        unknown_partitions: 0,
        can_survey: can_survey(nodes),
    };
    let inventory = Inventory::of(placement, nodes).without(&empty_block_trees(placement, nodes));
    inventory.partitions().filter(counts).for_each(|replicas| margins.add(&replicas));
    margins
}

#[cfg(test)]
mod tests {
    use super::survives;

    #[test]
    fn the_worst_failures_count() {
        for (groups, needed, expected) in
            [("abc", 2, 1), ("abc", 1, 2), ("aab", 2, 0), ("aaa", 1, 0), ("aabbcc", 4, 1), ("", 1, 0)]
        {
            assert_eq!(survives(groups.chars(), needed), expected, "{groups} {needed}");
        }
    }
}
