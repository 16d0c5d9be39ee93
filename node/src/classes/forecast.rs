//! Computes the rings that a change of classes leads to, with the code that later makes the moves.

use anyhow::{Result, ensure};
use kodiak_cluster::change::{self, ClassChange, Standings};
use kodiak_cluster::{Change, ClusterMap};
use kodiak_storage_api::Placement;

use crate::config::settings::Settings;
use crate::object_plane::{placement, ring_files};

/// More than the replicas of any ring.
const MAX_STEPS: usize = 128;

/// The rings after the last move. `map` is `None` on a standalone node.
pub(super) fn after(
    settings: &Settings,
    map: Option<&ClusterMap>,
    change: &ClassChange,
) -> Result<Placement> {
    let placement = match map {
        Some(map) => of_cluster(map, change)?.placement(placement::key(settings)?)?,
        None => of_standalone(settings, change)?,
    };
    ensure!(
        placement.rings().all(|ring| ring.outside_class() == 0),
        "some replicas could not move to their class. Add devices of that class"
    );
    Ok(placement)
}

fn of_cluster(map: &ClusterMap, change: &ClassChange) -> Result<ClusterMap> {
    let rest = u64::from(map.accounts.builder()?.min_part_hours()) * 3600;
    let mut now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    let mut last = change.apply(map, now, &Standings::default())?.unwrap_or_else(|| map.clone());
    for _ in 0..MAX_STEPS {
        now += rest;
        let Some(next) = change::apply(&last, &Change::Settle, now)? else { break };
        last = next;
    }
    Ok(last)
}

fn of_standalone(settings: &Settings, change: &ClassChange) -> Result<Placement> {
    let mut placement = placement::placement(settings)?;
    let policies = placement.objects.iter_mut().map(|policy| &mut policy.ring);
    let rings = [&mut placement.accounts, &mut placement.containers].into_iter().chain(policies);
    for (position, (mut file, ring)) in ring_files::load(settings)?.into_iter().zip(rings).enumerate() {
        file.set_classes(position, change)?;
        while file.step(&[])? {}
        *ring = file.ring.ring()?;
    }
    Ok(placement)
}
