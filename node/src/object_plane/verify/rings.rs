//! Finds a standalone node's ring files that are in another ring's place.

use anyhow::Result;
use kodiak_cluster::disk::Slot;
use kodiak_ring::{Partition, PolicyIndex, Ring};
use kodiak_storage_api::Placement;

use crate::config::settings::Settings;
use crate::mirror::NodeState;
use crate::placement;

/// The keys of the rings that precede those of the policies.
const METADATA_KEYS: [&str; 2] = ["cluster.account_ring", "cluster.container_ring"];

pub(super) struct Swap {
    /// The policy whose data the wrong ring would place. `None` for the accounts and the containers.
    pub policy: Option<PolicyIndex>,
    pub message: String,
}

/// Each configured ring that the disks have recorded in another place. An edit of a ring gives it a later epoch, so two
/// rings that get the same edit are no swap.
pub(super) fn swapped(settings: &Settings, placement: &Placement, slots: &[Slot]) -> Result<Vec<Swap>> {
    let state = NodeState::newest(slots, &placement::key_bytes(settings)?);
    let Some(state) = state.filter(|state| state.register.is_none()) else { return Ok(Vec::new()) };
    let recorded = state.rings.iter().map(|bytes| Ring::from_bytes(bytes)).collect::<Result<Vec<_>, _>>()?;
    let objects = placement.objects.iter().map(|policy| &policy.ring);
    let configured = [&placement.accounts, &placement.containers].into_iter().chain(objects);

    let mut swaps = Vec::new();
    for (position, (ring, own)) in configured.zip(&recorded).enumerate() {
        if ring.epoch() > own.epoch() || is_same(ring, own) {
            continue;
        }
        let Some(origin) = recorded.iter().position(|other| is_same(ring, other)) else { continue };
        let index = position.checked_sub(METADATA_KEYS.len()).and_then(|index| index.try_into().ok());
        swaps.push(Swap {
            policy: own.records_of().or(index.map(PolicyIndex)),
            message: format!(
                "{} in kodiak.toml has the ring that the disks know as {}. Correct the setting, or put the original \
                 ring file back",
                key_at(position),
                key_at(origin)
            ),
        });
    }
    Ok(swaps)
}

fn key_at(position: usize) -> String {
    match METADATA_KEYS.get(position) {
        Some(key) => (*key).to_owned(),
        None => format!("entry {} of cluster.object_rings", position - METADATA_KEYS.len() + 1),
    }
}

fn is_same(one: &Ring, other: &Ring) -> bool {
    let devices =
        |ring: &Ring, partition: Partition| Vec::from_iter(ring.primaries(partition).map(|device| device.id));
    one.epoch() == other.epoch()
        && one.part_power() == other.part_power()
        && one.all_partitions().all(|partition| devices(one, partition) == devices(other, partition))
}
