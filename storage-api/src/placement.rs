//! From names to the replicas that hold them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use kodiak_ring::{Partition, Partitions, Place, PlacementKey, PolicyIndex, Ring};
use serde::{Deserialize, Serialize};

use crate::{
    BlockKey, Codec, DataId, DeviceIndex, DirectoryKey, ErasureCode, NodeError, ObjectKey, ObjectPath,
    Policies, PolicyLabel, StorageNode, Tree,
};

/// Where things lie: the rings and the key that hashes names.
#[derive(Clone)]
pub struct Placement {
    /// Hashes names.
    pub key: PlacementKey,
    /// Ring of the accounts.
    pub accounts: Ring,
    /// Ring of the containers.
    pub containers: Ring,
    /// The storage policies, by [`PolicyIndex`], and their record rings. [`Placement::policies`] leaves those out.
    pub objects: Vec<Policy>,
    /// The policy of containers that name none.
    pub default_policy: PolicyIndex,
}

impl Placement {
    /// The account ring, the container ring, then the ring of each entry of `objects`.
    pub fn rings(&self) -> impl Iterator<Item = &Ring> {
        [&self.accounts, &self.containers].into_iter().chain(self.objects.iter().map(|policy| &policy.ring))
    }

    /// Whether any ring or device has a class.
    pub fn has_classes(&self) -> bool {
        self.rings().any(|ring| !ring.classes().is_empty())
    }
}

/// Where a storage policy keeps its objects, and how.
#[derive(Clone)]
pub struct Policy {
    /// Its name.
    pub name: String,
    /// It keeps its objects and takes no new containers.
    pub deprecated: bool,
    /// Every partition still is where the ring had it first.
    pub unmoved: bool,
    /// Ring of its blocks, and of its records unless it has a [record ring](Placement::record_ring).
    pub ring: Ring,
    /// How its blocks are kept.
    pub protection: Protection,
    /// What happens when a majority does not answer.
    pub mode: Mode,
}

/// What a storage policy does when a majority of an object's devices does not answer. What each promises is
/// said in `docs/design/consistency.md`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Neither reads nor writes: an object is a linearizable register.
    #[default]
    Strict,
    /// Other devices stand in, and the newest write wins once all are back.
    Available,
}

impl Policy {
    /// A policy of that ring, called `Policy-0`.
    pub fn new(ring: Ring, protection: Protection) -> Policy {
        Policy {
            name: "Policy-0".into(),
            deprecated: false,
            unmoved: false,
            ring,
            protection,
            mode: Mode::Strict,
        }
    }

    /// On how many devices of a partition its records are: the first ones. If the policy may have a record ring, ask
    /// its [`Placement::record_holder`].
    pub fn record_replicas(&self) -> usize {
        match self.protection {
            Protection::Replicated => self.ring.replicas(),
            Protection::Erasure(code) => code.record_replicas().min(self.ring.replicas()),
        }
    }

    /// Whether each fragment of a block has a replica of the ring.
    pub fn check(&self) -> Result<(), PlacementError> {
        match self.protection {
            Protection::Erasure(_) if self.mode == Mode::Available => Err(PlacementError::AvailableErasure),
            Protection::Erasure(code) if self.ring.replicas() != code.fragments() => {
                Err(PlacementError::Fragments { code, replicas: self.ring.replicas() })
            }
            Protection::Replicated | Protection::Erasure(_) => Ok(()),
        }
    }
}

/// How a storage policy keeps its blocks. Records, and small objects with them, are always replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protection {
    /// On each device of the ring's partition.
    #[default]
    Replicated,
    /// A fragment on each device: the ring has as many replicas as a block has fragments.
    Erasure(ErasureCode),
}

/// Devices of a region that stand in for those of a partition at most, for each replica.
pub const STAND_INS: usize = 2;

/// The storage nodes by their names in the rings.
pub type Nodes = HashMap<String, Arc<dyn StorageNode>>;

/// Why rings cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// A ring names a device that no node has.
    #[error("the ring refers to unknown device {device} on node {node}")]
    NoSuchDevice {
        /// Node of the ring.
        node: String,
        /// Device of the ring.
        device: String,
    },
    /// Erasure coding needs `strict` mode.
    #[error("an erasure-coded policy cannot be `available`: use `strict` mode or replication")]
    AvailableErasure,
    /// A fragment needs a device.
    #[error("the erasure code {code} needs a ring of {} replicas, but its ring has {replicas}", .code.fragments())]
    Fragments {
        /// The policy's code.
        code: ErasureCode,
        /// Of its ring.
        replicas: usize,
    },
}

