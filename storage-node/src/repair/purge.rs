//! Drops the items of a rolled-back device that were deleted after its snapshot, and whose tombstones are gone.
//!
//! An acknowledged item is on a majority of its primaries. If enough complete primaries to overlap every majority have
//! no version of it, then its tombstone was reclaimed. A partition with fewer stays hidden, and is not backfilled.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use kodiak_storage_api::{
    BucketSet, Item, ItemKey, Map, Mode, NodeError, Partition, Replica, ScanQuery, Tree,
};

use super::Repairer;
use super::heal::{BUCKETS_AT_ONCE, PAGE, Slice, read_items, scan};
use super::replicator::digests;
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::group::Request;
use crate::engine::needle::Forgotten;
use crate::node::Node;
use crate::replica::{digests::buckets, trees};

/// Items that are confirmed with one call, and dropped with one log record.
const BATCH: usize = 500;

/// The partitions that a device lacks, or `None` if it does not respond.
type Missing = Option<HashSet<(Tree, Partition)>>;

impl Repairer {
    /// Precedes each pass over a device. The next pass tries again after a failure.
    pub(super) async fn purge(&self, map: &Map, local: &Replica) {
        let Some(node) = self.local.get() else { return };
        let Ok(device) = node.at(local.device) else { return };
        let now = self.clock.confirmed_micros();
        if now == 0 {
            return;
        }

        let horizon = now.saturating_sub(self.settings.reclaim_age.saturating_mul(1_000_000));
        let purge = Purge { map, node, local, device, horizon };
        if let Err(error) = Box::pin(purge.run()).await {
            tracing::warn!(device = purge.device.shared.name, %error, "failed to compare a rolled-back device; will retry");
        }
    }
}

impl Node {
    /// Lets a rolled-back device vote with the data that it has, in the partitions that cannot be backfilled now. The
    /// other nodes must have [heard of that](Node::note_acceptance).
    ///
    /// # Errors
    /// When the device's state cannot be saved.
    pub async fn accept_rolled_back(&self, map: &Map, name: &str) -> Result<(), NodeError> {
        let mut devices: Vec<Arc<Device>> = self.devices.open().collect();
        devices.retain(|device| device.rollback.cause().as_deref() == Some(name));
        let mut asked = Vec::new();
        for device in devices {
            let mut needed = Vec::new();
            for (tree, partition) in device.held.missing() {
                if complete_primaries(map, Slice { tree, partition }, &mut asked).await?.is_none() {
                    needed.push((tree, partition));
                }
            }
            device
                .blocking(move |it| it.rollback.accept(&needed).map_err(|error| fault::response(&error)))
                .await?;
        }
        tracing::warn!(device = name, "accepted a rolled-back device without a backfill");
        Ok(())
    }
}

/// `None` if a primary does not respond, or too few are complete.
async fn complete_primaries(
    map: &Map,
    Slice { tree, partition }: Slice,
    asked: &mut Vec<(Replica, Missing)>,
) -> Result<Option<Vec<Replica>>, NodeError> {
    let primaries = map.replicas(tree, partition)?;
    let needed = primaries.len().div_ceil(2);
    let mut complete = Vec::new();
    for primary in primaries {
        let index = asked.iter().position(|(known, _)| known.is(&primary)).unwrap_or(asked.len());
        if index == asked.len() {
            let missing = primary.node.missing(primary.device).await;
            asked.push((primary.clone(), missing.ok().map(HashSet::from_iter)));
        }
        match &asked[index] {
            (_, None) => return Ok(None),
            (_, Some(missing)) if missing.contains(&(tree, partition)) => {}
            _ => complete.push(primary),
        }
    }
    Ok((complete.len() >= needed).then_some(complete))
}

/// Whether the item needed a majority of its primaries to be acknowledged. It did not under the `lenient` policies.
fn had_majority(device: &Device, item: &Item, lenient: &[Tree]) -> bool {
    let is_strict = |policy| !lenient.contains(&Tree::Objects(policy));
    match &item.key {
        _ if lenient.is_empty() => true,
        ItemKey::Object(key) => is_strict(key.policy),
        ItemKey::Directory(key) | ItemKey::Row(key, _) => {
            matches!(device.shared.directories.stored(key), Ok(Some(it)) if is_strict(it.directory.policy))
        }
        ItemKey::Block(_) => false,
    }
}

/// One attempt to purge every hidden partition of a device.
struct Purge<'a> {
    map: &'a Map,
    node: &'a Node,
    local: &'a Replica,
    device: Arc<Device>,
    /// Tombstones since this time, in microseconds, still exist.
    horizon: u64,
}

