//! Shows that this node can find what is stored. Without that, a failed lookup says nothing about the data.

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    BlockKey, BucketSet, ItemCopy, ItemKey, Map, NodeError, ObjectKey, ObjectPath, PolicyIndex, Replica,
    ScanQuery, Timestamp, Tree,
};

use crate::store::Store;

/// Records that a probe looks up. A wrong ring still leads to some records by chance.
const RECORDS: usize = 16;
/// Partitions of one device from which they are taken, at most.
const PARTITIONS: usize = 64;
/// Records and tombstones that are read from each of those.
const PAGE: usize = 4;
/// A younger record may have reached only a minority so far, so that a lookup can miss it.
const SETTLED_SECONDS: u64 = 3600;

/// A record that was found without its name, by reading a device.
struct Sample {
    key: ObjectKey,
    ballot: Timestamp,
    path: ObjectPath,
}

impl Store {
    /// Whether this node has the placement key with which the block was written.
    pub(super) fn has_key_of(&self, block: &BlockKey) -> bool {
        self.map().block(block.policy, block.data, block.number()).is_ok_and(|own| own.place == block.place)
    }

    /// Whether a lookup by name finds the records that these devices hold. True if they hold none, and `None` if there may
    /// be records and none could be looked up.
    pub(super) async fn finds_records(&self, policy: PolicyIndex, holders: &[Replica]) -> Option<bool> {
        let map = self.current_map();
        let mut samples = Vec::new();
        let mut has_doubt = false;
        for holder in holders {
            if samples.len() < RECORDS {
                has_doubt |= sample_device(&map, policy, holder, &mut samples).await.is_err();
            }
        }

        let mut found = 0;
        let mut foreign = 0;
        for Sample { key, ballot, path } in samples {
            if map.object(&path, policy).ok()? != key {
                foreign += 1;
                continue;
            }
            match self.newest_of_all(&path, policy).await {
                Ok(Some(_)) => found += 1,
                Ok(None) if ballot.seconds() + SETTLED_SECONDS < self.now() => return Some(false),
                Ok(None) | Err(_) => has_doubt = true,
            }
        }

        // A few foreign records are what another member has written with a wrong key.
        (found > foreign || !has_doubt).then_some(found >= foreign)
    }
}

async fn sample_device(
    map: &Map,
    policy: PolicyIndex,
    holder: &Replica,
    samples: &mut Vec<Sample>,
) -> Result<(), NodeError> {
    let Replica { node, device } = holder;
    let tree = Tree::Objects(policy);
    let held = node.digests(*device, tree, map.partitions(tree)?).await?;
    for (partition, _) in held.into_iter().take(PARTITIONS) {
        let query = ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit: PAGE };
        let page = yielding(|| node.scan(*device, query.clone())).await?;
        // The replicas reclaim a tombstone at different times.
        for item in page.items.into_iter().filter(|item| !item.deleted) {
            let ItemKey::Object(key) = item.key else { continue };
            if samples.len() >= RECORDS {
                return Ok(());
            }
            let copy = node.read_items(*device, vec![item.key]).await?.pop();
            if let Some(Ok(Some(ItemCopy::Object { path, .. }))) = copy {
                samples.push(Sample { key, ballot: item.timestamp, path });
            }
        }
    }
    Ok(())
}
