//! Keeps a change from weakening an erasure code, and the metadata as safe as the safest policy.

use std::collections::BTreeMap;

use kodiak_storage_api::{ErasureCode, Protection, Tolerance};

use super::ChangeError;
use super::classes::{devices_per_node, require_devices};
use super::records::{follow_policies, raise_records};
use super::rings::refuses;
use crate::ClusterMap;

/// The replica count that survives what the strongest policy does.
pub(super) fn metadata_replicas(map: &ClusterMap) -> u16 {
    let policies = map.policies.iter().filter(|policy| policy.records_of().is_none());
    let each = policies.map(|policy| policy.protection.equivalent_replicas(policy.replicas.into()));
    each.max().unwrap_or(1) as u16
}

/// Whether blocks in so many replicas survive less than those of some policy.
pub(super) fn blocks_fall_short(map: &ClusterMap, replicas: u16) -> bool {
    let mut policies = map.policies.iter().filter(|policy| policy.records_of().is_none());
    policies.any(|policy| policy.protection.outlasts_blocks(policy.replicas.into(), replicas.into()))
}

/// Asks for that count for accounts, containers and the first policy, which holds the store's own objects. Its blocks
/// keep their count if they survive enough.
pub(super) fn raise_metadata(map: &mut ClusterMap) -> Result<(), ChangeError> {
    let needed = metadata_replicas(map);
    map.directory_replicas = map.directory_replicas.max(needed);
    if let Some(first) = map.policies.first().filter(|policy| policy.protection == Protection::Replicated) {
        if blocks_fall_short(map, first.replicas) {
            map.policies[0].replicas = needed;
        } else {
            raise_records(map, 0, needed)?;
        }
    }
    follow_policies(map);
    Ok(())
}

/// The node failures that a code survives when its fragments are spread as evenly as the devices allow.
fn node_tolerance(code: ErasureCode, devices: &[usize]) -> usize {
    let mut spread = vec![0; devices.len()];
    let rounds =
        (0..code.fragments()).flat_map(|round| (0..devices.len()).filter(move |node| devices[*node] > round));
    rounds.take(code.fragments()).for_each(|node| spread[node] += 1);
    Tolerance::of_spread(spread, code.data()).nodes
}

/// Refuses members with which a code would lack devices, or survive fewer node failures than with those in its ring.
pub(super) fn keep_fragments(map: &ClusterMap) -> Result<(), ChangeError> {
    for policy in &map.policies {
        let Protection::Erasure(code) = policy.protection else { continue };
        let ring = policy.ring.builder().map_err(|error| refuses(&policy.name, &error))?;
        let after = devices_per_node(&map.members, &ring);
        let mut before = BTreeMap::new();
        for device in ring.usable_devices() {
            *before.entry(&device.node).or_insert(0) += 1;
        }
        if node_tolerance(code, &after) < node_tolerance(code, &Vec::from_iter(before.into_values())) {
            let (policy, fragments) = (policy.name.clone(), code.fragments());
            return Err(ChangeError::FragmentsStay {
                policy,
                code: code.to_string(),
                fragments,
                machines: after.len(),
            });
        }
        let left = after.iter().sum();
        require_devices(&policy.name, &ring, left, ring.replicas() as usize)?;
        if left < ring.replicas() as usize {
            return Err(ChangeError::TooFewDevices { left, replicas: ring.replicas() as u16 });
        }
    }
    Ok(())
}
