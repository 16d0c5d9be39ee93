//! The marker of a node that `kodiak cluster start` is still adding to a cluster.

use std::path::Path;

use anyhow::{Context, Result};
use kodiak_cluster::ClusterMap;
use kodiak_proxy::store::Store;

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
    let is_replicated = map.active().count() >= REPLICAS.into()
        && map.rings().all(|(_, ring, wanted)| {
            ring.builder().is_ok_and(|ring| ring.replicas() >= wanted.min(REPLICAS).into())
        });
    // A node that joins later need not wait for its backfill, which can take hours.
    let is_new = map.next_clock <= u32::from(REPLICAS) + 1;
    if !is_replicated || !probe.check().await.ready || is_new && !all_are_complete(&store.current_map()).await
    {
        return Ok(false);
    }
    std::fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    Ok(true)
}