/// A device that holds a replica.
#[derive(Clone)]
pub struct Replica {
    /// Its node.
    pub node: Arc<dyn StorageNode>,
    /// Its number on the node.
    pub device: DeviceIndex,
}

impl Replica {
    /// Whether both are the same device.
    pub fn is(&self, other: &Replica) -> bool {
        self.device == other.device && self.shares_node(other)
    }

    /// Whether both are devices of one node.
    pub fn shares_node(&self, other: &Replica) -> bool {
        Arc::ptr_eq(&self.node, &other.node)
    }
}

/// A device that has a partition, or may stand in for one that has.
#[derive(Clone)]
pub struct Seat {
    /// The device.
    pub replica: Replica,
    /// Its region.
    pub region: u32,
    /// Its zone within the region.
    pub zone: u32,
    /// Whether the ring gives it the partition.
    pub primary: bool,
}

/// A device of a [`Map`].
#[non_exhaustive]
pub struct MappedDevice<'a> {
    /// The name of its node.
    pub node: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Its region.
    pub region: u32,
    /// Its class, if it has one.
    pub class: Option<&'a str>,
    /// The way to it.
    pub replica: &'a Replica,
}

/// Which devices count as handoffs.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    OwnClass,
    AllClasses,
}

/// A ring whose devices have been found.
struct PlacedRing {
    ring: Ring,
    /// By the ring's device ids.
    devices: Vec<Option<Replica>>,
    regions: usize,
    /// Nodes that have a device with a weight.
    nodes: usize,
}

impl PlacedRing {
    fn new(ring: Ring, nodes: &Nodes) -> Result<PlacedRing, PlacementError> {
        let mut devices = Vec::new();
        for device in ring.devices() {
            let missing =
                || PlacementError::NoSuchDevice { node: device.node.clone(), device: device.name.clone() };
            let node = nodes.get(&device.node).ok_or_else(missing)?;
            let index = node.device(&device.name).ok_or_else(missing)?;
            let id = device.id as usize;
            if devices.len() <= id {
                devices.resize(id + 1, None);
            }
            devices[id] = Some(Replica { node: node.clone(), device: index });
        }
        let regions: HashSet<u32> = ring.devices().map(|device| device.region).collect();
        let weighted = ring.devices().filter(|device| device.weight > 0.0);
        let nodes = weighted.map(|device| &device.node).collect::<HashSet<_>>().len();
        Ok(PlacedRing { ring, devices, regions: regions.len(), nodes })
    }

    fn replicas_of(&self, place: Place) -> Vec<Replica> {
        self.replicas(self.ring.partition_of(place))
    }

    /// The devices that hold a partition, and then those that stand in for them, in their order.
    fn seats(&self, partition: Partition, reach: Reach) -> impl Iterator<Item = Seat> {
        let primaries = self.ring.primaries(partition).map(|device| (device, true));
        let handoffs = self
            .ring
            .handoffs(partition)
            .filter(move |device| reach == Reach::AllClasses || self.ring.classes().admits(device))
            .map(|device| (device, false));
        primaries.chain(handoffs).filter_map(|(device, primary)| {
            let replica = self.devices.get(device.id as usize).cloned().flatten()?;
            Some(Seat { replica, region: device.region, zone: device.zone, primary })
        })
    }

    fn replicas(&self, partition: Partition) -> Vec<Replica> {
        let found = self.ring.primaries(partition);
        found.filter_map(|device| self.devices.get(device.id as usize).cloned().flatten()).collect()
    }
}

/// [`Placement`] with the devices behind it.
pub struct Map {
    key: PlacementKey,
    nodes: Nodes,
    accounts: PlacedRing,
    containers: PlacedRing,
    objects: Vec<PlacedPolicy>,
    policies: Arc<Policies>,
    internal_policy: PolicyIndex,
    bulk_policy: PolicyIndex,
    separates_classes: bool,
}

struct PlacedPolicy {
    placed: PlacedRing,
    codec: Option<Arc<Codec>>,
    mode: Mode,
    /// The entry that is its record ring.
    records: Option<PolicyIndex>,
}

