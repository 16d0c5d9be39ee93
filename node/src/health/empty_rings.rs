//! Finds the block rings that hold nothing, and so do not limit what may fail.

use std::collections::HashSet;

use kodiak_ring::Ring;
use kodiak_storage_api::{Holding, Placement, PolicyIndex, Tree};

use super::Node;
use crate::config::settings::Settings;
use crate::local::{self, Request};

/// Asks the local node for the block trees that were seen to be empty, and have had no write since. Blocks.
pub(crate) fn emptied_trees(settings: &Settings, placement: &Placement) -> Vec<Tree> {
    if placement.objects.len() == 1 {
        return Vec::new();
    }
    let policies = local::ask::<Vec<u16>>(settings, &Request::EmptiedPolicies).ok().flatten();
    policies.into_iter().flatten().map(|index| Tree::Blocks(PolicyIndex(index))).collect()
}

/// The result of [`emptied_trees`] that came with the nodes' reports.
pub(super) fn emptied(nodes: &[Node]) -> Vec<Tree> {
    nodes.iter().flat_map(|node| &node.status).flat_map(|status| status.emptied.clone()).collect()
}

/// The block trees of which every device has reported that it holds nothing, now or before it failed. The default policy
/// is never among them, because the next bucket uses it.
pub(super) fn empty_block_trees(placement: &Placement, nodes: &[Node]) -> Vec<Tree> {
    let others = placement.policies().filter(|(index, _)| *index != placement.default_policy);
    let trees = others.map(|(index, policy)| (Tree::Blocks(index), &policy.ring));
    trees
        .filter(|(tree, ring)| is_empty(*tree, ring, nodes))
        .map(|(tree, _)| tree)
        .chain(emptied(nodes))
        .collect()
}

/// A device that is down, or has not heard of the tree, reports no holding of it.
fn is_empty(tree: Tree, ring: &Ring, nodes: &[Node]) -> bool {
    let mut empty = HashSet::new();
    for node in nodes {
        for holding in node.holdings().iter().filter(|holding| holding.tree == tree) {
            if !holds_nothing(holding) {
                return false;
            }
            empty.insert((&node.name, &holding.device));
        }
    }
    ring.devices().all(|device| empty.contains(&(&device.node, &device.name)))
}

/// A device that is being backfilled cannot tell what it lacks.
fn holds_nothing(holding: &Holding) -> bool {
    holding.lacking.is_empty()
        && holding.for_others == 0
        && holding.whole.iter().all(|(_, digest)| *digest == 0)
}

#[cfg(test)]
mod tests {
    use kodiak_ring::{NewDevice, RingBuilder};

    use super::*;
    use crate::local::Status;

    const TREE: Tree = Tree::Blocks(PolicyIndex(1));

    fn node(name: &str, edit: fn(&mut Holding)) -> Node {
        let mut holding = Holding {
            device: "d1".into(),
            tree: TREE,
            whole: vec![(0, 0)],
            lacking: Vec::new(),
            for_others: 0,
        };
        edit(&mut holding);
        Node {
            is_vacant: false,
            name: name.into(),
            devices: 1,
            status: Ok(Status { holdings: vec![holding], ..Status::default() }),
        }
    }

    #[test]
    fn a_ring_is_empty_only_if_every_device_says_so() {
        let mut ring = RingBuilder::new(0, 2.0, 0, 1).unwrap();
        for name in ["n1", "n2"] {
            ring.add_device(NewDevice::new(1, 1, name, "d1")).unwrap();
        }
        ring.rebalance(0).unwrap();
        let is_empty_with = |second| is_empty(TREE, &ring.ring().unwrap(), &[node("n1", |_| ()), second]);

        assert!(is_empty_with(node("n2", |_| ())));
        assert!(!is_empty_with(node("n2", |it| it.whole[0].1 = 7)));
        assert!(!is_empty_with(node("n2", |it| it.for_others = 1)));
        assert!(!is_empty_with(node("n2", |it| it.lacking.push(0))));
        assert!(!is_empty_with(node("n2", |it| it.tree = Tree::Accounts)));
        assert!(!is_empty_with(Node {
            name: "n2".into(),
            devices: 1,
            is_vacant: false,
            status: Err("down".into())
        }));
    }
}
