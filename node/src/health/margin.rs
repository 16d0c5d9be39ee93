//! How many more disks or nodes may fail.

use std::collections::{BTreeMap, HashMap, HashSet};

use kodiak_storage_api::{Placement, Tolerance, Tree};
use serde::Serialize;

use super::Node;
use super::dispersion::wanted;

/// Failures that the worst partition survives: so many disks, or so many nodes.
#[derive(Clone, Copy, Serialize)]
pub struct Margin {
    pub disks: usize,
    pub nodes: usize,
}

/// Counts only replicas that are reachable and backfilled.
#[derive(Serialize)]
pub struct Margins {
    pub without_outage: Margin,
    pub without_data_loss: Margin,
    #[serde(skip)]
    pub unavailable_partitions: usize,
    /// Some writes from an outage may not have all their fragments yet.
    #[serde(skip)]
    pub lacks_fragments: bool,
}

/// A node, and a disk in it. A device whose disk is unknown counts as a disk of its own.
type Disk<'a> = (&'a str, Result<u64, &'a str>);

/// How many of the largest groups can go while `needed` replicas remain.
fn survives<T: Ord>(replicas: impl Iterator<Item = T>, needed: usize) -> usize {
    let mut groups = BTreeMap::new();
    replicas.for_each(|group| *groups.entry(group).or_insert(0) += 1);
    Tolerance::of_spread(groups.into_values().collect(), needed).nodes
}

impl Margin {
    fn limit(&mut self, replicas: &[Disk<'_>], needed: usize) {
        self.disks = self.disks.min(survives(replicas.iter(), needed));
        self.nodes = self.nodes.min(survives(replicas.iter().map(|(node, _)| node), needed));
    }
}

pub fn margins(placement: &Placement, nodes: &[Node]) -> Margins {
    let mut working = HashMap::new();
    for (node, status) in
        nodes.iter().filter_map(|node| Some((node.name.as_str(), node.status.as_ref().ok()?)))
    {
        for holding in &status.holdings {
            let name = holding.device.as_str();
            let disk: Disk<'_> = (node, status.report.disks.get(name).copied().ok_or(name));
            working.insert(
                (node, name, holding.tree),
                (
                    disk,
                    holding.lacking.iter().collect::<HashSet<_>>(),
                    holding.whole.iter().copied().collect::<HashMap<_, _>>(),
                ),
            );
        }
    }
    let is_catching_up =
        nodes.iter().flat_map(|node| &node.status).any(|status| status.report.is_catching_up);
    let all = Margin { disks: usize::MAX, nodes: usize::MAX };
    let mut margins = Margins {
        without_outage: all,
        without_data_loss: all,
        unavailable_partitions: 0,
        lacks_fragments: false,
    };
    for wanted in wanted(placement) {
        let is_blocks = matches!(wanted.tree, Tree::Blocks(_));
        for partition in wanted.ring.all_partitions() {
            let primaries = wanted.ring.primaries(partition).take(wanted.replicas);
            let up: Vec<_> = primaries
                .filter_map(|it| working.get(&(it.node.as_str(), it.name.as_str(), wanted.tree)))
                .collect();
            let complete = up.iter().filter(|(_, lacking, _)| !lacking.contains(&partition.number()));
            let digests: HashSet<_> =
                complete.clone().map(|(.., digests)| digests.get(&partition.number())).collect();
            let mut complete: Vec<Disk<'_>> = complete.map(|(disk, ..)| *disk).collect();
            // One or two replicas are served while they are backfilled.
            let serving = if wanted.replicas <= 2 { up.len() } else { complete.len() };
            margins.unavailable_partitions += usize::from(serving < wanted.needed);
            if is_catching_up && is_blocks && wanted.needed > 1 && digests.len() > 1 {
                margins.lacks_fragments = true;
                complete.truncate(wanted.needed);
            }
            margins.without_outage.limit(&complete, wanted.needed);
            margins.without_data_loss.limit(&complete, if is_blocks { wanted.needed } else { 1 });
        }
    }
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
