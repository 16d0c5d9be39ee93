//! Decides whether a device or a node can be given up without losing an acknowledged write.
//!
//! A replicated write is on a majority, so counting complete replicas is enough. An erasure-coded write from an outage
//! may have no spare fragment until it is repaired, so the fragments themselves are counted.

pub(super) mod affinity;
mod fragments;
mod outside;

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_proxy::store::Store;
use kodiak_storage_api::{Map, Mode, Partition, Replica, Tree};

use super::readiness::{self, Responses};

const TOO_FEW: &str = "too few other replicas are reachable and backfilled";
const ALONE: &str = "the devices that are down can have taken writes by themselves";

/// What is to be given up.
#[derive(Clone, Copy)]
pub struct Departure<'a> {
    node: &'a str,
    /// `None` for all devices of the node.
    device: Option<&'a str>,
    checks_replicas: bool,
}

impl<'a> Departure<'a> {
    pub fn of_node(node: &'a str) -> Self {
        Departure { node, device: None, checks_replicas: true }
    }

    pub fn of_device(node: &'a str, device: &'a str) -> Self {
        Departure { device: Some(device), ..Departure::of_node(node) }
    }

    /// For a member's working device, whose replicas the change of the cluster map checks or drains.
    pub fn fragments_only(self) -> Self {
        Departure { checks_replicas: false, ..self }
    }

    /// Succeeds only if the other devices are known to have everything.
    pub async fn check(self, store: &Arc<Store>) -> Result<()> {
        let map = store.current_map();
        let node = map.node(self.node).with_context(|| format!("node {} is unknown", self.node))?;
        let index = self.device.map(|name| node.device(name));
        let leaves =
            |it: &Replica| Arc::ptr_eq(&it.node, node) && index.is_none_or(|index| index == Some(it.device));
        let survey = Survey { responses: readiness::ask_devices(&map).await, leaves: &leaves };
        let emptied: Vec<Tree> = store.emptied_policies().await.into_iter().map(Tree::Blocks).collect();
        for tree in map.trees().into_iter().filter(|tree| !emptied.contains(tree)) {
            let codec = if let Tree::Blocks(policy) = tree { map.codec(policy)? } else { None };
            if let Some(codec) = codec {
                Box::pin(fragments::check(store, &map, &survey, tree, &codec)).await?;
            } else if self.checks_replicas {
                for partition in map.partitions(tree)? {
                    let replicas = map.replicas(tree, partition)?;
                    let staying =
                        replicas.iter().filter(|it| !leaves(it) && survey.is_complete(it, tree, partition));
                    // An only replica that is being backfilled may still be on this device.
                    let may_hold = replicas.len() == 1 || replicas.iter().any(leaves);
                    ensure!(!may_hold || staying.count() >= replicas.len().div_ceil(2), TOO_FEW);
                }
                if let Tree::Blocks(policy) = tree
                    && survey.are_enough_down(&map, tree)?
                {
                    ensure!(map.mode(policy)? != Mode::Available, "under an `available` policy, {ALONE}");
                    ensure!(!Box::pin(affinity::was_used(store)).await?, "under a write affinity, {ALONE}");
                }
            }
        }
        Ok(())
    }

    /// Explains a failed check. `consent` tells how to give up the data.
    pub fn refusal(self, reason: &anyhow::Error, consent: &str) -> anyhow::Error {
        let (kind, name) = self.device.map_or(("node", self.node), |name| ("device", name));
        anyhow::anyhow!(
            "{kind} {name} may hold the only copy of some data: {reason:#}. Bring back the disks and nodes that are \
             down, and wait for `kodiak cluster watch`. To give up that data instead, {consent}"
        )
    }
}

/// The usual `consent` of [`Departure::refusal`].
pub const FORCE: &str = "add --force";

/// The state of all devices.
struct Survey<'a> {
    responses: Responses,
    leaves: &'a (dyn Fn(&Replica) -> bool + Sync),
}

impl Survey<'_> {
    /// Whether the devices that are down include a leaving one, and are as many as a majority of the replicas. An
    /// `available` policy or a write affinity acknowledges a write on any such set.
    fn are_enough_down(&self, map: &Map, tree: Tree) -> Result<bool> {
        let Some(partition) = map.partitions(tree)?.next() else { return Ok(false) };
        let down: Vec<&Replica> = map.devices(tree)?.filter(|device| !self.responds(device)).collect();
        Ok(down.iter().any(|device| (self.leaves)(device))
            && 2 * down.len() > map.replicas(tree, partition)?.len())
    }

    fn responds(&self, device: &Replica) -> bool {
        self.responses.get(&readiness::key(device)).is_some_and(Option::is_some)
    }

    fn is_complete(&self, device: &Replica, tree: Tree, partition: Partition) -> bool {
        let lacking = self.responses.get(&readiness::key(device)).and_then(Option::as_ref);
        lacking.is_some_and(|lacking| !lacking.contains(&(tree, partition)))
    }
}
