//! Which failures a storage policy survives, and how much it can store.

use std::collections::BTreeMap;

use kodiak_ring::{Device, Ring};
use serde::Serialize;

use crate::{Placement, Policy, Protection};

/// The failures after which everything can still be read: any so many disks, or any so many nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Tolerance {
    /// Assumes that each device is on its own disk.
    pub disks: usize,
    /// Each with all its disks.
    pub nodes: usize,
}

impl Tolerance {
    const UNLIMITED: Tolerance = Tolerance { disks: usize::MAX, nodes: usize::MAX };

    /// That of one partition, from its number of replicas on each node and the number that a read needs.
    pub fn of_spread(mut per_node: Vec<usize>, needed: usize) -> Tolerance {
        per_node.sort_unstable();
        let remaining = |kept: usize| per_node[..kept].iter().sum::<usize>();
        Tolerance {
            disks: remaining(per_node.len()).saturating_sub(needed),
            nodes: (1..per_node.len()).filter(|kept| remaining(*kept) >= needed).count(),
        }
    }

    /// That of a ring's worst partition, of which only the first `replicas` count.
    fn of_ring(ring: &Ring, replicas: usize, needed: usize) -> Tolerance {
        let of_partition = |partition| {
            let mut per_node = BTreeMap::new();
            for device in ring.primaries(partition).take(replicas) {
                *per_node.entry(&device.node).or_insert(0) += 1;
            }
            Tolerance::of_spread(per_node.into_values().collect(), needed)
        };
        ring.all_partitions().map(of_partition).fold(Tolerance::UNLIMITED, Tolerance::weaker)
    }

    fn of_majority(ring: &Ring, replicas: usize) -> Tolerance {
        Tolerance::of_ring(ring, replicas, replicas / 2 + 1)
    }

    fn weaker(self, other: Tolerance) -> Tolerance {
        Tolerance { disks: self.disks.min(other.disks), nodes: self.nodes.min(other.nodes) }
    }
}

impl Protection {
    /// The fewest replicas that survive the same failures as a policy with this protection and `replicas`.
    pub fn equivalent_replicas(self, replicas: usize) -> usize {
        let records = match self {
            Protection::Replicated => replicas,
            Protection::Erasure(code) => code.record_replicas(),
        };
        // A majority of an even count survives no more than that of the odd count below. A pair at least keeps the data.
        if records > 2 && records.is_multiple_of(2) { records - 1 } else { records }
    }

    /// Whether a policy with this protection and `own` replicas survives more than blocks in so many `replicas`.
    ///
    /// A read needs only one replica of a block, so three match a code with two parity fragments. Their records do not.
    pub fn outlasts_blocks(self, own: usize, replicas: usize) -> bool {
        // A raise doubles the count in steps, and must not end halfway.
        let is_settled = replicas >= 3 && !replicas.is_multiple_of(2);
        let is_matched = is_settled
            && matches!(self, Protection::Erasure(code) if replicas > code.fragments() - code.data());
        !is_matched && self.equivalent_replicas(own) > replicas
    }
}

impl Policy {
    /// See [`Protection::equivalent_replicas`].
    pub fn equivalent_replicas(&self) -> usize {
        self.protection.equivalent_replicas(self.ring.replicas())
    }

    /// The bytes of large objects that fit until the first device is full, if the policy has the devices to itself.
    pub fn capacity(&self, size: impl Fn(&Device) -> u64) -> u64 {
        let mut held = BTreeMap::new();
        for device in self.ring.all_partitions().flat_map(|partition| self.ring.primaries(partition)) {
            held.entry(device.id).or_insert((device, 0)).1 += 1;
        }
        let per_partition = held.into_values().map(|(device, partitions)| size(device) / partitions).min();
        per_partition
            .unwrap_or(0)
            .saturating_mul(u64::from(self.ring.partitions()) * self.data_fragments() as u64)
    }

    fn data_fragments(&self) -> usize {
        match self.protection {
            Protection::Replicated => 1,
            Protection::Erasure(code) => code.data(),
        }
    }
}

impl Placement {
    /// What the objects of one of its policies survive. Reading them also needs their account and container, and the
    /// container's shard map, which is a record of the first policy.
    pub fn tolerance(&self, policy: &Policy) -> Tolerance {
        self.tolerance_across(policy, policy)
    }

    /// Like [`Placement::tolerance`], for objects that have their records in one policy and their blocks in another.
    pub fn tolerance_across(&self, records: &Policy, blocks: &Policy) -> Tolerance {
        let listings =
            [&self.accounts, &self.containers].map(|ring| Tolerance::of_majority(ring, ring.replicas()));
        let records =
            self.objects.first().into_iter().chain([records]).map(|policy| self.record_holder(policy));
        let records = records.map(|policy| Tolerance::of_majority(&policy.ring, policy.record_replicas()));
        let blocks = Tolerance::of_ring(&blocks.ring, blocks.ring.replicas(), blocks.data_fragments());
        records.chain(listings).fold(blocks, Tolerance::weaker)
    }
}

#[cfg(test)]
mod tests {
    use kodiak_ring::{NewDevice, RingBuilder};

    use super::*;

    #[test]
    fn the_smallest_disk_limits_a_code_that_needs_them_all() {
        let mut ring = RingBuilder::new(4, 6.0, 0, 1).unwrap();
        for number in 0..6 {
            ring.add_device(NewDevice::new(1, 1, "n", &format!("d{number}"))).unwrap();
        }
        ring.rebalance(0).unwrap();
        let policy = Policy::new(ring.ring().unwrap(), Protection::Erasure("4+2".parse().unwrap()));
        assert_eq!(policy.capacity(|device| 1600 << device.id), 4 * 1600);
    }
}
