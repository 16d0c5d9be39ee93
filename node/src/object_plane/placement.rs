//! Reads the rings and the placement key that a configuration names.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use kodiak_cluster::ClusterMap;
use kodiak_proxy::store::Placement;
use kodiak_ring::{PlacementKey, PolicyIndex, Ring};
use kodiak_storage_api::Policy;

use crate::config::settings::Settings;
use crate::object_plane::{member, verify};

/// What to do about a key that is missing, damaged or wrong, and that all members share.
pub(crate) const CURE: &str = "Put the original file back, copy it from another node of the cluster, correct its path in \
                               kodiak.toml, or take it from the recovery kit with `kodiak recovery extract`";

/// Reads the rings and the placement key.
pub fn placement(settings: &Settings) -> Result<Placement> {
    let cluster = &settings.cluster;
    if let Some(folder) = &cluster.folder {
        let map = member::stored_map(folder, &cluster.node)?;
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
    verify::key::check_against_map(&settings.cluster.placement_key, &key, map)?;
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
