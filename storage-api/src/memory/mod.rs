//! A storage node in memory, for simulation: the rules of a real one, and a disk that crashes can hurt.
//!
//! A device is a log of records, of which the first so many are synced, and a view of them. A crash keeps
//! what was synced and any part of what was not.

mod items;
mod notes;
mod queues;
mod view;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::RwLock;

use crate::{
    Assignment, Begins, BlockChecksums, BlockInfo, BlockKey, BlockWrite, Clock, DeviceIndex, Digest,
    Directory, DirectoryChange, DirectoryInfo, DirectoryKey, DirectoryWrite, Entry, FragmentRead, Item,
    ItemCopy, ItemKey, ListQuery, NodeError, Note, NoteReply, Notes, ObjectKey, ObjectPath, ObjectWrite,
    Page, Partition, Partitions, Place, Promise, Row, RowDurability, ScanPage, ScanQuery, Share, StorageNode,
    StoredFragment, StoredVersion, Timestamp, Tree, Vote, Votes, WorkId, WorkItem, WorkKind,
};
use view::{Block, Record, View};

/// What a device gets wrong on purpose, to show that tests notice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Writes are acknowledged without a sync.
    pub no_sync: bool,
    /// Older versions replace newer ones.
    pub takes_older: bool,
    /// Promises are given and not kept.
    pub breaks_promises: bool,
    /// Promises are forgotten in a crash.
    pub forgets_promises: bool,
    /// Rows are taken whatever a directory's bounds.
    pub ignores_bounds: bool,
    /// A replica that is being filled vouches for rows.
    pub vouches_unfilled: bool,
    /// A replica answers reads, and promises, before it is filled.
    pub votes_unfilled: bool,
}

/// A directory's key does not tell which of the two it is.
const DIRECTORIES: [Tree; 2] = [Tree::Accounts, Tree::Containers];
/// How far ahead of what is taken the ceiling is.
const AHEAD_MICROS: u64 = 2_000_000;

/// Everything that a device has.
pub struct Contents {
    /// The newest version of each name, with its bytes, and whether they are intact.
    pub objects: Vec<(ObjectKey, ObjectPath, StoredVersion, bool)>,
    /// Blocks, and whether their bytes are intact.
    pub blocks: Vec<(BlockKey, BlockInfo, bool)>,
    /// Accounts and containers, with all rows.
    pub directories: Vec<(DirectoryKey, Directory, Vec<Row>)>,
}

/// A node with one device, called `d1`.
pub struct MemoryNode {
    device: tokio::sync::Mutex<Device>,
    clock: Arc<Clock>,
    /// Of starts: what began before a crash does not answer after it.
    epoch: AtomicU64,
    sync: Box<dyn Fn() -> Duration + Send + Sync>,
    /// On stable storage.
    share: RwLock<Share>,
    notes: parking_lot::Mutex<Notes>,
    faults: Faults,
}

struct Device {
    log: Vec<Record>,
    synced: usize,
    view: View,
    votes: Votes,
    ceiling: Timestamp,
    full: bool,
}

