//! Whether every partition has a quorum, as seen from this node.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use kodiak_proxy::store::Store;
use kodiak_storage_api::{DeviceIndex, Health, Map, Mode, NodeError, Partition, Replica, Tree};
use kodiak_storage_node::Node;
use kodiak_storage_node::repair::survey::{self, DeviceName, Scope, Survey};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::config::settings::Settings;

/// A result is reused for this long, because the endpoint has no authentication and a check calls every device.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// A device that takes longer counts as unreachable.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_CALLS: usize = 256;

/// The body of `/readyz`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Readiness {
    /// Every partition has a quorum.
    pub ready: bool,
    /// Partitions without a quorum, summed over accounts, containers, object records and blocks.
    pub unavailable_partitions: usize,
    /// Devices on any node that have failed or did not respond.
    pub unreachable_devices: usize,
    /// This node's devices.
    pub devices: Vec<DeviceHealth>,
}

/// The state of a local device.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeviceHealth {
    pub name: String,
    /// Why the device has failed, if it has.
    pub problem: Option<String>,
    /// Partitions waiting for backfill.
    pub missing: usize,
    /// Partitions that it holds but that the rings place elsewhere.
    pub handoffs: usize,
}

/// Computes [`Readiness`] on request.
pub struct Probe {
    store: Arc<Store>,
    node: Arc<Node>,
    name: String,
    pub has_write_affinity: bool,
    last: Mutex<Option<(Instant, Readiness)>>,
}

/// The address of a device's node object, and the device's index on it.
pub(super) type DeviceKey = (usize, DeviceIndex);
/// The partitions that each device lacks, or none if the device is unreachable.
pub(super) type Responses = HashMap<DeviceKey, Option<HashSet<(Tree, Partition)>>>;

pub(super) fn key(replica: &Replica) -> DeviceKey {
    (Arc::as_ptr(&replica.node).addr(), replica.device)
}

impl Probe {
    pub fn new(settings: &Settings, store: Arc<Store>, node: Arc<Node>) -> Probe {
        let has_write_affinity = settings.proxy.write_affinity != Default::default();
        Probe { store, node, name: settings.cluster.node.clone(), has_write_affinity, last: Mutex::default() }
    }

    /// Looks for writes that some replicas lack, and starts their repair.
    pub async fn survey(&self, scope: &Scope) -> Survey {
        Box::pin(survey::survey(&self.store.current_map(), scope)).await
    }

    /// Whether this node's devices hold every write that their peers had when the call began. Backfills do not count,
    /// nor do devices that have failed or are full. Only a device for which `is_down` holds may fail to respond.
    pub async fn has_caught_up(&self, is_down: impl Fn(&DeviceName) -> bool) -> bool {
        let full = self.node.full_devices();
        let devices = self.node.status().into_iter().filter(|it| !it.failed && !full.contains(&it.name));
        let own: BTreeSet<_> = devices.map(|device| (self.name.clone(), device.name)).collect();
        if own.is_empty() {
            return true;
        }
        let mut scope = Scope::default();
        scope.only = Some(own.clone());
        let survey = self.survey(&scope).await;
        survey.lagging.is_disjoint(&own) && survey.unreachable.iter().all(is_down)
    }

