//! Which single failure the volumes in the object store survive.

use std::collections::HashMap;

use anyhow::Result;
use kodiak_storage_api::{ErasureCode, Map, PolicyIndex, Tree};
use kodiak_volume::Survives;

use super::free_space::key;
use crate::report::Report;

/// Whether the services' data has more than one replica or fragment.
pub fn is_redundant(map: &Map) -> bool {
    let tree = Tree::Blocks(map.internal_policy());
    let first = map.partitions(tree).into_iter().flatten().next();
    first.and_then(|partition| map.replicas(tree, partition).ok()).is_some_and(|replicas| replicas.len() > 1)
}

/// Which devices count.
#[derive(Clone, Copy, PartialEq)]
pub enum Devices {
    /// Those that work and are backfilled.
    Complete,
    /// Also the failed ones, as if each had been replaced by a disk of its own.
    All,
}

#[derive(Clone, Copy, PartialEq)]
enum Disk<'a> {
    Working(u64),
    ReplacementOf(&'a str),
}

#[derive(Clone, Copy, PartialEq)]
struct Holder<'a> {
    node: &'a str,
    disk: Disk<'a>,
}

/// What the worst partition of a policy survives. Only the nodes in `reports` count.
pub fn of_policy(
    map: &Map,
    policy: PolicyIndex,
    reports: &[(String, Report)],
    counted: Devices,
) -> Result<Survives> {
    let mut holders = HashMap::new();
    for (name, report) in reports {
        let Some(node) = map.node(name) else { continue };
        for device in report.disks.keys().chain(report.failures.keys()) {
            let working = report.disks.get(device).filter(|_| !report.failures.contains_key(device));
            if counted == Devices::All || working.is_some() && !report.backfilling.contains(device) {
                let disk = working.map_or(Disk::ReplacementOf(device), |disk| Disk::Working(*disk));
                holders
                    .extend(node.device(device).map(|index| (key(node, index), Holder { node: name, disk })));
            }
        }
    }

    let code = map.codec(policy)?.map(|codec| codec.code());
    let mut worst = Survives::Node;
    for (tree, code) in
        [(Tree::Blocks(policy), code), (Tree::Objects(policy), None), (Tree::Containers, None)]
    {
        let needed = code.map_or(1, ErasureCode::data);
        for partition in map.partitions(tree)? {
            let replicas = map.replicas(tree, partition)?;
            let quorum = code.map_or(replicas.len() / 2 + 1, ErasureCode::write_quorum);
            let held = replicas.iter().filter_map(|it| holders.get(&key(&it.node, it.device)));
            let held = Vec::from_iter(held.copied());
            // A write of fragments waits for enough of them to survive a node, if the layout allows that.
            if code.is_none() || of_partition(&held, held.len(), needed) != Survives::Node {
                worst = worst.min(of_partition(&held, quorum, needed));
            }
            if worst == Survives::Nothing {
                return Ok(worst);
            }
        }
    }
    Ok(worst)
}

/// A write that was just acknowledged may be on only `quorum` of the holders.
fn of_partition(holders: &[Holder<'_>], quorum: usize, needed: usize) -> Survives {
    let spare = quorum.min(holders.len()).saturating_sub(needed);
    let without = |failed: &Holder<'_>| {
        if holders.iter().filter(|it| it.node == failed.node).count() <= spare {
            Survives::Node
        } else if holders.iter().filter(|it| *it == failed).count() <= spare {
            Survives::Disk
        } else {
            Survives::Nothing
        }
    };
    holders.iter().map(without).min().unwrap_or(Survives::Nothing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_single_failure_counts() {
        for (places, quorum, needed, expected) in [
            (&[("a", 1), ("b", 1), ("c", 1)][..], 3, 2, Survives::Node),
            (&[("a", 1), ("a", 2), ("b", 1)], 2, 1, Survives::Disk),
            (&[("a", 1), ("a", 1), ("a", 2)], 2, 1, Survives::Nothing),
            (&[("a", 1), ("a", 1), ("a", 2)], 3, 1, Survives::Disk),
            (&[], 1, 1, Survives::Nothing),
        ] {
            let holders = places.iter().map(|&(node, disk)| Holder { node, disk: Disk::Working(disk) });
            assert_eq!(of_partition(&Vec::from_iter(holders), quorum, needed), expected, "{places:?}");
        }
    }
}
