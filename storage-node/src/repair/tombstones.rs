//! Reclaims old tombstones.
//!
//! A tombstone goes only when no device could bring the deleted version back: every primary has the tombstone, and
//! every other device of the ring reports that it holds nothing of the partition. A device of the ring can therefore
//! be away for any time.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::jobs::{Job, Pace, Tally, yielding};
use kodiak_storage_api::{
    BucketSet, Clock, Digest, Item, ItemCopy, ItemKey, Map, NodeError, Partition, Replica, Tree,
};

use super::heal::{PAGE, Slice, scan};
use super::replicator::{PARTITIONS_AT_ONCE, digests};

/// Items that are dropped with one log record.
const FORGET_AT_ONCE: usize = 500;
/// Bounds the memory for one partition. The next scan takes the rest.
const MAX_TOMBSTONES: usize = 1 << 18;

/// For each partition, its digest at the last scan and the time of its oldest tombstone, in microseconds.
pub(super) type Scans = HashMap<Slice, (Digest, u64)>;

/// Drops tombstones older than `age` from all primaries, in the partitions whose first replica is this device.
/// Returns their number.
pub async fn reclaim(
    map: &Arc<Map>,
    clock: &Clock,
    local: &Replica,
    age: Duration,
    job: (&Job, &Pace),
) -> Result<u64, NodeError> {
    reclaim_changed(map, clock, local, age, job, &mut Scans::new()).await
}

/// Like [`reclaim`], and skips partitions that cannot have a tombstone that is due.
pub(super) async fn reclaim_changed(
    map: &Map,
    clock: &Clock,
    local: &Replica,
    age: Duration,
    (job, pace): (&Job, &Pace),
    scans: &mut Scans,
) -> Result<u64, NodeError> {
    let before = clock.confirmed_micros().saturating_sub(age.as_micros() as u64);
    let mut slices = Vec::new();
    for tree in map.trees().into_iter().filter(|tree| !matches!(tree, Tree::Blocks(_))) {
        for (partition, digest) in local.node.digests(local.device, tree, map.partitions(tree)?).await? {
            let (slice, primaries) = (Slice { tree, partition }, map.replicas(tree, partition)?);
            let is_due =
                scans.get(&slice).is_none_or(|(scanned, oldest)| *scanned != digest || *oldest < before);
            if is_due && primaries.first().is_some_and(|first| first.is(local)) {
                slices.push((slice, digest, primaries));
            }
        }
    }
    job.begin(Some(slices.len() as u64));
    let (mut dropped, mut failure, mut strays) = (0, None, HashMap::new());
    for (slice, digest, primaries) in slices {
        let reclaimed = async {
            let (mut due, oldest) = tombstones(local, slice, before).await?;
            scans.insert(slice, (digest, oldest));
            if due.is_empty() {
                return Ok(Tally::default());
            }
            if let std::collections::hash_map::Entry::Vacant(entry) = strays.entry(slice.tree) {
                entry.insert(held_elsewhere(map, slice.tree).await.ok());
            }
            let is_contained =
                strays[&slice.tree].as_ref().is_some_and(|held| !held.contains(&slice.partition));
            let all = due.len();
            if !is_contained {
                due.clear();
            } else if !all_equal(&primaries, slice, digest).await {
                // The digests of a partition that is never idle are never equal.
                due = held_by_all(&primaries, due, pace).await.unwrap_or_default();
            }
            let tally =
                Tally { changed: due.len() as u64, waiting: u64::from(due.len() < all), ..Tally::default() };
            forget(&primaries, &due, pace).await.map(|()| tally)
        };
        let tally = reclaimed.await.unwrap_or_else(|error| {
            failure = Some(error);
            Tally { failed: 1, ..Tally::default() }
        });
        dropped += tally.changed;
        job.count(tally);
        job.advance(1);
    }
    failure.map_or(Ok(dropped), Err)
}

/// The tombstones before a time, and the time of the oldest of all.
async fn tombstones(local: &Replica, slice: Slice, before: u64) -> Result<(Vec<Item>, u64), NodeError> {
    let (mut due, mut oldest) = (Vec::new(), u64::MAX);
    scan(local, slice, (BucketSet::ALL, PAGE), |item| {
        if item.deleted {
            oldest = oldest.min(item.timestamp.micros());
            due.extend((item.timestamp.micros() < before).then_some(item));
        }
        if due.len() < MAX_TOMBSTONES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })
    .await?;
    Ok((due, oldest))
}

/// The partitions of which a device other than their primaries holds anything. Every device must respond.
async fn held_elsewhere(map: &Map, tree: Tree) -> Result<HashSet<Partition>, NodeError> {
    let (devices, mut held): (Vec<&Replica>, _) = (map.devices(tree)?.collect(), HashSet::new());
    for device in devices {
        for some in map.partitions(tree)?.chunks(PARTITIONS_AT_ONCE) {
            for partition in digests(device, tree, &some).await?.into_keys() {
                if !map.replicas(tree, partition)?.iter().any(|primary| primary.is(device)) {
                    held.insert(partition);
                }
            }
        }
    }
    Ok(held)
}

/// Whether every primary responds with this digest.
async fn all_equal(primaries: &[Replica], slice: Slice, digest: Digest) -> bool {
    for replica in primaries {
        match replica.node.digests(replica.device, slice.tree, slice.partition.into()).await {
            Ok(found) if found == [(slice.partition, digest)] => {}
            _ => return false,
        }
    }
    true
}

/// The tombstones of objects and listing entries that every primary has. Every primary must respond.
async fn held_by_all(primaries: &[Replica], mut due: Vec<Item>, pace: &Pace) -> Result<Vec<Item>, NodeError> {
    due.retain(|item| matches!(item.key, ItemKey::Object(_) | ItemKey::Row(..)));
    for replica in primaries {
        let mut held = Vec::new();
        let mut rest = &due[..];
        while !rest.is_empty() {
            let keys: Vec<ItemKey> = rest.iter().take(FORGET_AT_ONCE).map(|item| item.key.clone()).collect();
            pace.take(keys.len()).await;
            // A busy replica returns only the first few.
            let copies = yielding(|| replica.node.read_items(replica.device, keys.clone())).await?;
            if copies.is_empty() || copies.len() > keys.len() {
                return Err(NodeError::Unavailable("a replica returned the wrong number of items".into()));
            }

            let (read, later) = rest.split_at(copies.len());
            let is_held = |(item, copy): &(&Item, Result<Option<ItemCopy>, NodeError>)| match copy {
                Ok(Some(ItemCopy::Object { stamp, .. })) => stamp.ballot == item.timestamp,
                Ok(Some(ItemCopy::Row(row))) => row.deleted && row.timestamp == item.timestamp,
                _ => false,
            };
            held.extend(read.iter().zip(copies).filter(is_held).map(|(item, _)| item.clone()));
            rest = later;
        }
        due = held;
    }
    Ok(due)
}

async fn forget(primaries: &[Replica], items: &[Item], pace: &Pace) -> Result<(), NodeError> {
    for items in items.chunks(FORGET_AT_ONCE) {
        pace.take(items.len()).await;
        for replica in primaries {
            // If one fails, the others get the tombstone back from it.
            yielding(|| replica.node.forget(replica.device, items.to_vec())).await?;
        }
    }
    Ok(())
}
