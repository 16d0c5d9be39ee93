//! Checks the storage policies in a standalone node's configuration. A member has its policies from the cluster map.
//!
//! Stored data names its policy by its position in the list, and fragments do not name their code.

use std::sync::Arc;

use anyhow::{Result, bail};
use kodiak_cluster::disk::Slot;
use kodiak_ring::{PolicyIndex, Ring};
use kodiak_storage_api::{NodeError, Placement, Protection, Replica, Tree};
use kodiak_storage_node::Node;
use serde::Deserialize;

use super::blocks::Sample;
use super::{local_devices, page, rings};
use crate::config::data;
use crate::config::settings::Settings;
use crate::mirror::NodeState;
use crate::placement;

/// Records that are read at once in the search for a live one.
const PAGE: usize = 1024;

/// A policy as the disks have recorded it.
struct Recorded {
    index: PolicyIndex,
    name: String,
    protection: Protection,
    /// The policy whose records this entry places, if it is a record ring.
    records_of: Option<PolicyIndex>,
}

impl Recorded {
    /// The policies of the node's last run. Empty if no disk has an intact copy.
    fn read(settings: &Settings, slots: &[Slot]) -> Result<Vec<Recorded>> {
        #[derive(Deserialize)]
        struct Lists {
            policies: Vec<String>,
            protection: Vec<Protection>,
        }

        let state = NodeState::newest(slots, &placement::key_bytes(settings)?);
        let Some(state) = state.filter(|state| state.register.is_none()) else { return Ok(Vec::new()) };
        let lists: Lists = toml::from_str(&state.policies)?;

        let mut recorded = Vec::new();
        // The account ring and the container ring come first.
        for ((index, name), ring) in (0..).zip(lists.policies).zip(state.rings.iter().skip(2)) {
            recorded.push(Recorded {
                index: PolicyIndex(index),
                name,
                protection: lists.protection.get(usize::from(index)).copied().unwrap_or_default(),
                records_of: Ring::from_bytes(ring)?.records_of(),
            });
        }
        Ok(recorded)
    }

    /// Why the configuration no longer has this policy at its position, if that is so.
    fn displacement(&self, placement: &Placement) -> Option<String> {
        let position = usize::from(self.index.0);
        let named = placement.objects.iter().position(|it| it.name.eq_ignore_ascii_case(&self.name));
        let is_kept =
            placement.objects.get(position).is_some_and(|it| it.ring.records_of() == self.records_of);
        if is_kept && named.is_none_or(|found| found == position) {
            return None;
        }

        Some(format!(
            "the disks have {} as entry {} of proxy.swift.policies and cluster.object_rings, but kodiak.toml does not. \
             Put the entry back at that position: stored objects refer to it",
            self.name,
            position + 1
        ))
    }
}

fn changed_protection(name: &str, configured: Protection, stored: Option<Protection>) -> String {
    let describe = |protection| match protection {
        Protection::Replicated => "replicated".to_owned(),
        Protection::Erasure(code) => format!("erasure code {code}"),
    };
    format!(
        "cluster.protection in kodiak.toml has {} for policy {name}, but its objects are stored as {}. Undo that \
         change. To give them another protection, run `kodiak cluster policy add` and `kodiak bucket move`",
        describe(configured),
        stored.map_or_else(|| "another erasure code".to_owned(), describe)
    )
}

/// How the policies differ from those on the disks in `slots`. A start accepts that only for an empty policy.
/// Changes nothing, and works while the node runs.
pub fn differences(settings: &Settings, placement: &Placement, slots: &[Slot]) -> Result<Vec<String>> {
    let difference = |recorded: &Recorded| {
        recorded.displacement(placement).or_else(|| {
            let policy = placement.objects.get(usize::from(recorded.index.0))?;
            let is_changed = policy.protection != recorded.protection;
            is_changed.then(|| changed_protection(&policy.name, policy.protection, Some(recorded.protection)))
        })
    };
    let swapped = rings::swapped(settings, placement, slots)?.into_iter().map(|swap| swap.message);
    Ok(Recorded::read(settings, slots)?.iter().filter_map(difference).chain(swapped).collect())
}

/// Fails if the policies would misread what the devices hold. Call it before the node records them there.
pub(crate) async fn check(settings: &Settings, placement: &Placement, node: &Arc<Node>) -> Result<()> {
    let failed = node.failed_devices();
    let mut slots = data::slots(settings);
    slots.retain(|slot| failed.iter().all(|device| device.name != slot.device));
    let recorded = Recorded::read(settings, &slots)?;
    let devices = local_devices(node);

    for policy in &recorded {
        if let Some(problem) = policy.displacement(placement)
            && may_hold_objects(&devices, policy.records_of.unwrap_or(policy.index)).await
        {
            bail!(problem);
        }
    }

    for swap in rings::swapped(settings, placement, &slots)? {
        match swap.policy {
            Some(policy) if !may_hold_objects(&devices, policy).await => {}
            _ => bail!(swap.message),
        }
    }

    for (index, policy) in placement.policies() {
        let sample = Sample::read(&devices, index).await;
        let configured = sample.tally(policy.protection);
        let before = recorded.get(usize::from(index.0)).map(|recorded| recorded.protection);

        match before.filter(|before| *before != policy.protection) {
            // An earlier release recorded an edit unchecked, so the blocks outrank the record.
            Some(before) if !sample.is_empty() && sample.tally(before).matching >= configured.matching => {
                bail!(changed_protection(&policy.name, policy.protection, Some(before)))
            }
            _ if configured.differing > configured.matching => {
                bail!(changed_protection(&policy.name, policy.protection, sample.protection()))
            }
            _ => {}
        }
    }
    Ok(())
}

/// A device that does not respond may hold anything.
async fn may_hold_objects(devices: &[Replica], policy: PolicyIndex) -> bool {
    for device in devices {
        for tree in [Tree::Objects(policy), Tree::Blocks(policy)] {
            if has_live_item(device, tree).await.unwrap_or(true) {
                return true;
            }
        }
    }
    false
}

async fn has_live_item(device: &Replica, tree: Tree) -> Result<bool, NodeError> {
    let mut after = None;
    loop {
        let page = page(device, tree, after, PAGE).await?;
        let is_found = page.items.iter().any(|item| !item.deleted);
        if is_found || page.next.is_none() {
            return Ok(is_found);
        }
        after = page.next;
    }
}
