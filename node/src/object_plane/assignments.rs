//! What the rings give to this machine's devices.

use anyhow::{Result, ensure};
use kodiak_cluster::ClusterMap;
use kodiak_proxy::store::Placement;
use kodiak_storage_api::{DeviceIndex, Tree};
use kodiak_storage_node::Node;

/// Tells the devices of this machine, called `name`, which partitions they are replicas of from now on.
/// To be called before any reader knows the rings.
pub fn adopt(node: &Node, name: &str, placement: &Placement) -> Result<()> {
    adopt_with(node, name, placement, |_, tree| node.was_assigned(tree))
}

/// Like [`adopt`]. A device that is new to a tree starts with its partitions complete, unless `needs_backfill`.
pub fn adopt_with(
    node: &Node,
    name: &str,
    placement: &Placement,
    needs_backfill: impl Fn(DeviceIndex, Tree) -> bool,
) -> Result<()> {
    assign(node, name, placement, &[], needs_backfill)
}

/// Like [`adopt`], for a cluster member. `placement` is that of `map`.
pub(crate) fn adopt_map(node: &Node, name: &str, placement: &Placement, map: &ClusterMap) -> Result<()> {
    assign(node, name, placement, &map.cuts(), |_, tree| node.was_assigned(tree))
}

fn assign(
    node: &Node,
    name: &str,
    placement: &Placement,
    cuts: &[(Tree, u64)],
    needs_backfill: impl Fn(DeviceIndex, Tree) -> bool,
) -> Result<()> {
    let devices = node.local_devices();
    let rings = [&placement.accounts, &placement.containers];
    for ring in rings.into_iter().chain(placement.objects.iter().map(|policy| &policy.ring)) {
        for device in ring.devices().filter(|device| device.node == name) {
            let found = devices.iter().any(|own| own.name == device.name);
            ensure!(found, "this node has no device {}", device.name);
        }
    }
    // Those too that no ring names: when one does again, they lack what they had. And all of it before any is told:
    // whether the machine was ever told of a tree changes with the first.
    let assigned: Vec<_> = devices
        .iter()
        .map(|own| {
            (own.index, placement.assignments(name, &own.name, |tree| needs_backfill(own.index, tree)))
        })
        .collect();
    assigned
        .iter()
        .try_for_each(|(index, assignments)| Ok(node.adopt_with_cuts(*index, assignments, cuts)?))
}