impl PlacedPolicy {
    fn new(
        policy: &Policy,
        records: Option<PolicyIndex>,
        nodes: &Nodes,
    ) -> Result<PlacedPolicy, PlacementError> {
        match policy.check() {
            // The first nodes of a new cluster may have too few devices. Blocks are refused until the ring has grown.
            Err(PlacementError::Fragments { code, replicas }) if replicas < code.fragments() => {}
            checked => checked?,
        }
        let codec = match policy.protection {
            Protection::Replicated => None,
            Protection::Erasure(code) => Some(Arc::new(Codec::new(code))),
        };
        Ok(PlacedPolicy {
            mode: policy.mode,
            placed: PlacedRing::new(policy.ring.clone(), nodes)?,
            codec,
            records,
        })
    }

    fn is_record_ring(&self) -> bool {
        self.placed.ring.records_of().is_some()
    }
}

impl Map {
    /// Finds the devices of all rings.
    pub fn new(placement: Placement, nodes: &Nodes) -> Result<Map, PlacementError> {
        let label =
            |policy: &Policy| PolicyLabel { name: policy.name.clone(), deprecated: policy.deprecated };
        let labels = placement.objects.iter().map(label).collect();
        let record_ring = |policy| placement.record_ring(policy).map(|(entry, _)| entry);
        let hidden = placement.policies().filter_map(|(policy, _)| record_ring(policy)).collect();
        let policies = Arc::new(Policies::new(labels, placement.default_policy).hiding(hidden));
        let strength =
            |index: u16| placement.objects.get(usize::from(index)).map(Policy::equivalent_replicas);
        let bulk_policy = if strength(placement.default_policy.0) < strength(0) {
            PolicyIndex(0)
        } else {
            placement.default_policy
        };
        let metadata_class = placement.containers.classes().limit();
        let is_beside_metadata = |policy: &Policy| policy.ring.classes().limit() == metadata_class;
        let separates_classes = !placement.objects.iter().all(is_beside_metadata);
        let prefers_first = separates_classes
            && metadata_class.is_some()
            && placement.objects.first().is_some_and(is_beside_metadata)
            && strength(0) >= strength(bulk_policy.0);
        let internal_policy = if prefers_first { PolicyIndex(0) } else { bulk_policy };
        let objects = placement.objects.iter().zip(0..);
        let objects =
            objects.map(|(policy, index)| PlacedPolicy::new(policy, record_ring(PolicyIndex(index)), nodes));
        let objects = objects.collect::<Result<_, _>>()?;
        Ok(Map {
            key: placement.key,
            nodes: nodes.clone(),
            accounts: PlacedRing::new(placement.accounts, nodes)?,
            containers: PlacedRing::new(placement.containers, nodes)?,
            objects,
            policies,
            internal_policy,
            bulk_policy,
            separates_classes,
        })
    }

    /// The policy for new containers of the store's own data: [`Map::bulk_policy`], unless the first policy is as safe
    /// and is on the device class of the listings.
    pub fn internal_policy(&self) -> PolicyIndex {
        self.internal_policy
    }

    /// The policy for new containers of the store's own large data: the default, unless the first policy is safer.
    pub fn bulk_policy(&self) -> PolicyIndex {
        self.bulk_policy
    }

    /// Whether a listing entry must be in its own device's log. In another device's log it fails with that device,
    /// which must neither cost several replicas nor make one device class depend on another.
    pub fn listings_need_own_log(&self) -> bool {
        self.separates_classes || self.containers_share_nodes()
    }

    /// The device class that a tree's ring is limited to.
    pub fn class(&self, tree: Tree) -> Result<Option<&str>, NodeError> {
        Ok(self.ring_of(tree)?.ring.classes().limit())
    }

    /// Whether there are fewer nodes than a container has replicas.
    pub fn containers_share_nodes(&self) -> bool {
        self.containers.nodes < self.containers.ring.replicas()
    }

    /// The storage policies as clients see them.
    pub fn policies(&self) -> &Arc<Policies> {
        &self.policies
    }

    /// Where an account lies.
    pub fn account(&self, account: &str) -> DirectoryKey {
        DirectoryKey { hash: self.key.hash(account.as_bytes()) }
    }

    /// Where a container (`account/container`) lies.
    pub fn container(&self, path: &str) -> DirectoryKey {
        DirectoryKey { hash: self.key.hash(path.as_bytes()) }
    }

