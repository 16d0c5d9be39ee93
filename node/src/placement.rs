//! Reads the rings and the placement key that a configuration names.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use kodiak_cluster::{ClusterId, ClusterMap, Home};
use kodiak_proxy::store::Placement;
use kodiak_ring::{PlacementKey, PolicyIndex, Ring};
use kodiak_storage_api::Policy;
use sha2::{Digest, Sha256};

use crate::config::settings::Settings;

/// What to do about a key that is missing, damaged or wrong, and that all members share.
pub(crate) const CURE: &str = "Put the original file back, copy it from another node of the cluster, correct its path in \
                               kodiak.toml, or take it from the recovery kit with `kodiak recovery extract`";

/// Reads the rings and the placement key.
pub fn placement(settings: &Settings) -> Result<Placement> {
    let cluster = &settings.cluster;
    if let Some(folder) = &cluster.folder {
        let map = stored_map(folder, &cluster.node)?;
        return Ok(map.placement(member_key(settings, &map)?)?);
    }
    let ring = |path: &Path| {
        let cure = "Put the file back, correct its path in kodiak.toml, or run `kodiak recovery restore`";
        Ring::load(path).with_context(|| format!("cannot use the ring {}. {cure}", path.display()))
    };
    let named = |path: &Option<PathBuf>, name: &str| {
        ring(path.as_ref().with_context(|| format!("cluster.{name} is missing in the configuration"))?)
    };
    let placement = Placement {
        key: key(settings)?,
        accounts: named(&cluster.account_ring, "account_ring")?,
        containers: named(&cluster.container_ring, "container_ring")?,
        objects: (cluster.object_rings.iter().zip(&settings.proxy.swift.policies).enumerate())
            .map(|(index, (path, name))| {
                let protection = cluster.protection.get(index).copied().unwrap_or_default();
                let mode = cluster.mode.get(index).copied().unwrap_or_default();
                let policy = Policy { name: name.clone(), mode, ..Policy::new(ring(path)?, protection) };
                policy.check().with_context(|| {
                    format!(
                        "invalid policy for ring {}. Correct cluster.object_rings, cluster.protection or cluster.mode \
                         in kodiak.toml, or put the original ring file back",
                        path.display()
                    )
                })?;
                Ok(policy)
            })
            .collect::<Result<_>>()?,
        default_policy: PolicyIndex(settings.default_policy()?),
    };
    placement.check_record_rings().map_err(anyhow::Error::msg)?;
    Ok(placement)
}

/// Reads the placement key.
pub fn key(settings: &Settings) -> Result<PlacementKey> {
    key_bytes(settings).map(PlacementKey::new)
}

/// Reads a member's placement key, and fails if the cluster map knows another one.
pub(crate) fn member_key(settings: &Settings, map: &ClusterMap) -> Result<PlacementKey> {
    let key = key(settings)?;
    check_against_map(&settings.cluster.placement_key, &key, map)?;
    Ok(key)
}

/// All members have the same, and nobody else knows it.
pub fn key_bytes(settings: &Settings) -> Result<[u8; 32]> {
    let path = &settings.cluster.placement_key;
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}. {CURE}", path.display()))?;
    let mut key = [0; 32];
    hex::decode_to_slice(text.trim(), &mut key)
        .with_context(|| format!("{} must contain exactly 64 hex digits. {CURE}", path.display()))?;
    Ok(key)
}

/// Fails if the cluster map has the fingerprint of another key than the one in `file`.
pub fn check_against_map(file: &Path, key: &PlacementKey, map: &ClusterMap) -> Result<()> {
    match map.is_placement_key(key) {
        Some(false) => Err(wrong_key(file, "the cluster map has the fingerprint of another key")),
        Some(true) | None => Ok(()),
    }
}

pub(crate) fn wrong_key(file: &Path, evidence: &str) -> anyhow::Error {
    anyhow!(
        "{} is not the placement key of this store: {evidence}. Nothing was deleted. {CURE}",
        file.display()
    )
}

/// The map in a member's folder, as it was stored last.
pub fn stored_map(folder: &Path, node: &str) -> Result<Arc<ClusterMap>> {
    Ok(Home::new(folder).open(node)?.stored.register().map().clone())
}

/// The store's ID and the file that lists its disks.
pub fn device_list(settings: &Settings) -> Result<(ClusterId, PathBuf)> {
    // Data is meaningless under another placement key, so the key identifies the store.
    let digest = Sha256::new_with_prefix("kodiak store id").chain_update(key_bytes(settings)?);
    let store = ClusterId(digest.finalize()[..16].try_into()?);
    Ok((
        store,
        settings.cluster.placement_key.with_file_name(format!("devices-{}.json", hex::encode(&store.0[..4]))),
    ))
}
