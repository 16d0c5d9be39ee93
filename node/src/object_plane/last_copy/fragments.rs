//! Looks for erasure-coded blocks that the remaining devices could not reconstruct.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;

use anyhow::{Result, bail, ensure};
use kodiak_proxy::store::Store;
use kodiak_storage_api::{BlockKey, BucketSet, Codec, ItemKey, Map, Replica, Tree};
use kodiak_storage_node::repair::heal::{PAGE, Slice, scan};

use super::{Survey, TOO_FEW};
use crate::object_plane::readiness::key;

const PARTITIONS_AT_ONCE: u32 = 1 << 10;

/// Scans only the partitions whose digests differ.
pub(super) async fn check(
    store: &Store,
    map: &Map,
    survey: &Survey<'_>,
    tree: Tree,
    codec: &Codec,
) -> Result<()> {
    let (needed, all) = (codec.code().data(), codec.code().fragments());
    let devices: Vec<&Replica> = map.devices(tree)?.filter(|it| survey.responds(it)).collect();
    for some in map.partitions(tree)?.chunks(PARTITIONS_AT_ONCE) {
        let mut digests = HashMap::new();
        for device in &devices {
            let held = device.node.digests(device.device, tree, some.clone()).await?;
            digests.extend(held.into_iter().map(|(partition, digest)| ((key(device), partition), digest)));
        }
        for partition in some {
            let primaries = map.replicas(tree, partition)?;
            // A ring that is still too short has stored no blocks.
            if primaries.len() < all {
                continue;
            }
            let digest = |device: &Replica| digests.get(&(key(device), partition));
            let complete: Vec<_> =
                primaries.iter().filter(|it| survey.is_complete(it, tree, partition)).collect();
            // At least `needed` primaries have acknowledged each block, so one of the complete ones shows it.
            let shows_all = complete.len() + needed > all;
            let suffice = shows_all && complete.iter().filter(|it| !(survey.leaves)(it)).count() >= needed;
            ensure!(suffice || !primaries.iter().any(survey.leaves), TOO_FEW);
            if suffice && complete.iter().map(|it| digest(it)).collect::<HashSet<_>>().len() == 1 {
                continue;
            }
            let may_hold =
                |it: &&Replica| digest(it).is_some() || primaries.iter().any(|primary| primary.is(it));
            let holders = devices.iter().copied().filter(may_hold).collect();
            Scan { survey, slice: Slice { tree, partition }, holders, needed }.check(store).await?;
        }
    }
    Ok(())
}

struct Scan<'a> {
    survey: &'a Survey<'a>,
    slice: Slice,
    holders: Vec<&'a Replica>,
    needed: usize,
}

struct Block<'a> {
    /// Any one fragment, and its device.
    sample: (&'a Replica, BlockKey),
    /// The fragments on the devices that stay.
    staying: BTreeSet<usize>,
}

impl<'a> Scan<'a> {
    async fn check(&self, store: &Store) -> Result<()> {
        for (block, Block { sample: (holder, key), .. }) in self.short_blocks().await? {
            // Failed uploads and deletions leave fragments too. The second scan clears an upload that has just ended.
            if let Some(object) = store.block_user(holder, key).await?
                && let Some(Block { staying, .. }) = self.short_blocks().await?.get(&block)
            {
                let (object, needed) = (object.to_string(), self.needed);
                bail!(
                    "object {object:?} needs {needed} fragments, and the other devices have {}",
                    staying.len()
                );
            }
        }
        Ok(())
    }

    async fn short_blocks(&self) -> Result<BTreeMap<BlockKey, Block<'a>>> {
        let mut blocks = BTreeMap::new();
        for &holder in &self.holders {
            let stays = !(self.survey.leaves)(holder);
            let scanned = scan(holder, self.slice, (BucketSet::ALL, PAGE), |item| {
                if let ItemKey::Block(key) = item.key {
                    let new = || Block { sample: (holder, key), staying: BTreeSet::new() };
                    let block = blocks.entry(BlockKey { index: key.number(), ..key }).or_insert_with(new);
                    block.staying.extend(key.fragment().filter(|_| stays));
                }
                ControlFlow::Continue(())
            });
            scanned.await?;
        }
        blocks.retain(|_, block| block.staying.len() < self.needed);
        Ok(blocks)
    }
}