    /// Where an object lies.
    pub fn object(&self, path: &ObjectPath, policy: PolicyIndex) -> Result<ObjectKey, NodeError> {
        self.policy(policy)?;
        Ok(ObjectKey { policy, hash: self.key.hash(path.as_str().as_bytes()) })
    }

    /// Where a block lies.
    pub fn block(&self, policy: PolicyIndex, data: DataId, index: u32) -> Result<BlockKey, NodeError> {
        self.policy(policy)?;
        let place = self.key.hash(&BlockKey::placement_name(data, index)).place();
        Ok(BlockKey { policy, place, data, index })
    }

    /// The devices that hold an account.
    pub fn account_replicas(&self, key: DirectoryKey) -> Vec<Replica> {
        self.accounts.replicas_of(key.place())
    }

    /// The devices that hold a container.
    pub fn container_replicas(&self, key: DirectoryKey) -> Vec<Replica> {
        self.containers.replicas_of(key.place())
    }

    /// The devices that hold the records of a place.
    pub fn object_replicas(&self, policy: PolicyIndex, place: Place) -> Result<Vec<Replica>, NodeError> {
        self.replicas(Tree::Objects(policy), self.partition_of(Tree::Objects(policy), place)?)
    }

    /// The replicas that a policy's records have now. New ones count before they are backfilled.
    pub fn record_replicas(&self, policy: PolicyIndex) -> Result<usize, NodeError> {
        let holder = self.record_holder(policy)?;
        let replicas = holder.placed.ring.replicas();
        Ok(holder.codec.as_ref().map_or(replicas, |codec| codec.code().record_replicas().min(replicas)))
    }

    /// The replicas that records need to survive what a policy's blocks do. See [`Protection::equivalent_replicas`].
    pub fn equivalent_replicas(&self, policy: PolicyIndex) -> Result<usize, NodeError> {
        let PlacedPolicy { placed, codec, .. } = self.policy(policy)?;
        let protection =
            codec.as_ref().map_or(Protection::Replicated, |codec| Protection::Erasure(codec.code()));
        Ok(protection.equivalent_replicas(placed.ring.replicas()))
    }

    /// The devices that hold the blocks of a place: under an erasure code one for each fragment, in order.
    pub fn block_replicas(&self, policy: PolicyIndex, place: Place) -> Result<Vec<Replica>, NodeError> {
        Ok(self.policy(policy)?.placed.replicas_of(place))
    }

    /// The node of a name, as replicas name it.
    pub fn node(&self, name: &str) -> Option<&Arc<dyn StorageNode>> {
        self.nodes.get(name)
    }

    /// The name of a replica's node, for messages.
    pub fn node_name(&self, replica: &Replica) -> Option<&str> {
        self.nodes.iter().find(|(_, node)| Arc::ptr_eq(node, &replica.node)).map(|(name, _)| name.as_str())
    }

    /// The name of a replica's device in the ring of a tree, for messages.
    pub fn device_name(&self, tree: Tree, replica: &Replica) -> Option<&str> {
        let placed = self.ring_of(tree).ok()?;
        let id = placed.devices.iter().position(|device| device.as_ref().is_some_and(|it| it.is(replica)))?;
        placed.ring.devices().find(|device| device.id as usize == id).map(|device| device.name.as_str())
    }

