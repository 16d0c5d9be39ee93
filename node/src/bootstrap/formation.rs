//! The marker of a node that `kodiak cluster start` is still adding to a cluster.

use std::path::Path;

use anyhow::{Context, Result};
use kodiak_cluster::{ClusterMap, change};
use kodiak_proxy::store::Store;
use kodiak_ring::PlacementKey;
use kodiak_storage_api::Protection;

use crate::object_plane::readiness::{Probe, all_are_complete};

/// The file in the data folder.
pub const MARKER: &str = "forming";
/// The replica count of such a cluster, and its least number of nodes.
pub const REPLICAS: u16 = 3;

/// Whether the node may serve clients. In a new cluster, a write would at first be acknowledged with a single copy.
pub async fn finish(folder: &Path, map: &ClusterMap, store: &Store, probe: &Probe) -> Result<bool> {
    let marker = folder.join(MARKER);
    if !marker.exists() {
        return Ok(true);
    }
    // A node that joins later need not wait for its backfill, which can take hours.
    let is_new = map.next_clock <= u32::from(REPLICAS) + 1;
    if !is_protected(map)?
        || !probe.check().await.ready
        || is_new && !all_are_complete(&store.current_map()).await
    {
        return Ok(false);
    }
    std::fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    Ok(true)
}

/// Whether the rings have their replicas and fragments, and spread them so that a node may fail, if that is possible.
fn is_protected(map: &ClusterMap) -> Result<bool> {
    let is_replicated = map.active().count() >= REPLICAS.into()
        && map.rings().all(|(_, ring, wanted)| {
            ring.builder().is_ok_and(|ring| ring.replicas() >= wanted.min(REPLICAS).into())
        });

    // No name is hashed, so any key will do.
    let placement = map.placement(PlacementKey::new([0; 32]))?;
    let first = placement.objects.first().context("the cluster has no storage policy")?;
    let has_fragments = match first.protection {
        Protection::Erasure(code) => first.ring.replicas() >= code.fragments(),
        Protection::Replicated => true,
    };
    Ok(is_replicated
        && has_fragments
        && (placement.tolerance(first).nodes > 0 || change::unsettled(map)? == 0))
}