impl Purge<'_> {
    /// Also ends the rolled-back state once the device is backfilled. Does nothing for other devices.
    async fn run(&self) -> Result<(), NodeError> {
        let rollback = &self.device.rollback;
        if rollback.cause().is_none() {
            return Ok(());
        }

        let mut asked = Vec::new();
        let mut is_done = true;
        for tree in self.map.trees() {
            let partitions = self.map.partitions(tree)?;
            let used = digests(self.local, tree, &partitions).await?;
            for partition in partitions {
                let is_relevant = used.contains_key(&partition)
                    || self.device.held.is_replica(tree, *partition.places().start());
                if !is_relevant || !rollback.hides_partition(tree, partition) {
                    continue;
                }
                let slice = Slice { tree, partition };
                let is_purged = match complete_primaries(self.map, slice, &mut asked).await? {
                    Some(others) => !used.contains_key(&partition) || self.purge(slice, &others).await?,
                    None => false,
                };
                if is_purged {
                    rollback.mark_purged(tree, partition);
                }
                is_done &= is_purged;
            }
        }

        let end =
            |device: &Device| device.rollback.end_if_backfilled().map_err(|error| fault::response(&error));
        if is_done { self.device.blocking(end).await } else { Ok(()) }
    }

    /// Returns false if an item could not be dropped yet.
    async fn purge(&self, slice: Slice, others: &[Replica]) -> Result<bool, NodeError> {
        let Slice { tree, partition } = slice;
        let Some(first) = others.first() else { return Ok(false) };
        let own = self.device.blocking(move |it| buckets(&it.shared.applier.index, tree, partition)).await?;
        let theirs = first.node.buckets(first.device, tree, partition).await?;
        let differing: Vec<u8> =
            (0..=u8::MAX).filter(|at| own.get(usize::from(*at)) != theirs.get(usize::from(*at))).collect();

        let mut is_purged = true;
        for some in differing.chunks(BUCKETS_AT_ONCE) {
            let mut set = BucketSet::default();
            some.iter().for_each(|bucket| set.insert(*bucket));
            let mut items = self.old_items(slice, set).await?;
            if !items.is_empty() {
                scan(first, slice, (set, PAGE), |item| {
                    items.remove(&item.key);
                    ControlFlow::Continue(())
                })
                .await?;
            }

            let items: Vec<Item> = items.into_values().collect();
            for batch in items.chunks(BATCH) {
                is_purged &= self.drop_unknown(slice, batch.to_vec(), others).await?;
            }
        }
        Ok(is_purged)
    }

    /// Reads the index directly, because the device refuses scans of a hidden partition.
    async fn old_items(&self, slice: Slice, set: BucketSet) -> Result<BTreeMap<ItemKey, Item>, NodeError> {
        let mut lenient = self.map.trees();
        lenient.retain(
            |tree| matches!(tree, Tree::Objects(policy) if self.map.mode(*policy) == Ok(Mode::Available)),
        );

        let mut items = BTreeMap::new();
        let mut after = None;
        loop {
            let query =
                ScanQuery { tree: slice.tree, partition: slice.partition, buckets: set, after, limit: PAGE };
            let lenient = lenient.clone();
            let read = move |device: &Device| {
                let mut page = trees::scan(&device.shared.applier.index, &query, trees::KEYS_AT_ONCE)?;
                page.items.retain(|item| had_majority(device, item, &lenient));
                Ok(page)
            };
            let page = self.device.blocking(read).await?;
            for item in page.items {
                if (self.node.last_acceptance()..self.horizon).contains(&item.timestamp.micros()) {
                    items.insert(item.key.clone(), item);
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(items);
            }
        }
    }

    /// Drops the items that every other primary reports as absent. A scan is no proof, since it omits damaged items.
    async fn drop_unknown(
        &self,
        slice: Slice,
        mut items: Vec<Item>,
        others: &[Replica],
    ) -> Result<bool, NodeError> {
        for other in others {
            let mut absent = Vec::new();
            while !items.is_empty() {
                let keys: Vec<ItemKey> = items.iter().map(|item| item.key.clone()).collect();
                let copies = read_items(other, &keys).await?;
                if copies.is_empty() || copies.len() > keys.len() {
                    return Err(NodeError::Unavailable(
                        "a replica returned the wrong number of items".into(),
                    ));
                }
                for (item, copy) in items.drain(..copies.len()).zip(copies) {
                    absent.extend(matches!(copy, Ok(None)).then_some(item));
                }
            }
            items = absent;
        }

        let count = items.len();
        if count == 0 {
            return Ok(true);
        }

        // A primary may have lost records since it was found complete.
        for other in others {
            if other.node.missing(other.device).await?.contains(&(slice.tree, slice.partition)) {
                return Ok(false);
            }
        }
        let dropped = self.device.ask(|done| Request::Forget(Forgotten { items }, done)).await?;
        tracing::info!(
            device = self.device.shared.name,
            dropped,
            "dropped records that were deleted after the snapshot"
        );
        Ok(dropped == count)
    }
}
