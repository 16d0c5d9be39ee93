//! The trait that every storage node implements, in this process or on another machine.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    BlockChecksums, BlockInfo, BlockKey, Digest, Directory, DirectoryInfo, DirectoryKey, DirectoryWrite,
    Extent, FragmentRead, Item, ItemCopy, ItemKey, Latency, ListQuery, NodeError, Note, NoteReply, ObjectKey,
    ObjectPath, Page, Partition, Partitions, PolicyIndex, Promise, Row, ScanPage, ScanQuery, Stamp,
    Timestamp, Tree, Version,
};

/// A device of one node: its place in the node's own list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct DeviceIndex(pub u16);

/// A new version of an object. It is serialized without its bytes, which go beside it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectWrite {
    /// Where it lies.
    pub key: ObjectKey,
    /// Its name.
    pub path: ObjectPath,
    /// What to store.
    pub version: Version,
    /// Which write it is, and its place in the order of the name's versions.
    pub stamp: Stamp,
    /// Only over the version of this ballot (zero: over nothing); a device that holds another answers
    /// [`NodeError::Stale`]. For names with one replica, where that makes a compare-and-set.
    pub expect: Option<Timestamp>,
    /// The bytes, for [`crate::Layout::Inline`]; else empty. Never copied on the way to the device.
    #[serde(skip)]
    pub inline: Vec<Bytes>,
    /// The container replica on the same node whose row goes with it, if there is one.
    pub row: Option<RowTarget>,
}

/// A container replica on the node that stores the object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RowTarget {
    /// The container.
    pub directory: DirectoryKey,
    /// The device that holds this replica of it.
    pub device: DeviceIndex,
}

/// What a device has of a name. It is serialized without its bytes, which go beside it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredVersion {
    /// The version.
    pub version: Version,
    /// Which write it is, and its place in the order.
    pub stamp: Stamp,
    /// The verified bytes, where they were asked for and lie inline.
    #[serde(skip)]
    pub inline: Option<Bytes>,
}

/// A block to store. It is serialized without its bytes, which go beside it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BlockWrite {
    /// Where it lies.
    pub key: BlockKey,
    /// The object (or multipart part) that the upload is for; lets the sweeper find orphans.
    pub owner: ObjectPath,
    /// BLAKE3 of the content.
    pub digest: [u8; 32],
    /// The content, at most [`crate::BLOCK_SIZE`] bytes. Never copied on the way to the device.
    #[serde(skip)]
    pub data: Vec<Bytes>,
}

/// What has reached stable storage when rows are acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RowDurability {
    /// The rows themselves.
    Synced,
    /// Not yet, and the caller can give them again after a crash.
    Volatile,
    /// The rows themselves; and they are taken whatever the directory's bounds: another replica of it has them, or
    /// they will go from here to where they belong.
    Copied,
    /// As [`RowDurability::Copied`], of rows that a majority of the directory's replicas has: nobody has to look whether
    /// their writes have taken effect. Since version 3 of the nodes' protocol.
    Known,
}

impl RowDurability {
    /// Whether the rows come from another replica.
    pub fn is_copy(self) -> bool {
        matches!(self, RowDurability::Copied | RowDurability::Known)
    }
}

/// Queues of work that a node keeps for the cluster's background workers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum WorkKind {
    /// Objects whose `expires_at` has come.
    Expire,
    /// Blocks that a version has left behind, due when it was replaced or deleted, or at once on a device that has
    /// little room.
    Free,
    /// Containers whose totals their account does not have yet.
    Totals,
    /// Accounts that were deleted with containers in them.
    Reap,
    /// What listings may not show as it is: versions that the device took without a row of theirs, since whoever wrote them
    /// may have died before a listing had it, and containers whose totals were told, since an older message may have come
    /// after. Due by the time of the write.
    Rows,
}

/// Identity of a queued item on its device: opaque.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct WorkId(pub Vec<u8>);

impl WorkId {
    /// For an item of [`WorkKind::Free`], the ballot of the version that replaced the blocks' record.
    pub fn replaced_at(&self) -> Option<Timestamp> {
        self.0.first_chunk().copied().map(Timestamp::from_bytes)
    }
}

/// An item of a queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkItem {
    /// Names it to [`StorageNode::finish_work`].
    pub id: WorkId,
    /// What is to be done.
    pub work: Work,
}