impl MemoryNode {
    /// An empty node. `clock` says when it got what it got, `sync` how long the next sync takes.
    pub fn new(
        faults: Faults,
        clock: Arc<Clock>,
        sync: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Arc<MemoryNode> {
        let device = tokio::sync::Mutex::new(Device::new(faults));
        let (epoch, sync) = (AtomicU64::new(0), Box::new(sync));
        Arc::new(MemoryNode {
            device,
            clock,
            epoch,
            sync,
            share: RwLock::default(),
            notes: Default::default(),
            faults,
        })
    }

    /// Is a replica of these partitions from now on, and of no others: as a real node's device.
    pub async fn adopt(&self, assignments: &[Assignment]) {
        let mut device = self.device.lock().await;
        let next = self.share.read().adopt(assignments);
        let lacks = !next.is_whole();
        *self.share.write() = next;
        if lacks {
            // It takes writes of what it lacks: none that is older than what it may have lost.
            device.bar(self.clock.now());
        }
    }

    /// Whether it was ever told its partitions of a tree.
    pub fn was_assigned(&self, tree: Tree) -> bool {
        self.share.read().was_assigned(tree)
    }

    /// Crashes, and starts again with an empty disk.
    pub async fn wipe(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
        let mut device = self.device.lock().await;
        *self.share.write() = Share::default();
        *device = Device::new(self.faults);
        device.bar(self.clock.now());
    }

    /// Has no account and no container any more, as a replica that a new ring names, and no vote about them until
    /// it was filled.
    pub async fn lose_directories(&self) {
        {
            let mut device = self.device.lock().await;
            // As a node that takes up a new map: what is under way does not go on by the old one.
            self.epoch.fetch_add(1, Ordering::AcqRel);
            let log = std::mem::take(&mut device.log).into_iter();
            device.log = log.filter_map(Record::without_directories).collect();
            device.synced = device.log.len();
            device.view = View::of(&device.log, self.faults.ignores_bounds);
            *self.share.write() = Share::default();
        }
        let partitions = vec![Partition::new(0, 0)];
        let all = |tree| Assignment {
            tree,
            power: 0,
            partitions: partitions.clone(),
            begins: Begins::Lacking,
            alone: false,
        };
        self.adopt(&DIRECTORIES.map(all)).await;
    }

    /// Whether it lacks partitions.
    pub fn is_filling(&self) -> bool {
        !self.share.read().is_whole()
    }

    fn lacks(&self, trees: &[Tree], place: Place) -> bool {
        self.share.read().is_missing(trees, place)
    }

    /// The trees that must be complete for a vote on an account or container. A stored record tells which it is.
    async fn trees_of(&self, key: DirectoryKey) -> Vec<Tree> {
        if !self.lacks(&DIRECTORIES, key.place()) {
            return DIRECTORIES.to_vec();
        }
        let stored = self.device.lock().await.view.info(&key);
        stored.map_or(DIRECTORIES.to_vec(), |info| vec![Tree::of_directory(&info.directory.name)])
    }

    fn vote(&self, trees: &[Tree], place: Place) -> Result<(), NodeError> {
        let votes = self.faults.votes_unfilled || !self.lacks(trees, place);
        if votes { Ok(()) } else { Err(Share::no_vote()) }
    }

    /// What it says of rows that were written while it was `filling`.
    fn without_vote(&self, written: Result<(), NodeError>, filling: bool) -> Result<(), NodeError> {
        match written {
            Ok(()) if filling && !self.faults.vouches_unfilled => Err(NodeError::NoVote),
            Err(NodeError::NoDirectory) if filling => Err(Share::no_vote()),
            told => told,
        }
    }

    /// Crashes and starts again. Of the records that were not synced, those survive that `survives` says. Of a
    /// block perhaps not all survives: its checksum tells, and a start takes up none that is torn.
    pub async fn crash(&self, mut survives: impl FnMut() -> bool) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
        let mut device = self.device.lock().await;
        *self.notes.lock() = Notes::default();
        let synced = device.synced;
        let log = std::mem::take(&mut device.log);
        for (index, mut record) in log.into_iter().enumerate() {
            if index >= synced {
                if !survives() {
                    continue;
                }
                if let Record::Block(_, block) = &mut record {
                    if !survives() {
                        block.spoil(true);
                    }
                    if !block.is_intact() {
                        continue;
                    }
                }
            }
            device.log.push(record);
        }
        device.synced = device.log.len();
        device.view = View::of(&device.log, self.faults.ignores_bounds);
        let floor = if self.faults.forgets_promises { Timestamp::ZERO } else { device.ceiling };
        device.votes = Votes::after(floor);
    }

    /// From now on there is no room for data, or again.
    pub async fn set_full(&self, full: bool) {
        self.device.lock().await.full = full;
    }

    /// Damages the bytes of the object that `choose` picks of so many.
    pub async fn rot(&self, choose: impl FnOnce(usize) -> usize) {
        self.device.lock().await.view.rot(choose);
    }

    /// Heals what [`MemoryNode::rot`] has damaged.
    pub async fn heal(&self) {
        self.device.lock().await.view.heal();
    }

    /// Flips a bit of the block that `choose` picks of so many.
    pub async fn rot_block(&self, choose: impl FnOnce(usize) -> usize) {
        self.device.lock().await.view.rot_block(choose);
    }

    /// Reads everything: what is damaged counts as lacking from now on. Damaged blocks of others go.
    pub async fn audit(&self) {
        let mut device = self.device.lock().await;
        device.view.audit();
        let share = self.share.read();
        let blocks = device.view.blocks.iter().filter(|(_, block)| block.quarantined).map(|(key, _)| *key);
        let strays = blocks.filter(|key| !share.is_replica(Tree::Blocks(key.policy), key.place)).collect();
        let record = Record::BlocksDeleted(strays);
        // Nothing of it is refused.
        let _ = device.view.apply(&record);
        device.log.push(record);
    }

