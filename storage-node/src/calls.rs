//! What a node does for its callers: each call finds its device, and asks its writer or reads its index.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_storage_api::{
    BlockChecksums, BlockInfo, BlockKey, BlockWrite, DeviceIndex, Digest, Directory, DirectoryChange,
    DirectoryInfo, DirectoryKey, DirectoryWrite, FragmentRead, Item, ItemCopy, ItemKey, Latency, ListQuery,
    NodeError, Note, NoteReply, Notes, ObjectKey, ObjectWrite, Page, Partition, Partitions, Promise, Row,
    RowDurability, ScanPage, ScanQuery, Share, StorageNode, StoredVersion, Timestamp, Tree, WorkId, WorkItem,
    WorkKind,
};

use crate::account_container::directories::Fence;
use crate::account_container::listing::{self, Prefixes};
use crate::engine::deadline::Purpose;
use crate::engine::device::Device;
use crate::engine::disk::Space;
use crate::engine::group::Request;
use crate::engine::needle::Forgotten;
use crate::engine::work;
use crate::engine::writer::Shared;
use crate::moving::{DIRECTORIES, Quorum};
use crate::node::Node;
use crate::object::{block, read};
use crate::replica::{digests, log_order, trees};

/// What a replica that is being filled says of rows: it knows neither what there is not, nor the bounds.
fn without_vote(written: Result<(), NodeError>, durability: RowDurability) -> Result<(), NodeError> {
    match written {
        Ok(()) if !durability.is_copy() => Err(NodeError::NoVote),
        Err(NodeError::NoDirectory) => Err(Share::no_vote()),
        told => told,
    }
}

/// Adds the device's name to a report of damage.
fn locate(error: NodeError, device: &Device) -> NodeError {
    match error {
        NodeError::Corrupt(what) => NodeError::Corrupt(format!("device {}: {what}", device.shared.name)),
        other => other,
    }
}

fn due_work(
    device: &Device,
    kind: WorkKind,
    now: u64,
    limit: usize,
    after: Option<WorkId>,
) -> Result<Vec<WorkItem>, NodeError> {
    // A client that deletes to free space should not wait for it.
    let at_once = kind == WorkKind::Free && device.is_short_of_room();
    work::next(device, kind, if at_once { u64::MAX } else { now }, limit, after)
}

/// Whether the last measurement leaves no doubt that a copy fits. Otherwise the writer measures again.
fn has_ample_space(device: &Device, bytes: u64) -> bool {
    /// More than a device writes between two measurements.
    const MARGIN: u64 = 1 << 30;
    let fits = |space: Space| device.reserve.admits_copy(bytes.saturating_add(MARGIN), space);
    device.folder.last_space().is_some_and(fits)
}

fn has_lost_records(device: &Device) -> NodeError {
    NodeError::Unavailable(format!("device {} has lost log records: see `kodiak status`", device.shared.name))
}

impl Node {
    async fn list_page(
        &self,
        index: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
        prefixes: Prefixes,
    ) -> Result<Page, NodeError> {
        let device = self.at(index)?;
        device.courtesy.client();
        if !self.has_directory(index, key, Quorum::Read).await {
            return Err(Share::no_vote());
        }
        // The entries of an only replica are logged with their objects, on any device.
        if let Some(damaged) = self.devices.open().find(|it| it.folder.lost_records().is_some())
            && device.held.is_only_replica(Tree::Containers)
        {
            return Err(has_lost_records(&damaged));
        }
        let list = move |Device { shared, .. }: &Device| {
            let page = listing::list(&shared.applier.index, &key, &query, prefixes)?;
            // After the page was read: rows that were not in it any more are behind bounds that are seen here.
            let directory = shared.directories.stored(&key)?.map(|stored| stored.directory);
            query.check(directory.as_ref())?;
            if directory.is_some_and(|directory| directory.name.contains('/')) {
                shared.sources.ensure_complete()?;
            }
            Ok(page)
        };
        // In a task, because a caller that is not being polled would keep its turn at the few listing threads.
        let mut task = tokio::task::JoinSet::new();
        task.spawn(async move { device.blocking_for(Purpose::Listing(key), list).await });
        let page = task.join_next().await.and_then(Result::ok);
        page.ok_or_else(|| NodeError::Unavailable("a listing was aborted".into()))?
    }
}

