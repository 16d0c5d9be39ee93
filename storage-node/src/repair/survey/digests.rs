//! The first step of a survey: finds the partitions whose digests keep differing.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{DeviceIndex, Digest, Map, Mode, NodeError, Partition, Partitions, Replica, Tree};
use tokio::time::{sleep, timeout};

use super::{DeviceName, Scope, name_of};
use crate::repair::heal::Slice;
use crate::repair::replicator::{PARTITIONS_AT_ONCE, digests, is_cut};

/// A device that takes longer counts as unreachable.
pub(super) const DEVICE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pauses after samples that differ, in milliseconds.
pub(super) const PAUSES: [u64; 5] = [10, 20, 40, 80, 160];

/// A device that takes part in the comparison of a partition.
pub(in crate::repair) struct Member {
    pub name: DeviceName,
    pub replica: Replica,
    /// Its position among the partition's primaries. A handoff has none.
    pub position: Option<usize>,
    digest: Digest,
}

/// A partition whose digests differed in every sample.
pub(in crate::repair) struct Suspect {
    pub slice: Slice,
    /// The complete primaries that responded, and then any handoffs.
    pub members: Vec<Member>,
    /// The number of primaries in the ring.
    pub replicas: usize,
    /// It was written to between the samples.
    pub is_changing: bool,
}

impl Suspect {
    pub(in crate::repair) fn primaries(&self) -> &[Member] {
        &self.members[..self.members.partition_point(|member| member.position.is_some())]
    }

    /// Whether at most half of the members share this one's digest.
    pub(super) fn is_outvoted(&self, member: &Member) -> bool {
        2 * self.members.iter().filter(|other| other.digest == member.digest).count() <= self.members.len()
    }

    fn digests(&self) -> impl Iterator<Item = Digest> {
        self.members.iter().map(|member| member.digest)
    }
}

/// The result of [`sample`].
pub(in crate::repair) struct Sampled {
    pub suspects: Vec<Suspect>,
    pub unreachable: BTreeSet<DeviceName>,
}

/// The address of a device's node object, and the device's index on it.
type DeviceKey = (usize, DeviceIndex);

fn key(replica: &Replica) -> DeviceKey {
    (Arc::as_ptr(&replica.node).addr(), replica.device)
}

struct Device {
    name: DeviceName,
    replica: Replica,
    /// Read once, before the first digests.
    backfilling: Option<HashSet<(Tree, Partition)>>,
    digests: HashMap<Partition, Digest>,
    has_failed: bool,
}

impl Device {
    async fn read(&mut self, tree: Tree, partitions: &Partitions) -> Result<(), NodeError> {
        if self.backfilling.is_none() {
            let missing = self.replica.node.missing(self.replica.device).await?;
            self.backfilling = Some(missing.into_iter().filter(|(of, _)| *of == tree).collect());
        }
        self.digests = yielding(|| digests(&self.replica, tree, partitions)).await?;
        Ok(())
    }

    async fn refresh(&mut self, tree: Tree, partitions: &Partitions) {
        if !self.has_failed {
            self.has_failed =
                !matches!(timeout(DEVICE_TIMEOUT, self.read(tree, partitions)).await, Ok(Ok(())));
        }
    }

    fn is_complete(&self, Slice { tree, partition }: Slice) -> bool {
        !self.has_failed && self.backfilling.as_ref().is_some_and(|it| !it.contains(&(tree, partition)))
    }
}

struct Sampler<'a> {
    map: &'a Map,
    tree: Tree,
    scope: &'a Scope,
    devices: HashMap<DeviceKey, Device>,
}

impl Sampler<'_> {
    async fn refresh(&mut self, partitions: &Partitions) {
        let tree = self.tree;
        let reads: Vec<_> =
            self.devices.values_mut().map(|device| device.refresh(tree, partitions)).collect();
        join_all(reads).await;
    }

    /// Whether a copy on a handoff counts towards a write's acknowledgement.
    fn counts_handoffs(&self) -> bool {
        let is_available = |policy| self.map.mode(policy) == Ok(Mode::Available);
        match self.tree {
            Tree::Accounts | Tree::Containers => false,
            Tree::Objects(policy) => is_available(policy),
            Tree::Blocks(policy) => {
                is_available(policy)
                    || self.scope.has_write_affinity && is_cut(self.map, self.tree) == Ok(false)
            }
        }
    }

    /// Returns the partition if it is in scope and its latest digests differ.
    fn compare(&self, partition: Partition) -> Option<Suspect> {
        let slice = Slice { tree: self.tree, partition };
        let primaries = self.map.replicas(self.tree, partition).ok()?;
        let mut found: Vec<(&Device, Option<usize>)> = primaries
            .iter()
            .enumerate()
            .filter_map(|(position, replica)| Some((self.devices.get(&key(replica))?, Some(position))))
            .filter(|(device, _)| device.is_complete(slice))
            .collect();
        if self.scope.only.as_ref().is_some_and(|only| found.iter().all(|(it, _)| !only.contains(&it.name))) {
            return None;
        }
        if self.counts_handoffs() {
            let holders =
                self.devices.values().filter(|it| !it.has_failed && it.digests.contains_key(&partition));
            let handoffs = holders.filter(|it| !primaries.iter().any(|primary| primary.is(&it.replica)));
            found.extend(handoffs.map(|device| (device, None)));
        }

        let digest = |device: &Device| device.digests.get(&partition).copied().unwrap_or_default();
        if found.windows(2).all(|pair| digest(pair[0].0) == digest(pair[1].0)) {
            return None;
        }
        let members = found.into_iter().map(|(device, position)| Member {
            name: device.name.clone(),
            replica: device.replica.clone(),
            position,
            digest: digest(device),
        });
        Some(Suspect { slice, members: members.collect(), replicas: primaries.len(), is_changing: false })
    }

    fn compare_again(&self, earlier: &Suspect) -> Option<Suspect> {
        let mut suspect = self.compare(earlier.slice.partition)?;
        suspect.is_changing = earlier.is_changing || suspect.digests().ne(earlier.digests());
        Some(suspect)
    }
}

/// Samples the digests of a tree. Devices keep these in memory, so the cost does not depend on the number of objects.
pub(in crate::repair) async fn sample(map: &Map, tree: Tree, scope: &Scope) -> Sampled {
    let mut sampler = Sampler { map, tree, scope, devices: HashMap::new() };
    for replica in map.devices(tree).into_iter().flatten().cloned() {
        let Some(name) = name_of(map, tree, &replica) else { continue };
        let has_failed = scope.excluded.contains(&name);
        let device = Device { name, replica, backfilling: None, digests: HashMap::new(), has_failed };
        sampler.devices.insert(key(&device.replica), device);
    }

    let chunks: Vec<Partitions> =
        map.partitions(tree).map(|all| all.chunks(PARTITIONS_AT_ONCE).collect()).unwrap_or_default();
    let mut suspects = Vec::new();
    for partitions in chunks {
        sampler.refresh(&partitions).await;
        let mut left: Vec<Suspect> = partitions.clone().filter_map(|it| sampler.compare(it)).collect();
        for pause in PAUSES {
            if left.is_empty() {
                break;
            }
            sleep(Duration::from_millis(pause)).await;
            sampler.refresh(&partitions).await;
            left = left.iter().filter_map(|earlier| sampler.compare_again(earlier)).collect();
        }
        suspects.append(&mut left);
    }
    let failed = sampler.devices.into_values().filter(|device| device.has_failed);
    Sampled { suspects, unreachable: failed.map(|device| device.name).collect() }
}