    /// Everything that it has.
    pub async fn contents(&self) -> Contents {
        let device = self.device.lock().await;
        let View { objects, blocks, directories, .. } = &device.view;
        let objects = objects.iter();
        let blocks = blocks.iter();
        let directories = directories.iter();
        Contents {
            objects: objects
                .map(|(key, held)| (*key, held.path.clone(), held.stored.clone(), !held.damaged))
                .collect(),
            blocks: blocks.map(|(key, held)| (*key, held.info.clone(), held.is_intact())).collect(),
            directories: directories
                .map(|(key, held)| (*key, held.directory.clone(), held.rows.values().cloned().collect()))
                .collect(),
        }
    }

    /// Whether what is held of a name is damaged.
    pub async fn is_damaged(&self, key: &ObjectKey) -> bool {
        self.device.lock().await.view.object(key, true).is_err()
    }

    async fn store_block(
        &self,
        write: BlockWrite,
        checksums: Option<BlockChecksums>,
    ) -> Result<(), NodeError> {
        let written = self.clock.now();
        let step = |device: &mut Device, _: Faults| {
            device.room(!write.key.data.is_urgent())?;
            let data: Bytes = write.data.concat().into();
            let BlockWrite { key, owner, digest, .. } = write;
            let info = BlockInfo { owner, digest, written, len: data.len() as u32 };
            Ok((Some(Record::Block(key, Block { info, checksums, data, quarantined: false })), ()))
        };
        self.change(step).await
    }

    /// One change: checked, appended, synced, shown, answered, all others waiting meanwhile.
    async fn change<T>(
        &self,
        step: impl FnOnce(&mut Device, Faults) -> Result<(Option<Record>, T), NodeError>,
    ) -> Result<T, NodeError> {
        let epoch = self.epoch.load(Ordering::Acquire);
        let stopped = || NodeError::Unavailable("the node has crashed".into());
        let mut device = self.device.lock().await;
        if self.epoch.load(Ordering::Acquire) != epoch {
            return Err(stopped());
        }
        let (record, answer) = step(&mut device, self.faults)?;
        let Some(record) = record else { return Ok(answer) };
        device.log.push(record.clone());
        tokio::time::sleep((self.sync)()).await;
        if self.epoch.load(Ordering::Acquire) != epoch {
            return Err(stopped());
        }
        if !self.faults.no_sync {
            device.synced = device.log.len();
        }
        let refused = device.view.apply(&record);
        refused.map(|()| answer)
    }
}

impl Device {
    fn new(faults: Faults) -> Device {
        Device {
            log: Vec::new(),
            synced: 0,
            view: View::of(&[], faults.ignores_bounds),
            votes: Votes::after(Timestamp::ZERO),
            ceiling: Timestamp::ZERO,
            full: false,
        }
    }

    /// Takes no older ballot from now on, nor after a crash.
    fn bar(&mut self, ballot: Timestamp) {
        self.raise_above(ballot);
        self.votes.raise_floor(ballot);
    }

    /// As a real device: on stable storage ahead of what it covers.
    fn raise_above(&mut self, ballot: Timestamp) {
        if ballot > self.ceiling {
            self.ceiling = Timestamp::from_micros(ballot.micros() + AHEAD_MICROS, 0);
        }
    }

    fn room(&self, needed: bool) -> Result<(), NodeError> {
        if self.full && needed { Err(NodeError::Full) } else { Ok(()) }
    }
}

