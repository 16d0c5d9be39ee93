//! Plans the replicas that records need before their blocks move to a stronger policy, and checks that they fit.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use kodiak_cluster::change::{RecordCount, ReplicaCount};
use kodiak_ring::{PolicyIndex, Ring};
use kodiak_storage_api::{Placement, Policy, Protection, Tree};

use super::Review;
use super::space::DeviceBytes;
use crate::dispersion::{Found, assess, wanted};
use crate::object_plane::ring_files;
use crate::review::forecast;

/// What is to have at least so many replicas. Accounts and containers always are.
pub struct Raise {
    pub replicas: u16,
    /// Replicated policies that are raised with their blocks.
    pub whole: Vec<PolicyIndex>,
    /// Policies of which only the records are raised.
    pub records: Vec<PolicyIndex>,
}

impl Raise {
    /// The request for accounts, containers and [`Raise::records`].
    pub fn record_count(&self, placement: &Placement) -> RecordCount {
        RecordCount::new(self.replicas, names(placement, &self.records))
    }

    /// The request for [`Raise::whole`], unless that is empty.
    pub fn replica_count(&self, placement: &Placement) -> Option<ReplicaCount> {
        let policies = names(placement, &self.whole);
        (!policies.is_empty()).then_some(ReplicaCount { replicas: self.replicas, policies })
    }
}

fn names(placement: &Placement, policies: &[PolicyIndex]) -> Vec<String> {
    policies.iter().map(|index| placement.objects[usize::from(index.0)].name.clone()).collect()
}

impl Review {
    /// Decides how the records of the `internal` policies and of one `other` get as safe as `target`. It leaves out
    /// those for which a cluster already asks for enough.
    pub fn plan_raise(&self, target: &Policy, internal: &BTreeSet<usize>, other: PolicyIndex) -> Raise {
        let replicas = target.equivalent_replicas() as u16;
        let mut raise = Raise { replicas, whole: Vec::new(), records: Vec::new() };
        for (index, policy) in self.placement.policies() {
            let position = usize::from(index.0);
            let (blocks, records) = match &self.map {
                Some(map) if position < map.policies.len() => {
                    (map.policies[position].replicas.into(), map.wanted_record_replicas(position))
                }
                _ => (policy.ring.replicas(), self.placement.record_holder(policy).record_replicas()),
            };

            let is_internal = internal.contains(&position);
            let falls_short = target.protection.outlasts_blocks(target.ring.replicas(), blocks);
            if is_internal && policy.protection == Protection::Replicated && falls_short {
                raise.whole.push(index);
            } else if (is_internal || index == other) && records < replicas.into() {
                raise.records.push(index);
            }
        }
        raise
    }

    /// Refuses unless accounts, containers and the records of `policies` have the devices for `replicas`.
    pub fn check_record_devices(&self, policies: &[PolicyIndex], replicas: usize) -> Result<()> {
        ring_files::require_devices("accounts", &self.placement.accounts, replicas)?;
        ring_files::require_devices("containers", &self.placement.containers, replicas)?;
        for (_, policy) in self.placement.policies().filter(|(index, _)| policies.contains(index)) {
            ring_files::require_devices(&policy.name, &self.placement.record_holder(policy).ring, replicas)?;
        }
        Ok(())
    }

    /// Refuses while a device is out, because the rings do not grow then.
    pub fn check_devices_work(&self) -> Result<()> {
        for node in &self.nodes {
            let failed = node.report().and_then(|report| report.failures.keys().next());
            ensure!(
                failed.is_none(),
                "device {} of node {} has failed. Follow `kodiak status` first",
                failed.map_or("", String::as_str),
                node.name
            );
        }
        Ok(())
    }

    /// The rings after the last step of a raise.
    pub fn forecast_raise(&self, raise: &Raise) -> Result<Placement> {
        forecast::after_raise(&self.settings, self.map.as_deref(), &self.placement, raise)
    }

