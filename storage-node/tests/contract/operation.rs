//! The calls of `StorageNode` as values, and their responses in a comparable form.

use std::fmt::Debug;
use std::ops::Range;

use kodiak_storage_api::{
    BlockKey, BlockWrite, BucketSet, DeviceIndex, Digest, DirectoryKey, DirectoryWrite, Item, ItemCopy,
    ItemKey, ListQuery, NodeError, Note, ObjectKey, ObjectWrite, Partition, Partitions, Row, RowDurability,
    ScanQuery, StorageNode, Timestamp, Tree, WorkKind,
};

pub const DEVICE: DeviceIndex = DeviceIndex(0);
/// A time in seconds at which all queued work is due.
pub const FAR_FUTURE: u64 = 4_000_000_000;
/// Finishing totals queues more work in `Rows`, so that one is last.
pub const QUEUES: [WorkKind; 5] =
    [WorkKind::Expire, WorkKind::Free, WorkKind::Reap, WorkKind::Totals, WorkKind::Rows];

#[derive(Clone, Debug)]
pub enum Operation {
    WriteObject(ObjectWrite),
    LearnObject(ObjectWrite),
    Prepare {
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    },
    ReadObject {
        key: ObjectKey,
        data: bool,
    },
    WriteBlock(BlockWrite),
    ReadBlock {
        key: BlockKey,
        range: Range<u32>,
    },
    DeleteBlock(BlockKey),
    BlockInfo(BlockKey),
    WriteDirectory(DirectoryWrite),
    ReadDirectory(DirectoryKey),
    WriteRows {
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    },
    ListRows {
        key: DirectoryKey,
        query: ListQuery,
    },
    DrainQueue {
        kind: WorkKind,
        now: u64,
    },
    Digests {
        tree: Tree,
        partitions: Partitions,
    },
    Buckets {
        tree: Tree,
        partition: Partition,
    },
    /// Scans a partition and reads every item in it.
    Scan {
        tree: Tree,
        partition: Partition,
    },
    /// Forgets one of the items of a partition.
    Forget {
        tree: Tree,
        partition: Partition,
        choice: usize,
    },
    Filled {
        tree: Tree,
        partition: Partition,
    },
    Missing,
}

/// The wording of an error is not part of the contract.
fn show<T: Debug>(response: Result<T, NodeError>) -> String {
    match response {
        Err(NodeError::Corrupt(_)) => "Err(Corrupt)".into(),
        response => format!("{response:?}"),
    }
}

/// A barrier below the request's ballot did not cause the refusal, and may be a ceiling that the node chose.
fn show_vote<T: Debug>(ballot: Timestamp, mut response: Result<T, NodeError>) -> String {
    if let Err(NodeError::Stale(refusal)) = &mut response {
        refusal.barrier = refusal.barrier.max(ballot);
    }
    show(response)
}