#[async_trait]
impl StorageNode for MemoryNode {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        (name == "d1").then_some(DeviceIndex(0))
    }

    async fn write_object(&self, _: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        Notes::wait_for_turn(&self.notes, &write.key, write.stamp.ballot).await;
        let filling = match write.row {
            Some(row) => self.lacks(&self.trees_of(row.directory).await, row.directory.place()),
            None => false,
        };
        let lacking = self.vote(&[Tree::Objects(write.key.policy)], write.key.place()).is_err();
        let step = |device: &mut Device, faults: Faults| {
            let held = device.view.stamp(&write.key);
            match device.votes.check(&write.key, held, write.stamp, write.expect) {
                Ok(Vote::Stored) => {
                    return Ok((Record::row_of(&write), ()));
                }
                Ok(Vote::Store) => {}
                Err(_) if faults.takes_older => {}
                Err(refusal)
                    if faults.breaks_promises
                        && refusal.held.is_none_or(|h| h.ballot < write.stamp.ballot) => {}
                Err(refusal) => return Err(NodeError::Stale(refusal)),
            }
            let is_write_back = self.notes.lock().is_write_back(write.key, write.stamp.ballot);
            device.room(!write.version.may_use_reserve() && !is_write_back)?;
            device.raise_above(write.stamp.ballot);
            device.votes.accepted(&write.key, held, write.stamp);
            Ok((Some(Record::Object(Box::new(write))), ()))
        };
        match self.change(step).await {
            Ok(()) | Err(NodeError::NoDirectory | NodeError::Moved) if lacking => Err(NodeError::Filling),
            Err(NodeError::NoDirectory) if filling => Err(NodeError::NoVote),
            written => self.without_vote(written, filling),
        }
    }

    async fn prepare(
        &self,
        _: DeviceIndex,
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    ) -> Result<Promise, NodeError> {
        Notes::wait_for_turn(&self.notes, &key, ballot).await;
        let doubtful = self.vote(&[Tree::Objects(key.policy)], key.place()).is_err();
        let step = |device: &mut Device, _: Faults| {
            let held = device.view.stamp(&key);
            device.raise_above(ballot);
            let promise = device.votes.promise(&key, held, ballot, origin).map_err(NodeError::Stale)?;
            Ok((None, Promise { doubtful, ..promise }))
        };
        self.change(step).await
    }

    async fn note(&self, _: DeviceIndex, note: Note) -> Result<NoteReply, NodeError> {
        self.handle_note(note).await
    }

    async fn read_object(
        &self,
        _: DeviceIndex,
        key: ObjectKey,
        data: bool,
    ) -> Result<Option<StoredVersion>, NodeError> {
        let device = self.device.lock().await;
        self.vote(&[Tree::Objects(key.policy)], key.place())?;
        device.view.object(&key, data)
    }

    async fn write_block(&self, _: DeviceIndex, write: BlockWrite) -> Result<(), NodeError> {
        self.store_block(write, None).await
    }

    async fn write_fragment(
        &self,
        _: DeviceIndex,
        write: BlockWrite,
        checksums: BlockChecksums,
    ) -> Result<(), NodeError> {
        self.store_block(write, Some(checksums)).await
    }

    async fn read_block(
        &self,
        device: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<Bytes, NodeError> {
        Ok(self.read_fragment(device, key, range).await?.data)
    }

    async fn read_fragment(
        &self,
        _: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        let device = self.device.lock().await;
        let absent = self.vote(&[Tree::Blocks(key.policy)], key.place).err().unwrap_or(NodeError::NoBlock);
        let block = device.view.blocks.get(&key).ok_or(absent)?;
        let range = range.start as usize..range.end as usize;
        if !block.is_intact() {
            return Err(NodeError::Corrupt("bits have flipped".into()));
        }
        if range.start > range.end || range.end > block.data.len() {
            return Err(NodeError::Corrupt("range is outside the block".into()));
        }
        let stored = StoredFragment::new(block.info.len, block.info.digest, block.checksums.clone());
        Ok(FragmentRead::new(block.data.slice(range), Some(stored)))
    }

    async fn block_checksums(
        &self,
        _: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockChecksums>>, NodeError> {
        let device = self.device.lock().await;
        Ok(keys.iter().map(|key| device.view.blocks.get(key)?.checksums.clone()).collect())
    }

    async fn delete_blocks(&self, _: DeviceIndex, keys: Vec<BlockKey>) -> Result<(), NodeError> {
        self.change(|_, _| Ok((Some(Record::BlocksDeleted(keys)), ()))).await
    }

    async fn write_directory(
        &self,
        _: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        let key = write.key;
        let creates = matches!(write.change, DirectoryChange::Create { .. });
        if !creates && !matches!(write.change, DirectoryChange::Merge(_)) {
            self.vote(&self.trees_of(key).await, key.place())?;
        }
        let votes = !creates || self.vote(&self.trees_of(key).await, key.place()).is_ok();
        let step = |device: &mut Device, _: Faults| {
            let (directory, created) = device.view.changed(&write)?;
            Ok((Some(Record::Directory(key, directory)), created))
        };
        let created = self.change(step).await?;
        let info = self.device.lock().await.view.info(&key).ok_or(NodeError::NoDirectory)?;
        if votes { Ok((info, created)) } else { Err(NodeError::NoVote) }
    }

    async fn read_directory(
        &self,
        _: DeviceIndex,
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError> {
        let trees = self.trees_of(key).await;
        let device = self.device.lock().await;
        self.vote(&trees, key.place()).map(|()| device.view.info(&key))
    }

    async fn write_rows(
        &self,
        _: DeviceIndex,
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    ) -> Result<(), NodeError> {
        let trees = if durability.is_copy() { DIRECTORIES.to_vec() } else { self.trees_of(key).await };
        let filling = self.lacks(&trees, key.place());
        match self.change(|_, _| Ok((Some(Record::Rows(key, rows, durability)), ()))).await {
            Ok(()) if durability.is_copy() => Ok(()),
            written => self.without_vote(written, filling),
        }
    }

    async fn forget(&self, _: DeviceIndex, mut items: Vec<Item>) -> Result<usize, NodeError> {
        let step = |device: &mut Device, _: Faults| {
            items.retain(|item| device.view.is_there(item));
            let count = items.len();
            Ok(((count > 0).then_some(Record::Forgotten(items)), count))
        };
        self.change(step).await
    }

    async fn list_rows(
        &self,
        _: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        let trees = self.trees_of(key).await;
        let device = self.device.lock().await;
        self.vote(&trees, key.place())?;
        device.view.list(&key, &query)
    }

    async fn list_first_rows(
        &self,
        _: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        let trees = self.trees_of(key).await;
        let device = self.device.lock().await;
        self.vote(&trees, key.place())?;
        let mut page = device.view.list(&key, &query)?;
        for entry in &mut page.entries {
            if let Entry::Prefix(prefix) = entry {
                let prefix = prefix.clone();
                let first =
                    ListQuery { prefix, delimiter: None, limit: 1, tombstones: false, ..query.clone() };
                *entry = device.view.list(&key, &first)?.entries.remove(0);
            }
        }
        Ok(page)
    }

    async fn next_work(
        &self,
        _: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
    ) -> Result<Vec<WorkItem>, NodeError> {
        Ok(self.device.lock().await.view.next_work(kind, now, limit))
    }

    async fn finish_work(&self, _: DeviceIndex, kind: WorkKind, ids: Vec<WorkId>) -> Result<(), NodeError> {
        let mut device = self.device.lock().await;
        let record = Record::Finished(kind, ids, self.clock.now());
        device.view.apply(&record)?;
        // With the next sync at the latest.
        device.log.push(record);
        Ok(())
    }

    async fn digests(
        &self,
        _: DeviceIndex,
        tree: Tree,
        partitions: Partitions,
    ) -> Result<Vec<(Partition, Digest)>, NodeError> {
        Ok(self.device.lock().await.view.digests(tree, &partitions))
    }

    async fn buckets(
        &self,
        _: DeviceIndex,
        tree: Tree,
        partition: Partition,
    ) -> Result<Vec<Digest>, NodeError> {
        Ok(self.device.lock().await.view.buckets(tree, partition))
    }

    async fn scan(&self, _: DeviceIndex, query: ScanQuery) -> Result<ScanPage, NodeError> {
        Ok(self.device.lock().await.view.scan(&query))
    }

    async fn read_items(
        &self,
        _: DeviceIndex,
        keys: Vec<ItemKey>,
    ) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
        let device = self.device.lock().await;
        Ok(keys.iter().map(|key| device.view.copy(key)).collect())
    }

    async fn block_infos(
        &self,
        _: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockInfo>>, NodeError> {
        let device = self.device.lock().await;
        Ok(keys.iter().map(|key| device.view.block_info(key)).collect())
    }

    async fn learn_object(&self, _: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        let step = |device: &mut Device, _: Faults| {
            let object = device.view.objects.get(&write.key);
            let held = object.map(|object| object.stored.stamp);
            let damaged = object.is_some_and(|object| object.quarantined);
            if held.is_some_and(|held| (held.ballot, !damaged) >= (write.stamp.ballot, true)) {
                return Ok((Record::row_of(&write), ()));
            }
            device.room(!write.version.may_use_reserve())?;
            device.raise_above(write.stamp.ballot);
            device.votes.accepted(&write.key, held, write.stamp);
            Ok((Some(Record::Learned(Box::new(write))), ()))
        };
        self.change(step).await
    }

    async fn missing(&self, _: DeviceIndex) -> Result<Vec<(Tree, Partition)>, NodeError> {
        Ok(self.share.read().missing())
    }

    async fn filled(&self, _: DeviceIndex, tree: Tree, partitions: Vec<Partition>) -> Result<(), NodeError> {
        if tree == Tree::Containers {
            let record = Record::Filled(partitions.clone());
            self.change(|_, _| Ok((Some(record), ()))).await?;
        }
        let mut share = self.share.write();
        if let Some(next) = share.filled(tree, &partitions) {
            *share = next;
        }
        Ok(())
    }
}
