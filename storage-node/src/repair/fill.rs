//! When a device that lacked a partition has all of it, and gets its vote.
//!
//! As a rule the other primaries vouch for that: enough of them are filled for one to be in any majority. Where they are
//! not (there is one replica only, or a disk was lost while another replica moved), what was acknowledged may be only where
//! earlier rings had it. No ring says where that was, so every device is asked.

use std::collections::{HashMap, HashSet};

use kodiak_storage_api::jobs::Job;
use kodiak_storage_api::{Map, NodeError, Partition, Partitions, Replica, Tree};

use super::heal::{Healed, Healer, Slice};
use super::replicator::{Pass, digests, heal, tally};

type Slices = HashSet<(Tree, Partition)>;

/// Those of the `missing` partitions that the other primaries cannot vouch for. To be asked before they are compared and
/// after: one that is filled or loses its disk in between may not have had everything then.
pub(super) async fn unvouched(
    map: &Map,
    local: &Replica,
    missing: &[(Tree, Partition)],
) -> Result<Slices, NodeError> {
    // What each one lacks, if it answers.
    let mut asked: Vec<(Replica, Option<Slices>)> = Vec::new();
    let mut unvouched = Slices::new();
    for slice @ (tree, partition) in missing {
        let primaries = map.replicas(*tree, *partition)?;
        let (majority, mut unfilled) = (primaries.len() / 2 + 1, 1);
        for other in primaries {
            if other.is(local) {
                continue;
            }
            let index = asked.iter().position(|(known, _)| known.is(&other)).unwrap_or(asked.len());
            if index == asked.len() {
                let lacks = other.node.missing(other.device).await.ok().map(Slices::from_iter);
                asked.push((other, lacks));
            }
            unfilled += usize::from(asked[index].1.as_ref().is_none_or(|lacks| lacks.contains(slice)));
        }
        if unfilled >= majority {
            unvouched.insert(*slice);
        }
    }
    Ok(unvouched)
}

/// Gives the device its vote in partitions that it lacked.
pub(super) async fn filled(
    local: &Replica,
    tree: Tree,
    whole: Vec<Partition>,
    pass: &mut Pass,
) -> Result<(), NodeError> {
    if whole.is_empty() {
        return Ok(());
    }
    pass.filled += whole.len() as u64;
    local.node.filled(local.device, tree, whole).await
}

/// Backfills one partition of accounts or containers, by the same steps as a repair pass.
pub(super) async fn one(healer: &Healer, local: &Replica, slice: Slice, job: &Job) -> Result<(), NodeError> {
    let Slice { tree, partition } = slice;
    let (slices, mut pass) = ([(tree, partition)], Pass::default());
    let before = unvouched(&healer.map, local, &slices).await?;
    if !heal(healer, local, slice, &[]).await?.is_whole() {
        return Ok(());
    }
    if before.is_empty() && unvouched(&healer.map, local, &slices).await?.is_empty() {
        return filled(local, tree, vec![partition], &mut pass).await;
    }
    inherit(healer, local, (tree, &partition.into()), &[partition], (&mut pass, job)).await
}

/// Fills partitions, which have been compared with their primaries, with what any other device of the ring has of them.
/// A block that has too few fragments even then is of an upload that failed, or lost: waiting brings no more.
pub(super) async fn inherit(
    healer: &Healer,
    local: &Replica,
    (tree, some): (Tree, &Partitions),
    lacking: &[Partition],
    (pass, job): (&mut Pass, &Job),
) -> Result<(), NodeError> {
    let devices: Vec<&Replica> = healer.map.devices(tree)?.collect();
    let mut holders: HashMap<Partition, Vec<Replica>> = HashMap::new();
    for device in devices {
        let Ok(held) = digests(device, tree, some).await else {
            pass.healed.away += 1;
            return Ok(());
        };
        for partition in held.into_keys() {
            if !healer.map.replicas(tree, partition)?.iter().any(|primary| primary.is(device)) {
                holders.entry(partition).or_default().push(device.clone());
            }
        }
    }
    let (held, whole): (Vec<_>, Vec<_>) =
        lacking.iter().partition(|partition| holders.contains_key(partition));
    filled(local, tree, whole, pass).await?;
    for partition in held {
        let healed = heal(healer, local, Slice { tree, partition }, &holders[&partition]).await;
        let healed = healed.unwrap_or(Healed { failed: 1, ..Healed::default() });
        job.count(tally(&healed));
        pass.healed.add(healed);
        // One by one: nobody answers for it until then.
        if healed.is_whole() {
            filled(local, tree, vec![partition], pass).await?;
        }
    }
    Ok(())
}
