//! How good a ring is.

use serde::Serialize;

use crate::builder::RingBuilder;
use crate::ring::NO_DEVICE;
use crate::target::{Wanted, fair_shares, targets};
use crate::topology::{NODE, TIER_NAMES, TIERS, Tree, domain_name};

/// A device's part of the ring.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct DeviceLoad {
    /// The device's id.
    pub id: u32,
    /// Replicas that it holds.
    pub partitions: usize,
    /// Replicas that its weight stands for.
    pub share: f64,
    /// Deviation from the share in percent; none when the share is 0.
    pub balance: Option<f64>,
}

/// Dispersion within one tier.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct TierDispersion {
    /// `region`, `zone`, `node` or `device`.
    pub tier: &'static str,
    /// Failure domains in the tier.
    pub domains: usize,
    /// Replicas that share their domain with more of the same partition than need be.
    pub crowded: usize,
    /// The domain with most of them, if there are any.
    pub worst: Option<String>,
}

/// How well replicas are kept apart, were weights no matter.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Dispersion {
    /// Replicas in all.
    pub replicas: usize,
    /// By tier, regions first.
    pub tiers: Vec<TierDispersion>,
}

impl Dispersion {
    /// Crowded replicas of the worst tier in percent of all.
    pub fn percent(&self) -> f64 {
        let worst = self.tiers.iter().map(|tier| tier.crowded).max().unwrap_or(0);
        100.0 * worst as f64 / self.replicas.max(1) as f64
    }
}

impl RingBuilder {
    /// Replicas, share and deviation of each device, by ascending id.
    pub fn loads(&self) -> Vec<DeviceLoad> {
        let shares = self.shares();
        let mut held = vec![0; self.devices.len()];
        for &slot in self.assignment.iter().flat_map(|assignment| &assignment.slots) {
            if slot != NO_DEVICE {
                held[usize::from(slot)] += 1;
            }
        }
        let load = |position: usize| {
            let (partitions, share) = (held[position], shares[position]);
            let balance = (share > 0.0).then(|| 100.0 * (partitions as f64 / share - 1.0));
            DeviceLoad { id: self.devices[position].id, partitions, share, balance }
        };
        (0..self.devices.len()).map(load).collect()
    }

    /// About how many replicas are far from where a rebalance wants them: those without a device, those on devices that
    /// should be empty, what devices hold too much or too little beyond a tenth, and each one that shares its node with
    /// more of its partition than the weights ask for.
    pub fn unsettled(&self) -> usize {
        let tree = Tree::new(&self.devices);
        let held: Vec<usize> = self.loads().iter().map(|load| load.partitions).collect();
        let current: Vec<u32> = tree.sum(|i| held[i] as f64).into_iter().map(|count| count as u32).collect();
        let targets = self.targets(&tree, self.overload, &current);
        let (mut to_give, mut to_take) = (self.slots_wanted().saturating_sub(held.iter().sum()), 0);
        for (&held, &leaf) in held.iter().zip(&tree.leaf) {
            let target = targets[leaf as usize] as usize;
            let tolerance = if target == 0 { 0 } else { target / 10 + 2 };
            to_give += held.saturating_sub(target + tolerance);
            to_take += target.saturating_sub(held + tolerance);
        }
        to_give.max(to_take)
            + of_nodes(&tree, self.crowded(&tree, &targets)).sum::<usize>()
            + self.uneven(&tree, &targets)
    }

    /// Where replicas must share three or more nodes: those that a node lacks of its share of every partition.
    fn uneven(&self, tree: &Tree, targets: &[u32]) -> usize {
        let nodes: Vec<usize> =
            of_nodes(tree, (0..targets.len()).collect()).filter(|node| targets[*node] > 0).collect();
        if !(3..self.replicas as usize).contains(&nodes.len()) {
            return 0;
        }
        let node_of =
            |slot: &u16| Some(tree.domains[*tree.leaf.get(usize::from(*slot))? as usize].path[NODE] as usize);
        let lacking = |row: &[u16], node: usize| {
            let held = row.iter().filter(|slot| node_of(slot) == Some(node)).count();
            (targets[node] as usize / self.partitions()).saturating_sub(held)
        };
        let rows = self.assignment.iter().flat_map(|assignment| assignment.slots.chunks(assignment.stride));
        rows.map(|row| nodes.iter().map(|node| lacking(row, *node)).sum::<usize>()).sum()
    }