    /// The partition replicas that accounts, containers and the records of `policies` lack before each has `replicas`
    /// complete ones. Those of a device that is down count as lacking.
    pub fn lacking_replicas(&self, policies: &[PolicyIndex], replicas: usize) -> u64 {
        let mut found = Found::new();
        for node in &self.nodes {
            for holding in node.holdings() {
                found.entry((node.name.as_str(), holding.device.as_str())).or_default().push(holding);
            }
        }

        let mut lacking = 0;
        for tree in wanted(&self.placement) {
            let counts = match tree.tree {
                Tree::Accounts | Tree::Containers => true,
                Tree::Objects(policy) => policies.contains(&policy),
                Tree::Blocks(_) => false,
            };
            if counts {
                let missing = assess(&tree, &found).missing.into_iter().zip(0..);
                lacking += missing.map(|(partitions, each)| u64::from(partitions) * each).sum::<u64>();
                lacking += replicas.saturating_sub(tree.replicas) as u64 * u64::from(tree.ring.partitions());
            }
        }
        lacking
    }

    /// About how many replicas a cluster is still going to move.
    pub fn deferred_moves(&self) -> Result<u64> {
        Ok(self.map.as_deref().map_or(Ok(0), kodiak_cluster::change::unsettled)? as u64)
    }

    /// A move writes to every device of `policy` before it frees anything, even on a device that gains nothing in the end.
    pub fn check_accepts_blocks(&self, policy: &Policy) -> Result<()> {
        for device in policy.ring.devices().filter(|device| device.weight > 0.0) {
            let is_full = self.report(&device.node).is_some_and(|report| {
                let spare = report.spare_bytes.get(&device.name);
                report.full_devices.contains(&device.name)
                    || spare.is_some_and(|spare| *spare <= self.headroom(&device.node, &device.name))
            });
            ensure!(
                !is_full,
                "device {} of node {} is full. Free some space first",
                device.name,
                device.node
            );
        }
        Ok(())
    }

    /// What holds up a backfill, for the operator.
    pub fn obstacles(&self) -> Vec<String> {
        let mut obstacles = Vec::new();
        for node in &self.nodes {
            let name = &node.name;
            let Some(report) = node.report() else {
                obstacles.push(format!("node {name} is down, or has not started"));
                continue;
            };
            obstacles
                .extend(report.failures.keys().map(|it| format!("device {it} of node {name} has failed")));
            obstacles
                .extend(report.full_devices.iter().map(|it| format!("device {it} of node {name} is full")));
            obstacles.extend(report.stalled_backfills().map(|problem| format!("node {name}: {problem}")));
        }
        obstacles
    }
}

/// What each device gains when blocks move to `to`, less what the move frees on it. `leaving` has the content bytes
/// of each policy that they come from.
pub fn moved_bytes(leaving: &[(&Policy, u64)], to: &Policy) -> DeviceBytes {
    let total = leaving.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let mut gained = stored_bytes(to, total);
    for (device, freed) in leaving.iter().flat_map(|(policy, bytes)| stored_bytes(policy, *bytes)) {
        gained.entry(device).and_modify(|bytes| *bytes = bytes.saturating_sub(freed));
    }
    gained
}

/// What each device stores of blocks with so many bytes of content.
pub fn stored_bytes(policy: &Policy, content: u64) -> DeviceBytes {
    let ring: &Ring = &policy.ring;
    let pieces = match policy.protection {
        Protection::Replicated => 1,
        Protection::Erasure(code) => code.data() as u64,
    };
    let each = content.div_ceil(pieces * u64::from(ring.partitions()));

    let mut stored = DeviceBytes::new();
    for device in ring.all_partitions().flat_map(|partition| ring.primaries(partition)) {
        let sum = stored.entry((device.node.clone(), device.name.clone())).or_default();
        *sum = sum.saturating_add(each);
    }
    stored
}

#[cfg(test)]
mod tests {
    use kodiak_ring::{NewDevice, RingBuilder};

    use super::*;

    fn policy(devices: std::ops::Range<u32>, code: &str) -> Policy {
        let mut ring = RingBuilder::new(2, devices.len() as f64, 0, 1).unwrap();
        for number in devices {
            ring.add_device(NewDevice::new(1, 1, "n", &format!("d{number}"))).unwrap();
        }
        ring.rebalance(0).unwrap();
        Policy::new(ring.ring().unwrap(), Protection::Erasure(code.parse().unwrap()))
    }

    #[test]
    fn only_the_old_copies_on_the_same_device_make_space_for_a_move() {
        let gained = moved_bytes(&[(&policy(0..3, "2+1"), 1600)], &policy(1..7, "4+2"));
        assert_eq!(Vec::from_iter(gained.into_values()), [0, 0, 400, 400, 400, 400]);
    }
}