impl Node {
    /// The newest version of an object, and a range of its inline bytes if one is given.
    async fn read_version(
        &self,
        index: DeviceIndex,
        key: ObjectKey,
        range: Option<Range<u32>>,
    ) -> Result<Option<StoredVersion>, NodeError> {
        let device = self.at(index)?;
        device.courtesy.client();
        if !self.has_object(index, &device, key).await? {
            return Err(Share::no_vote());
        }
        if device.folder.lost_records().is_some() && device.held.is_only_replica(Tree::Objects(key.policy)) {
            return Err(has_lost_records(&device));
        }
        read::object_range(&device, key, range).await.map_err(|error| locate(error, &device))
    }

    /// A range of a block or of a fragment.
    async fn read_range(
        &self,
        index: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        let device = self.at(index)?;
        device.courtesy.client();
        // Sampled first, because the backfill may finish during the read.
        let backfilling = device.held.is_missing(&[Tree::Blocks(key.policy)], key.place);
        match block::block(&device, key, range.clone()).await {
            Err(NodeError::NoBlock) if backfilling => {
                Box::pin(self.read_moving_block(index, key, range)).await
            }
            read => read.map_err(|error| locate(error, &device)),
        }
    }
}

#[async_trait]
impl StorageNode for Node {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.devices.named(name).map(|slot| slot.index)
    }

    fn latency(&self, device: DeviceIndex) -> Option<Arc<Latency>> {
        self.devices.slot(device).ok().map(|slot| slot.health.latency.clone())
    }

    async fn write_object(&self, index: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        let device = self.at(index)?;
        device.courtesy.client();
        if device.shared.clock.is_held() {
            return Err(NodeError::Unavailable(
                "no other node has confirmed this node's clock: see `kodiak status`".into(),
            ));
        }
        Notes::wait_for_turn(&device.shared.notes, &write.key, write.stamp.ballot).await;
        let filling = match write.row {
            Some(row) => !self.has_directory(row.device, row.directory, Quorum::Read).await,
            None => false,
        };
        let lacking = !self.has_object(index, &device, write.key).await?;
        let written = device.ask(|done| Request::Object(Box::new(write), done)).await;
        match written {
            Ok(()) | Err(NodeError::NoDirectory | NodeError::Moved | NodeError::NoVote) if lacking => {
                Err(NodeError::Filling)
            }
            // Of the object's own version it is a replica like any other.
            Ok(()) | Err(NodeError::NoDirectory) if filling => Err(NodeError::NoVote),
            told => told,
        }
    }

    async fn prepare(
        &self,
        index: DeviceIndex,
        key: ObjectKey,
        ballot: Timestamp,
        origin: Timestamp,
    ) -> Result<Promise, NodeError> {
        let device = self.at(index)?;
        Notes::wait_for_turn(&device.shared.notes, &key, ballot).await;
        let doubtful = !self.has_object(index, &device, key).await?;
        let promise = device.ask(|done| Request::Prepare(key, (ballot, origin), done)).await?;
        Ok(Promise { doubtful, ..promise })
    }

    async fn note(&self, index: DeviceIndex, note: Note) -> Result<NoteReply, NodeError> {
        let device = self.at(index)?;
        let is_question = matches!(note, Note::WriteBack(_, ballot) if ballot == Timestamp::ZERO);
        // Readers must not depend on the writer, which may be busy or have failed.
        if !is_question && let Some(reply) = device.shared.notes.lock().handle(&note) {
            return Ok(reply);
        }
        match note {
            Note::CatchUp => {
                device.shared.health.request_catch_up();
                Ok(NoteReply::Yes)
            }
            Note::HasSpaceForCopy(bytes)
                if device.shared.health.is_ok() && has_ample_space(&device, bytes) =>
            {
                Ok(NoteReply::Yes)
            }
            Note::IsChosen(key, ballot) => {
                let entry = device
                    .blocking_for(Purpose::Record, move |device| device.shared.applier.object(&key))
                    .await?;
                Ok(entry.is_some_and(|entry| entry.chosen && entry.stamp.ballot == ballot).into())
            }
            Note::CurrentVersions(key) => {
                if !self.has_directory(index, key, Quorum::Read).await {
                    return Err(Share::no_vote());
                }
                let read = move |device: &Device| device.shared.directories.current_versions(&key);
                device.blocking_for(Purpose::Directory(key), read).await
            }
            Note::Close(key, _) | Note::IsOpen(key, _) if !self.has_object(index, &device, key).await? => {
                Err(Share::no_vote())
            }
            note => device.ask(|done| Request::Note(note, done)).await,
        }
    }

    async fn read_object(
        &self,
        index: DeviceIndex,
        key: ObjectKey,
        data: bool,
    ) -> Result<Option<StoredVersion>, NodeError> {
        self.read_version(index, key, data.then_some(read::ALL)).await
    }

    async fn read_object_range(
        &self,
        index: DeviceIndex,
        key: ObjectKey,
        range: Range<u32>,
    ) -> Result<Option<StoredVersion>, NodeError> {
        self.read_version(index, key, Some(range)).await
    }

    async fn write_block(&self, device: DeviceIndex, block: BlockWrite) -> Result<(), NodeError> {
        self.at(device)?.ask(|done| Request::Block(Box::new(block), None, done)).await
    }

    async fn write_fragment(
        &self,
        device: DeviceIndex,
        fragment: BlockWrite,
        checksums: BlockChecksums,
    ) -> Result<(), NodeError> {
        self.at(device)?.ask(|done| Request::Block(Box::new(fragment), Some(Box::new(checksums)), done)).await
    }

    async fn read_block(
        &self,
        index: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<Bytes, NodeError> {
        Ok(self.read_range(index, key, range).await?.data)
    }

    async fn read_fragment(
        &self,
        index: DeviceIndex,
        key: BlockKey,
        range: Range<u32>,
    ) -> Result<FragmentRead, NodeError> {
        self.read_range(index, key, range).await
    }

    async fn block_checksums(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockChecksums>>, NodeError> {
        self.at(device)?.blocking(move |device| trees::block_checksums(device, &keys)).await
    }

    async fn delete_blocks(&self, device: DeviceIndex, keys: Vec<BlockKey>) -> Result<(), NodeError> {
        self.at(device)?.ask(|done| Request::DeleteBlocks(keys, done)).await
    }

    async fn write_directory(
        &self,
        index: DeviceIndex,
        write: DirectoryWrite,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        let device = self.at(index)?;
        // Only who has all rows knows whether a directory is empty, and only who has all records whether
        // there is one.
        let filling = match write.change {
            DirectoryChange::Merge(_) => false,
            DirectoryChange::Create { .. } => !self.has_directory(index, write.key, Quorum::Read).await,
            _ if device.held.is_missing(&DIRECTORIES, write.key.place()) => {
                return self.change_moving_directory(index, write).await;
            }
            _ => false,
        };
        let written = device.ask(|done| Request::Directory(write, done)).await;
        if filling { written.and(Err(NodeError::NoVote)) } else { written }
    }

    async fn read_directory(
        &self,
        index: DeviceIndex,
        key: DirectoryKey,
    ) -> Result<Option<DirectoryInfo>, NodeError> {
        let device = self.at(index)?;
        if !self.has_directory(index, key, Quorum::Read).await {
            return Err(Share::no_vote());
        }
        if let Some(info) = device.shared.directories.read_cached(&key)? {
            return Ok(info);
        }
        device.blocking_for(Purpose::Directory(key), move |device| device.shared.directories.read(&key)).await
    }

    fn cached_directory(&self, device: DeviceIndex, key: DirectoryKey) -> Option<Arc<Directory>> {
        let device = self.at(device).ok()?;
        device.held.vote(&DIRECTORIES, key.place()).ok()?;
        device.shared.directories.cached_record(&key)
    }

    async fn write_rows(
        &self,
        index: DeviceIndex,
        key: DirectoryKey,
        rows: Vec<Row>,
        durability: RowDurability,
    ) -> Result<(), NodeError> {
        let device = self.at(index)?;
        let filling = match durability.is_copy() {
            // The backfill itself writes copies.
            true => device.held.is_missing(&DIRECTORIES, key.place()),
            false => !self.has_directory(index, key, Quorum::Read).await,
        };
        let written = match durability {
            RowDurability::Synced => device.ask(|done| Request::Rows(key, rows, Fence::Up, done)).await,
            RowDurability::Copied => device.ask(|done| Request::Rows(key, rows, Fence::Down, done)).await,
            RowDurability::Known => device.ask(|done| Request::Rows(key, rows, Fence::Known, done)).await,
            // The index of a failed device is never flushed.
            RowDurability::Volatile if !device.shared.health.is_ok() => Err(device.shared.health.refusal()),
            RowDurability::Volatile => {
                device
                    .blocking_for(Purpose::Directory(key), move |device| {
                        device.shared.directories.put_rows(&key, rows.iter(), Fence::Up)
                    })
                    .await
            }
        };
        if filling { without_vote(written, durability) } else { written }
    }

    async fn list_rows(
        &self,
        index: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        self.list_page(index, key, query, Prefixes::Names).await
    }

    async fn list_first_rows(
        &self,
        device: DeviceIndex,
        key: DirectoryKey,
        query: ListQuery,
    ) -> Result<Page, NodeError> {
        self.list_page(device, key, query, Prefixes::FirstRows).await
    }

    async fn next_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
    ) -> Result<Vec<WorkItem>, NodeError> {
        self.at(device)?.blocking(move |device| due_work(device, kind, now, limit, None)).await
    }

    async fn work_after(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        now: u64,
        limit: usize,
        after: WorkId,
    ) -> Result<Vec<WorkItem>, NodeError> {
        self.at(device)?.blocking(move |device| due_work(device, kind, now, limit, Some(after))).await
    }

    async fn finish_work(
        &self,
        device: DeviceIndex,
        kind: WorkKind,
        ids: Vec<WorkId>,
    ) -> Result<(), NodeError> {
        self.at(device)?.blocking(move |device| work::finish(&device.shared, kind, &ids)).await
    }

    async fn digests(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Partitions,
    ) -> Result<Vec<(Partition, Digest)>, NodeError> {
        let device = self.at(device)?;
        match device.shared.applier.index.grids().roots(tree, &partitions) {
            Some(digests) => Ok(digests),
            None => {
                device
                    .blocking(move |device| digests::roots(&device.shared.applier.index, tree, &partitions))
                    .await
            }
        }
    }

    async fn buckets(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partition: Partition,
    ) -> Result<Vec<Digest>, NodeError> {
        let device = self.at(device)?;
        device.inquiries.fetch_add(1, Ordering::Relaxed);
        if device.rollback.hides_partition(tree, partition) {
            return Err(Share::no_vote());
        }
        let buckets = move |device: &Device| digests::buckets(&device.shared.applier.index, tree, partition);
        // Not throttled: the read is small, and a survey needs the replicas' responses from nearly the same moment.
        device.blocking(buckets).await
    }

    async fn scan(&self, device: DeviceIndex, mut query: ScanQuery) -> Result<ScanPage, NodeError> {
        let device = self.at(device)?;
        let is_hidden = match log_order::state(query.after.as_ref()) {
            Some(_) => device.rollback.cause().is_some(),
            None => device.rollback.hides_partition(query.tree, query.partition),
        };
        if is_hidden {
            return Err(Share::no_vote());
        }
        query.limit = device.courtesy.at_once(query.limit);
        let keys = device.courtesy.at_once(trees::KEYS_AT_ONCE);
        let scan = move |device: &Device| match log_order::state(query.after.as_ref()) {
            Some(state) => log_order::page(device, state, query.limit),
            None => trees::scan(&device.shared.applier.index, &query, keys),
        };
        device.courtesy.after_clients(device.blocking(scan)).await
    }

    async fn read_items(
        &self,
        device: DeviceIndex,
        keys: Vec<ItemKey>,
    ) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
        let device = self.at(device)?;
        let some = device.courtesy.at_once(2 * keys.len()).min(keys.len());
        // A client may be waiting for a single object, if its only replica is moving.
        let is_urgent = matches!(keys[..], [ItemKey::Object(_)]);
        let read = device.blocking(move |device| Ok((trees::read_items(device, &keys[..some])?, keys)));
        let (copies, keys) =
            if is_urgent { read.await? } else { device.courtesy.after_clients(read).await? };
        // Otherwise a move would wait for the auditor to reach a damaged item.
        for (key, _) in keys.into_iter().zip(&copies).filter(|(_, copy)| copy.is_err()) {
            if let Err(error) = crate::replica::audit::suspect(&device, key).await {
                tracing::debug!(%error, "failed to audit an unreadable item");
            }
        }
        Ok(copies)
    }

    async fn block_infos(
        &self,
        device: DeviceIndex,
        keys: Vec<BlockKey>,
    ) -> Result<Vec<Option<BlockInfo>>, NodeError> {
        let device = self.at(device)?;
        device.blocking(move |device| trees::block_infos(device, &keys)).await
    }

    async fn learn_object(&self, device: DeviceIndex, write: ObjectWrite) -> Result<(), NodeError> {
        self.at(device)?.ask(|done| Request::Learn(Box::new(write), done)).await
    }

    async fn missing(&self, device: DeviceIndex) -> Result<Vec<(Tree, Partition)>, NodeError> {
        Ok(self.at(device)?.held.missing())
    }

    async fn filled(
        &self,
        device: DeviceIndex,
        tree: Tree,
        partitions: Vec<Partition>,
    ) -> Result<(), NodeError> {
        let device = self.at(device)?;
        if partitions.iter().any(|partition| device.rollback.hides_partition(tree, *partition)) {
            return Err(Share::no_vote());
        }
        // New replicas must not all depend on one disk's log. A client may be waiting for a single partition.
        if tree == Tree::Containers && partitions.len() > 1 && self.devices.open().count() > 1 {
            self.flush_listings().await;
        }
        let fill = move |device: &Device| {
            let Shared { directories, applier, .. } = &*device.shared;
            let mut told = 0;
            if tree == Tree::Containers {
                for partition in &partitions {
                    told += directories.tell_again(*partition)?;
                }
            }
            if told > 0 {
                // No needle would bring that back after a crash.
                applier.index.flush()?;
            }
            Ok(device.held.filled(tree, &partitions))
        };
        let noted = device.blocking(fill).await?;
        noted.map_err(|error| {
            NodeError::Unavailable(format!("cannot save the device's partition state: {error}"))
        })
    }

    async fn forget(&self, device: DeviceIndex, items: Vec<Item>) -> Result<usize, NodeError> {
        self.keep_rows(device, &items).await?;
        let forgotten = Forgotten { items };
        self.at(device)?.ask(|done| Request::Forget(forgotten, done)).await
    }
}