    /// The least [overload](RingBuilder::set_overload) with which no node has two replicas of a partition: small nodes
    /// take what the weights would give to a large one beyond one replica of everything. None if there are too few nodes.
    pub fn overload_for_nodes_apart(&self) -> Option<f64> {
        let (tree, shares) = (Tree::new(&self.devices), self.shares());
        let nodes: Vec<f64> = of_nodes(&tree, tree.sum(|i| shares[i])).filter(|&share| share > 0.0).collect();
        if (nodes.len() as f64) < self.replicas {
            return None;
        }
        let apart = fair_shares(&nodes, self.slots_wanted() as f64, self.partitions() as f64);
        Some(apart.iter().zip(&nodes).map(|(apart, share)| apart / share - 1.0).fold(0.0, f64::max))
    }

    /// Largest deviation of a device from its share, in percent; a device that should be empty and is
    /// not counts as 100.
    pub fn balance(&self) -> f64 {
        let deviation = |load: &DeviceLoad| match load.balance {
            Some(balance) => balance.abs(),
            None => {
                if load.partitions > 0 {
                    100.0
                } else {
                    0.0
                }
            }
        };
        self.loads().iter().map(deviation).fold(0.0, f64::max)
    }

    /// Compares the ring with the widest dispersion that its devices allow.
    pub fn dispersion(&self) -> Dispersion {
        let tree = Tree::new(&self.devices);
        let widest = self.targets(&tree, f64::INFINITY, &vec![0; tree.domains.len()]);
        let replicas = self.loads().iter().map(|load| load.partitions).sum();
        Dispersion { replicas, tiers: self.by_tier(&tree, &self.crowded(&tree, &widest)) }
    }

    fn weights(&self) -> Vec<f64> {
        (0..self.devices.len()).map(|i| self.effective_weight(i)).collect()
    }

    /// Replicas of each device by weight alone.
    fn shares(&self) -> Vec<f64> {
        fair_shares(&self.weights(), self.slots_wanted() as f64, self.partitions() as f64)
    }

    fn targets(&self, tree: &Tree, overload: f64, current: &[u32]) -> Vec<u32> {
        let (partitions, slots) = (self.partitions(), self.slots_wanted());
        targets(&Wanted { tree, partitions, slots, weights: &self.weights(), overload, current })
    }

    /// By domain: replicas that are there beside more of their partition than its target asks for.
    fn crowded(&self, tree: &Tree, targets: &[u32]) -> Vec<usize> {
        let allowed: Vec<u32> =
            targets.iter().map(|target| target.div_ceil(self.partitions() as u32).max(1)).collect();
        let (mut crowded, mut seen) = (vec![0; tree.domains.len()], vec![0u32; tree.domains.len()]);
        for row in self.assignment.iter().flat_map(|assignment| assignment.slots.chunks(assignment.stride)) {
            let leaves =
                || row.iter().filter(|&&slot| slot != NO_DEVICE).map(|&slot| tree.leaf[usize::from(slot)]);
            for leaf in leaves() {
                for &domain in &tree.domains[leaf as usize].path[1..] {
                    seen[domain as usize] += 1;
                    crowded[domain as usize] += usize::from(seen[domain as usize] > allowed[domain as usize]);
                }
            }
            for leaf in leaves() {
                tree.domains[leaf as usize].path[1..].iter().for_each(|&domain| seen[domain as usize] = 0);
            }
        }
        crowded
    }

    fn by_tier(&self, tree: &Tree, crowded: &[usize]) -> Vec<TierDispersion> {
        let tier = |tier: usize| {
            let members = || (0..tree.domains.len()).filter(move |&id| tree.domains[id].tier == tier + 1);
            let worst = members().filter(|&id| crowded[id] > 0).max_by_key(|&id| crowded[id]);
            let device = |id: usize| {
                (0..self.devices.len())
                    .find(|&i| tree.domains[tree.leaf[i] as usize].path[tier + 1] == id as u32)
            };
            TierDispersion {
                tier: TIER_NAMES[tier],
                domains: members().count(),
                crowded: members().map(|id| crowded[id]).sum(),
                worst: worst.and_then(device).map(|i| domain_name(&self.devices[i], tier)),
            }
        };
        (0..TIERS).map(tier).collect()
    }
}

/// Of a value for each domain those of the nodes.
fn of_nodes<T>(tree: &Tree, values: Vec<T>) -> impl Iterator<Item = T> {
    values.into_iter().zip(&tree.domains).filter(|(_, domain)| domain.tier == NODE).map(|(value, _)| value)
}