impl Operation {
    pub async fn apply(&self, node: &dyn StorageNode) -> String {
        match self.clone() {
            Operation::WriteObject(write) => {
                show_vote(write.stamp.ballot, node.write_object(DEVICE, write).await)
            }
            Operation::LearnObject(write) => show(node.learn_object(DEVICE, write).await),
            Operation::Prepare { key, ballot, origin } => {
                show(node.prepare(DEVICE, key, ballot, origin).await)
            }
            Operation::ReadObject { key, data } => show(node.read_object(DEVICE, key, data).await),
            Operation::WriteBlock(write) => show(node.write_block(DEVICE, write).await),
            Operation::ReadBlock { key, range } => show(node.read_block(DEVICE, key, range).await),
            Operation::DeleteBlock(key) => show(node.delete_blocks(DEVICE, vec![key]).await),
            Operation::BlockInfo(key) => show(node.block_infos(DEVICE, vec![key]).await.map(|mut infos| {
                infos.iter_mut().flatten().for_each(|info| info.written = Timestamp::ZERO);
                infos
            })),
            Operation::WriteDirectory(write) => show(node.write_directory(DEVICE, write).await),
            Operation::ReadDirectory(key) => {
                show(node.read_directory(DEVICE, key).await)
                    + &show(node.note(DEVICE, Note::CurrentVersions(key)).await)
            }
            Operation::WriteRows { key, rows, durability } => {
                show(node.write_rows(DEVICE, key, rows, durability).await)
            }
            Operation::ListRows { key, query } => {
                show(node.list_rows(DEVICE, key, query.clone()).await)
                    + &show(node.list_first_rows(DEVICE, key, query).await)
            }
            Operation::DrainQueue { kind, now } => show(drain(node, kind, now).await),
            Operation::Digests { tree, partitions } => show(node.digests(DEVICE, tree, partitions).await),
            Operation::Buckets { tree, partition } => show(buckets(node, tree, partition).await),
            Operation::Scan { tree, partition } => show(copy_all(node, tree, partition).await),
            Operation::Forget { tree, partition, choice } => {
                let items = scan(node, tree, partition).await.expect("the scan succeeds");
                let chosen = items.get(choice % items.len().max(1)).cloned();
                let pending = drain(node, WorkKind::Rows, FAR_FUTURE).await;
                let forgotten = node.forget(DEVICE, chosen.into_iter().collect()).await;
                // Only the real node stores a listing entry inside the object's log record. It rewrites the entry
                // before forgetting the object, which queues a redundant check.
                drain(node, WorkKind::Rows, FAR_FUTURE).await.expect("the queue drains");
                show(pending) + &show(forgotten)
            }
            Operation::Filled { tree, partition } => show(node.filled(DEVICE, tree, vec![partition]).await),
            Operation::Missing => show(node.missing(DEVICE).await),
        }
    }
}

/// Takes and finishes the work that is due. Item ids are opaque, and the real node merges repeated checks of one
/// name, so the result is the sorted set of contents.
async fn drain(node: &dyn StorageNode, kind: WorkKind, now: u64) -> Result<Vec<String>, NodeError> {
    let items = node.next_work(DEVICE, kind, now, 10_000).await?;
    let mut work: Vec<String> = items.iter().map(|item| format!("{:?}", item.work)).collect();
    work.sort();
    work.dedup();
    node.finish_work(DEVICE, kind, items.into_iter().map(|item| item.id).collect()).await?;
    Ok(work)
}

async fn buckets(
    node: &dyn StorageNode,
    tree: Tree,
    partition: Partition,
) -> Result<Vec<(usize, Digest)>, NodeError> {
    let all = node.buckets(DEVICE, tree, partition).await?.into_iter().enumerate();
    Ok(all.filter(|(_, digest)| *digest != Digest::ZERO).collect())
}

pub async fn scan(node: &dyn StorageNode, tree: Tree, partition: Partition) -> Result<Vec<Item>, NodeError> {
    let mut query = ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit: 7 };
    let mut items = Vec::new();
    loop {
        let page = node.scan(DEVICE, query.clone()).await?;
        items.extend(page.items);
        query.after = page.next;
        if query.after.is_none() {
            items.sort_by(|a, b| a.key.cmp(&b.key));
            return Ok(items);
        }
    }
}

async fn copy_all(node: &dyn StorageNode, tree: Tree, partition: Partition) -> Result<String, NodeError> {
    let items = scan(node, tree, partition).await?;
    let mut copies = Vec::new();
    while copies.len() < items.len() {
        let keys: Vec<ItemKey> = items[copies.len()..].iter().map(|item| item.key.clone()).collect();
        copies.extend(node.read_items(DEVICE, keys).await?);
    }
    for copy in &mut copies {
        // Each node reads the clock for itself.
        if let Ok(Some(ItemCopy::Block { info, .. })) = copy {
            info.written = Timestamp::ZERO;
        }
    }
    Ok(format!("{items:?} {copies:?}"))
}
