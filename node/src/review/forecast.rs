//! Computes the rings that a change of layout leads to, with the code that later makes the moves.

use anyhow::{Result, ensure};
use kodiak_cluster::change::{self, ClassChange, Standings};
use kodiak_cluster::disk::Slot;
use kodiak_cluster::{Change, ClusterMap};
use kodiak_ring::RingBuilder;
use kodiak_storage_api::{Placement, Policy, Protection};

use crate::classes::METADATA_RINGS;
use crate::config::settings::Settings;
use crate::object_plane::ring_files::{self, RingFile};
use crate::placement;
use crate::review::raise::Raise;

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
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    settled(change.apply(map, now, &Standings::default())?.unwrap_or_else(|| map.clone()))
}

fn settled(mut last: ClusterMap) -> Result<ClusterMap> {
    let rest = u64::from(last.accounts.builder()?.min_part_hours()) * 3600;
    let mut now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    for _ in 0..MAX_STEPS {
        now += rest;
        let Some(next) = change::apply(&last, &Change::Settle, now)? else { break };
        last = next;
    }
    Ok(last)
}

pub(super) fn after_settling(settings: &Settings, map: &ClusterMap) -> Result<Placement> {
    Ok(settled(map.clone())?.placement(placement::key(settings)?)?)
}

fn of_standalone(settings: &Settings, change: &ClassChange) -> Result<Placement> {
    edited(settings, |position, file| {
        file.set_classes(position, change)?;
        while file.step(&[])? {}
        Ok(())
    })
}

pub(super) fn after_drain(settings: &Settings, device: &str) -> Result<Placement> {
    edited(settings, |_, file| {
        while file.drain(device)? {}
        Ok(())
    })
}

pub(super) fn after_addition(settings: &Settings, new: &Slot) -> Result<Placement> {
    let changed = ring_files::with_device(settings, new)?;
    edited(settings, |_, file| {
        if let Some(changed) = changed.iter().find(|it| it.path == file.path) {
            file.ring = changed.ring.clone();
        }
        Ok(())
    })
}

/// The rings of a standalone node after `edit`, which gets each file with its position. Saves nothing.
fn edited(settings: &Settings, edit: impl Fn(usize, &mut RingFile) -> Result<()>) -> Result<Placement> {
    let mut placement = placement::placement(settings)?;
    let policies = placement.objects.iter_mut().map(|policy| &mut policy.ring);
    let rings = [&mut placement.accounts, &mut placement.containers].into_iter().chain(policies);
    for (position, (mut file, ring)) in ring_files::load(settings)?.into_iter().zip(rings).enumerate() {
        edit(position, &mut file)?;
        *ring = file.ring.ring()?;
    }
    Ok(placement)
}

/// The rings after the last step of a raise. `map` is `None` on a standalone node.
pub(super) fn after_raise(
    settings: &Settings,
    map: Option<&ClusterMap>,
    current: &Placement,
    raise: &Raise,
) -> Result<Placement> {
    let Some(map) = map else { return standalone_after_raise(settings, current.clone(), raise) };

    let mut next = raise.record_count(current).apply(map)?.unwrap_or_else(|| map.clone());
    if let Some(count) = raise.replica_count(current) {
        next = count.apply(&next)?.unwrap_or(next);
    }
    after_settling(settings, &next)
}

fn standalone_after_raise(settings: &Settings, mut placement: Placement, raise: &Raise) -> Result<Placement> {
    let files = ring_files::load(settings)?;
    let replicas = usize::from(raise.replicas);
    let grown = |position: usize, ring: RingBuilder| {
        // The change itself refuses a ring with too few devices, and says why.
        let possible = replicas.min(ring.usable_devices().count());
        let mut file = RingFile { path: files[position].path.clone(), ring };
        while file.grow(possible)? {}
        anyhow::Ok(file.ring.ring()?)
    };
    let grown_file = |position: usize| grown(position, files[position].ring.clone());
    placement.accounts = grown_file(0)?;
    placement.containers = grown_file(1)?;

    for policy in raise.whole.iter().chain(&raise.records) {
        let index = usize::from(policy.0);
        let position = METADATA_RINGS.end + index;
        let records = placement.objects[index].record_replicas();
        let is_whole = raise.whole.contains(policy);
        if is_whole {
            placement.objects[index].ring = grown_file(position)?;
        }

        match placement.record_ring(*policy).map(|(entry, _)| usize::from(entry.0)) {
            Some(entry) => placement.objects[entry].ring = grown_file(METADATA_RINGS.end + entry)?,
            None if is_whole || records >= replicas => {}
            None => {
                let ring = grown(position, files[position].ring.record_ring(*policy, records)?)?;
                placement.objects.push(Policy::new(ring, Protection::Replicated));
            }
        }
    }
    Ok(placement)
}