    pub async fn check(&self) -> Readiness {
        let mut last = self.last.lock().await;
        if let Some((_, readiness)) = last.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TIME) {
            return readiness.clone();
        }
        let map = self.store.current_map();
        let responses = ask_devices(&map).await;
        let unavailable_partitions = self.count_unavailable(&map, &responses).await;
        let readiness = Readiness {
            ready: unavailable_partitions == 0,
            unavailable_partitions,
            unreachable_devices: responses.values().filter(|response| response.is_none()).count(),
            devices: self.local_devices(&map).await,
        };
        *last = Some((Instant::now(), readiness.clone()));
        readiness
    }

    async fn count_unavailable(&self, map: &Map, responses: &Responses) -> usize {
        let count = |tree| (tree, unavailable(map, tree, responses).unwrap_or(1));
        let mut counts: HashMap<Tree, usize> = map.trees().into_iter().map(count).collect();
        if counts.iter().any(|(tree, count)| matches!(tree, Tree::Blocks(_)) && *count > 0) {
            let emptied = tokio::time::timeout(2 * DEVICE_TIMEOUT, self.store.emptied_policies()).await;
            for policy in emptied.unwrap_or_default() {
                counts.remove(&Tree::Blocks(policy));
            }
        }
        counts.into_values().sum()
    }

    async fn local_devices(&self, map: &Map) -> Vec<DeviceHealth> {
        let failed = self.node.failed_devices();
        let mut devices = Vec::new();
        for (index, status) in self.node.device_indexes().zip(self.node.status()) {
            let problem = failed.iter().find(|failed| failed.name == status.name);
            devices.push(DeviceHealth {
                problem: problem.map(|failed| failed.reason.clone()),
                missing: status.missing,
                handoffs: handoffs(&Replica { node: self.node.clone(), device: index }, map).await,
                name: status.name,
            });
        }
        devices
    }
}

/// Counts the partitions that a local device holds without being one of their replicas. A failed device has none.
pub async fn handoffs(device: &Replica, map: &Map) -> usize {
    let mut count = 0;
    for tree in map.trees() {
        let Ok(partitions) = map.partitions(tree) else { continue };
        let held = device.node.digests(device.device, tree, partitions).await.unwrap_or_default();
        let is_replica = |partition| {
            map.replicas(tree, partition)
                .is_ok_and(|replicas| replicas.iter().any(|replica| is_local(replica, device.device)))
        };
        count += held.into_iter().filter(|(partition, _)| !is_replica(*partition)).count();
    }
    count
}

/// Whether a replica is this device of this node. The map reaches the node through a wrapper.
pub fn is_local(replica: &Replica, device: DeviceIndex) -> bool {
    replica.device == device && replica.node.health() == Health::Local
}

/// Whether every device of the cluster responds and has finished its backfill.
pub async fn all_are_complete(map: &Map) -> bool {
    ask_devices(map).await.values().all(|missing| missing.as_ref().is_some_and(HashSet::is_empty))
}

pub(super) async fn ask_devices(map: &Map) -> Responses {
    let mut devices: HashMap<DeviceKey, Replica> = HashMap::new();
    for tree in map.trees() {
        devices
            .extend(map.devices(tree).into_iter().flatten().map(|replica| (key(replica), replica.clone())));
    }
    let ask = |(key, replica): (DeviceKey, Replica)| async move {
        let response = tokio::time::timeout(DEVICE_TIMEOUT, replica.node.missing(replica.device)).await;
        (key, response.ok().and_then(Result::ok).map(HashSet::from_iter))
    };
    stream::iter(devices).map(ask).buffer_unordered(CONCURRENT_CALLS).collect().await
}

/// Counts the partitions of a tree with too few complete replicas to be read.
fn unavailable(map: &Map, tree: Tree, responses: &Responses) -> Result<usize, NodeError> {
    let fixed_quorum = match tree {
        Tree::Blocks(policy) => Some(map.codec(policy)?.map_or(1, |codec| codec.code().data())),
        Tree::Objects(policy) if map.mode(policy)? == Mode::Available => Some(1),
        Tree::Accounts | Tree::Containers | Tree::Objects(_) => None,
    };
    let mut count = 0;
    for partition in map.partitions(tree)? {
        let replicas = map.replicas(tree, partition)?;
        let is_complete = |replica: &&Replica| {
            let lacking = responses.get(&key(replica)).and_then(Option::as_ref);
            lacking.is_some_and(|lacking| !lacking.contains(&(tree, partition)))
        };
        // While every replica responds, half of them suffice for a read: it then overlaps every majority.
        let responds = |replica: &Replica| responses.get(&key(replica)).is_some_and(Option::is_some);
        let majority =
            if replicas.iter().all(responds) { replicas.len().div_ceil(2) } else { replicas.len() / 2 + 1 };
        let quorum = fixed_quorum.unwrap_or(majority);
        count += usize::from(replicas.iter().filter(is_complete).count() < quorum);
    }
    Ok(count)
}