/// What is to be done.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Work {
    /// Delete the object if this version is still its newest.
    Expire {
        /// The object.
        path: ObjectPath,
        /// The version that ends.
        timestamp: Timestamp,
    },
    /// Delete the blocks of these extents.
    Free {
        /// The object they belonged to.
        path: ObjectPath,
        /// Its policy.
        policy: PolicyIndex,
        /// The extents.
        extents: Vec<Extent>,
    },
    /// Tell the account the totals of this container.
    Totals {
        /// The container and its totals now.
        info: DirectoryInfo,
    },
    /// Delete everything in this account.
    Reap {
        /// The account.
        account: String,
        /// When it was deleted.
        since: Timestamp,
    },
    /// See to it that the listing shows the object as it is.
    Row {
        /// The object.
        path: ObjectPath,
        /// Its policy.
        policy: PolicyIndex,
        /// The version's place in the order: a row of this or a newer one will do.
        ballot: Timestamp,
    },
    /// See to it that there is an object where a row says so that came from another replica.
    /// Also completes the change in a journal record whose coordinator may have crashed.
    Listed {
        /// The object.
        path: ObjectPath,
        /// Its policy.
        policy: PolicyIndex,
    },
    /// See to it that its account shows this container as it is.
    Container {
        /// `account/container`.
        path: String,
    },
}

/// How soon a node can be expected to answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    /// It is in this process.
    Local,
    /// On another machine: an answer to a small question that takes longer than `late` is unusual.
    Remote {
        /// About 19 of 20 answers come within it.
        late: Duration,
        /// How far away it is: the nearer ones are asked first.
        distance: u32,
    },
    /// It has not answered for a while: calls fail at once.
    Down,
}

