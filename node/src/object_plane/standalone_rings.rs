//! Applies the ring files of a standalone node, which the operator may have changed since the last start.

use std::sync::Arc;

use anyhow::{Result, bail};
use kodiak_proxy::store::Placement;
use kodiak_storage_api::{Map, Replica, StorageNode, Tree};
use kodiak_storage_node::Node;

use crate::object_plane::{assignments, readiness};

/// Tells each device its partitions. It returns 503 for those that it lacks, until they are backfilled.
pub async fn adopt(node: &Arc<Node>, name: &str, placement: &Placement, map: &Map) -> Result<()> {
    if node.is_assigned() {
        assignments::adopt(node, name, placement)?;
        return check_dropped_devices(node, map).await;
    }
    // Nothing records which partitions the devices hold, so their contents have to tell.
    let mut used = Vec::new();
    for device in node.device_indexes() {
        for tree in map.trees() {
            if node.digests(device, tree, map.partitions(tree)?).await.is_ok_and(|held| !held.is_empty()) {
                used.push(device);
            }
        }
    }
    let rings_changed = !used.is_empty() && needs_repair(node, map).await;
    assignments::adopt_with(node, name, placement, |device, tree| {
        rings_changed || !used.contains(&device) && node.was_assigned(tree)
    })?;
    check_dropped_devices(node, map).await
}

/// Refuses rings that have dropped a device which may hold the only copy of some data. Backfill asks only the
/// devices in a ring, so that data would count as lost.
async fn check_dropped_devices(node: &Node, map: &Map) -> Result<()> {
    const REMEDY: &str = "Add it back with `kodiak ring add --weight 0`, rebalance and start again";
    let statuses = node.status();
    let mut backfilling = Vec::new();
    for device in node.device_indexes() {
        backfilling.extend(node.missing(device).await.into_iter().flatten().map(|(tree, _)| tree));
    }
    for tree in map.trees().into_iter().filter(|tree| backfilling.contains(tree)) {
        if is_replicated(map, tree) {
            continue;
        }
        let in_ring: Vec<_> = map.devices(tree)?.map(|replica| replica.device).collect();
        for (device, status) in node.device_indexes().zip(&statuses).filter(|(it, _)| !in_ring.contains(it)) {
            let name = &status.name;
            match node.digests(device, tree, map.partitions(tree)?).await {
                Ok(held) if held.is_empty() => {}
                Ok(_) => bail!("device {name} was removed from a ring before it was drained. {REMEDY}"),
                Err(_) => bail!(
                    "device {name} is unavailable and in no ring that could backfill from it. Mount it, or \
                     give up its data with `kodiak device reset {name}`"
                ),
            }
        }
    }
    Ok(())
}

/// Whether a tree has more than one replica. With a fractional count, the first partition has the most.
pub fn is_replicated(map: &Map, tree: Tree) -> bool {
    let first = map.partitions(tree).into_iter().flatten().next();
    first.is_some_and(|partition| map.replicas(tree, partition).is_ok_and(|replicas| replicas.len() > 1))
}

/// Whether there are replicas to keep in sync, or data to move after a ring change.
pub async fn needs_repair(node: &Arc<Node>, map: &Map) -> bool {
    for device in node.device_indexes() {
        if readiness::handoffs(&Replica { node: node.clone(), device }, map).await > 0 {
            return true;
        }
    }
    map.trees().into_iter().any(|tree| is_replicated(map, tree))
        || node.status().iter().any(|device| device.missing > 0)
}