    /// The devices of all rings, each once.
    pub fn all_devices(&self) -> impl Iterator<Item = MappedDevice<'_>> {
        let mut found = BTreeMap::new();
        let policies = self.objects.iter().map(|policy| &policy.placed);
        for PlacedRing { ring, devices, .. } in [&self.accounts, &self.containers].into_iter().chain(policies)
        {
            for device in ring.devices() {
                let Some(Some(replica)) = devices.get(device.id as usize) else { continue };
                let (node, name, class) =
                    (device.node.as_str(), device.name.as_str(), ring.classes().of(device));
                found.entry((node, name)).or_insert(MappedDevice {
                    node,
                    name,
                    region: device.region,
                    class,
                    replica,
                });
            }
        }
        found.into_values()
    }

    /// Whether there is no other node than that of whoever has this map.
    pub fn has_one_node(&self) -> bool {
        self.nodes.len() == 1
    }

    /// Every tree that a device may have something of.
    pub fn trees(&self) -> Vec<Tree> {
        let policies = self.policies.iter().map(|(policy, _)| policy);
        let trees = policies.flat_map(|policy| [Tree::Objects(policy), Tree::Blocks(policy)]);
        [Tree::Accounts, Tree::Containers].into_iter().chain(trees).collect()
    }

    /// All partitions of a tree's ring.
    pub fn partitions(&self, tree: Tree) -> Result<Partitions, NodeError> {
        Ok(self.ring_of(tree)?.ring.all_partitions())
    }

    /// The partition of a tree's ring that something is in.
    pub fn partition_of(&self, tree: Tree, place: Place) -> Result<Partition, NodeError> {
        Ok(self.ring_of(tree)?.ring.partition_of(place))
    }

    /// The devices that hold a partition of a tree; none that hold one of another power.
    pub fn replicas(&self, tree: Tree, partition: Partition) -> Result<Vec<Replica>, NodeError> {
        let mut replicas = self.ring_of(tree)?.replicas(partition);
        if let Tree::Objects(policy) = tree {
            replicas.truncate(self.record_replicas(policy)?);
        }
        Ok(replicas)
    }

    /// All devices of a tree's ring, those without weight and those of other classes too.
    pub fn devices(&self, tree: Tree) -> Result<impl Iterator<Item = &Replica>, NodeError> {
        Ok(self.ring_of(tree)?.devices.iter().flatten())
    }

    /// The devices of the ring's class that stand in for those of a place, in their order.
    pub fn handoffs(&self, tree: Tree, place: Place) -> Result<Vec<Replica>, NodeError> {
        let placed = self.ring_of(tree)?;
        let found = placed.ring.handoffs(placed.ring.partition_of(place));
        let found = found.filter(|device| placed.ring.classes().admits(device));
        Ok(found.filter_map(|device| placed.devices.get(device.id as usize).cloned().flatten()).collect())
    }

    /// The devices on which anything of a place may be: those that hold it, and of those that stand in for
    /// them the first of each region, [`STAND_INS`] for each replica. Writers look for no others, so readers need
    /// not.
    pub fn near_seats(&self, tree: Tree, place: Place) -> Result<Vec<Seat>, NodeError> {
        self.seats_within(tree, place, Reach::AllClasses)
    }

    /// Those of [`Map::near_seats`] that take writes. Other classes can only have data from before the ring got its class.
    pub fn write_seats(&self, tree: Tree, place: Place) -> Result<Vec<Seat>, NodeError> {
        self.seats_within(tree, place, Reach::OwnClass)
    }

    fn seats_within(&self, tree: Tree, place: Place, reach: Reach) -> Result<Vec<Seat>, NodeError> {
        let placed = self.ring_of(tree)?;
        let partition = placed.ring.partition_of(place);
        let most = STAND_INS * self.replicas(tree, partition)?.len();
        let (mut seats, mut full) = (Vec::new(), 0);
        let mut taken: HashMap<u32, usize> = HashMap::new();
        for seat in placed.seats(partition, reach) {
            let count = taken.entry(seat.region).or_default();
            if !seat.primary {
                *count += 1;
                full += usize::from(*count == most);
            }
            if seat.primary || *count <= most {
                seats.push(seat);
            }
            if full == placed.regions {
                break;
            }
        }
        Ok(seats)
    }

    fn ring_of(&self, tree: Tree) -> Result<&PlacedRing, NodeError> {
        Ok(match tree {
            Tree::Accounts => &self.accounts,
            Tree::Containers => &self.containers,
            Tree::Objects(policy) => &self.record_holder(policy)?.placed,
            Tree::Blocks(policy) => &self.policy(policy)?.placed,
        })
    }

    fn record_holder(&self, policy: PolicyIndex) -> Result<&PlacedPolicy, NodeError> {
        let own = self.policy(policy)?;
        Ok(own.records.map_or(own, |entry| &self.objects[usize::from(entry.0)]))
    }

    /// What the policy does when a majority does not answer.
    pub fn mode(&self, policy: PolicyIndex) -> Result<Mode, NodeError> {
        Ok(self.policy(policy)?.mode)
    }

    /// What cuts the policy's blocks, if anything does.
    pub fn codec(&self, policy: PolicyIndex) -> Result<Option<Arc<Codec>>, NodeError> {
        Ok(self.policy(policy)?.codec.clone())
    }

    fn policy(&self, policy: PolicyIndex) -> Result<&PlacedPolicy, NodeError> {
        let missing = || NodeError::Unavailable(format!("storage policy {} has no ring", policy.0));
        self.objects.get(usize::from(policy.0)).filter(|entry| !entry.is_record_ring()).ok_or_else(missing)
    }
}