/// A storage node: the only way to a device.
///
/// Every method may be called again after an error or a time-out: writes are idempotent by their
/// timestamps and keys. An `Ok` from a write means that it is on stable storage, unless the
/// method says otherwise, and that every later read of this device sees it.
#[async_trait]
pub trait StorageNode: Send + Sync + 'static {
    /// The device of this name.
    fn device(&self, name: &str) -> Option<DeviceIndex>;

    /// How soon it can be expected to answer: readers ask the better ones first.
    fn health(&self) -> Health {
        Health::Local
    }

    /// How long a device takes to respond to this process, if that is measured.
    fn latency(&self, _device: DeviceIndex) -> Option<Arc<Latency>> {
        None
    }

    /// Whether a write of this process may have missed the node since the last call.
    fn take_missed_writes(&self) -> bool {
        false
    }

    /// Stores a version unless the device has a newer one or has promised to take none so old
    /// ([`NodeError::Stale`]), and then its row, which is seen by every later listing and comes back by itself after a crash.
    /// [`NodeError::NoDirectory`], [`NodeError::Moved`]: the version is stored, but its row was not taken.
    /// [`NodeError::NoVote`], [`NodeError::Filling`]: the version is stored; whether its row is, [`StorageNode::write_rows`]
    /// says.
    /// Extents of the replaced version that the new one does not name go to [`WorkKind::Free`].
    async fn write_object(&self, device: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError>;

    /// Promises never to take a version with an older ballot, and says what it holds and whether it has
    /// ever accepted the write of this origin. At [`Timestamp::ZERO`] it only says. The promise outlives
    /// a crash. A replica that is being filled promises too, and says so: [`Promise::doubtful`].
    async fn prepare(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    ) -> Result<Promise, NodeError>;

    /// Records a fact outside the log, or asks for one.
    async fn note(&self, device: DeviceIndex, note: Note) -> Result<NoteReply, NodeError> {
        let _ = (device, note);
        Ok(NoteReply::Unsupported)
    }

    /// The newest version, tombstones included; with the inline bytes if `data`.
    async fn read_object(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        data: bool,
    ) -> Result<Option<StoredVersion>, NodeError>;

    /// Like [`StorageNode::read_object`], but returns only this range of the inline bytes. It may reach beyond their end.
    async fn read_object_range(
        &self,
        device: DeviceIndex,
        key: ObjectKey,
        range: Range<u32>,
    ) -> Result<Option<StoredVersion>, NodeError> {
        let cut = |bytes: Bytes| {
            let end = bytes.len().min(range.end as usize);
            bytes.slice(end.min(range.start as usize)..end)
        };
        let stored = self.read_object(device, key, true).await?;
        Ok(stored.map(|stored| StoredVersion { inline: stored.inline.map(cut), ..stored }))
    }

    /// Stores a block. A block that is there already is left as it is.
    async fn write_block(&self, device: DeviceIndex, block: BlockWrite) -> Result<(), NodeError>;

    /// Verified bytes of a block; `range` must lie within it.
    async fn read_block(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<Bytes, NodeError>;

    /// [`StorageNode::write_block`] for a fragment. A node without support stores it without the checksums.
    async fn write_fragment(
        &self,
        device: DeviceIndex,
        fragment: BlockWrite,
        checksums: BlockChecksums,
    ) -> Result<(), NodeError> {
        let _ = checksums;
        self.write_block(device, fragment).await
    }

    /// [`StorageNode::read_block`] for a fragment, with what is stored beside it. It costs no further I/O.
    async fn read_fragment(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        Ok(FragmentRead::new(self.read_block(device, key, range).await?, None))
    }

    /// The checksums that are stored with each of these fragments. `None` also for one that is absent or damaged.
    async fn block_checksums(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockChecksums>>, NodeError> {
        let _ = device;
        Ok(vec![None; keys.len()])
    }

    /// Deletes blocks; those that are not there are passed over.
    async fn delete_blocks(&self, device: DeviceIndex, keys: Vec<BlockKey>) -> Result<(), NodeError>;

    /// Changes an account or container and answers its state after the change, and whether it was
    /// created by it. An older timestamp than the record's own never undoes a newer change.
    /// [`NodeError::NoVote`]: it was created, by a replica that is being filled and does not know what was there.
    async fn write_directory(
        &self,
        device: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError>;

    /// The record and totals, also of a deleted directory; none if it never was.
    async fn read_directory(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError>;

    /// The record that [`StorageNode::read_directory`] would return, if it is available without I/O or waiting.
    fn cached_directory(&self, _device: DeviceIndex, _key: DirectoryKey) -> Option<Arc<Directory>> {
        None
    }

    /// Puts rows into a directory, each unless a newer one is there. [`NodeError::Moved`]: some were refused, since
    /// they are not within its bounds. [`NodeError::NoVote`]: they are stored, by a replica that is being filled and may
    /// not know the bounds. Rows that are [`RowDurability::Copied`] need no vote.
    async fn write_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    ) -> Result<(), NodeError>;

    /// One page of a directory's rows; [`NodeError::Moved`] if its bounds are newer than those of the query.
    async fn list_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError>;

    /// [`StorageNode::list_rows`] with each common prefix replaced by its first live entry in the query's order.
    /// A node without support returns the prefixes.
    async fn list_first_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        self.list_rows(device, key, query).await
    }

    /// The first `limit` items of a queue that are due at `now` (seconds since 1970).
    async fn next_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
    ) -> Result<Vec<WorkItem>, NodeError>;

    /// The due items that follow `after`, in the order of their IDs. A node that cannot skip items returns none.
    async fn work_after(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
        after: WorkId,
    ) -> Result<Vec<WorkItem>, NodeError> {
        let _ = (device, kind, now, limit, after);
        Ok(Vec::new())
    }

    /// Removes items. Not synced: after a crash an item may come again.
    async fn finish_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        ids: Vec<WorkId>,
    ) -> Result<(), NodeError>;

    /// Digests of those partitions that the device has anything of.
    async fn digests(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Partitions,
    ) -> Result<Vec<(Partition, Digest)>, NodeError> {
        let _ = (device, tree, partitions);
        Err(no_repair())
    }

    /// The [`crate::BUCKETS`] digests that a partition's is the sum of.
    async fn buckets(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partition: Partition,
    ) -> Result<Vec<Digest>, NodeError> {
        let _ = (device, tree, partition);
        Err(no_repair())
    }

    /// Items of some buckets of a partition. An item that is changed meanwhile may come twice or not
    /// at all; the others come once.
    async fn scan(&self, device: DeviceIndex, query: ScanQuery) -> Result<ScanPage, NodeError> {
        let _ = (device, query);
        Err(no_repair())
    }

    /// Whole items, verified, in the order of the keys; none where there is none. Those that do not fit
    /// into about [`crate::ITEMS_BYTES`] are left out at the end: to be asked for again.
    async fn read_items(
        &self,
        device: DeviceIndex,
        keys: Vec<ItemKey>,
    ) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
        let _ = (device, keys);
        Err(no_repair())
    }

    /// What is known of blocks; none of those that are not there.
    async fn block_infos(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockInfo>>, NodeError> {
        let _ = (device, keys);
        Err(no_repair())
    }

    /// Stores a version that has taken effect: a majority of its replicas holds it at this ballot. So it
    /// is taken whatever this device has promised since, unless it holds a newer one, and over a damaged
    /// copy of itself.
    async fn learn_object(&self, device: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        let _ = (device, write);
        Err(no_repair())
    }

    /// Partitions that the device does not hold whole: it takes their writes, and has no vote in reads and
    /// promises until it is told that they are filled ([`StorageNode::filled`]).
    async fn missing(&self, device: DeviceIndex) -> Result<Vec<(Tree, Partition)>, NodeError> {
        let _ = device;
        Ok(Vec::new())
    }

    /// Notes that partitions have everything that every other replica had when the ring changed or later. On
    /// stable storage.
    async fn filled(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Vec<Partition>,
    ) -> Result<(), NodeError> {
        let _ = (device, tree, partitions);
        Ok(())
    }

    /// Drops items that are elsewhere, or that nobody needs any more, if they are still exactly these:
    /// no tombstone stays and no extents are queued. A directory's record goes only after all its rows.
    /// Answers how many were dropped; on stable storage.
    async fn forget(&self, device: DeviceIndex, items: Vec<Item>) -> Result<usize, NodeError> {
        let _ = (device, items);
        Err(no_repair())
    }
}

/// Answer of nodes that keep no digests (those of tests that never repair).
fn no_repair() -> NodeError {
    NodeError::Unavailable("this node does not support repair digests".into())
}
