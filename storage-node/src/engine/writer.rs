//! The writer of a device: one thread that gathers what is waiting into one write and one sync.
//!
//! When it answers, the needle is on stable storage in the volume, the index shows it, and so does
//! the listing row that goes with it. Index and rows are in memory only: a crash brings them back from
//! the needle, because each index records how far it has flushed each log ([`crate::engine::sources`]).

mod claims;
mod limits;
mod meters;
mod notes;
mod publish;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kodiak_storage_api::{
    BlockChecksums, BlockKey, BlockWrite, Clock, DirectoryInfo, DirectoryKey, DirectoryWrite, ItemKey,
    NodeError, Notes, ObjectKey, ObjectWrite, Promise, Refusal, Row, Timestamp, Vote, Votes,
};
use parking_lot::Mutex;
use serde::ser::{Serialize, SerializeTuple, Serializer};

use crate::account_container::directories::{Directories, Fence, ShardGuard};
use crate::engine::apply::Applier;
use crate::engine::compact;
use crate::engine::devices::Devices;
use crate::engine::fault::{self, Fault};
use crate::engine::group::{Done, Group, Item, Move, Request};
use crate::engine::health::Health;
use crate::engine::index::ObjectEntry;
use crate::engine::needle::{
    BlockMeta, BlocksDeleted, DirectoryMeta, Forgotten, Kind, ObjectMetaRef, RowsMeta,
};
use crate::engine::queue::Receiver;
use crate::engine::recover::Checkpoint;
use crate::engine::reserve::Claim;
use crate::engine::sources::Sources;
use crate::engine::volume::Tail;
use crate::object::promise::Ceiling;
use crate::replica::forget;

/// A device's state that its writer shares with readers and workers.
pub struct Shared {
    /// Its name, for logs and metrics.
    pub name: String,
    /// Its device index.
    pub number: usize,
    /// Index and volumes.
    pub applier: Applier,
    /// Accounts and containers.
    pub directories: Arc<Directories>,
    /// Everything before this position is in the index, rows included.
    pub applied: Mutex<(u32, u64)>,
    /// Read leases and announced write-backs.
    pub notes: Mutex<Notes>,
    /// The last saved checkpoint.
    pub checkpoint: Mutex<Checkpoint>,
    /// The other devices whose logs hold listing entries of this one.
    pub sources: Sources,
    /// Whether the device has failed.
    pub health: Arc<Health>,
    /// Issues the time of blocks.
    pub clock: Arc<Clock>,
}

/// The writer's own state.
pub struct Writer {
    shared: Arc<Shared>,
    /// All devices of the node, for rows.
    node: Arc<Devices>,
    tail: Tail,
    group: Group,
    requests: Receiver,
    carried: Option<Request>,
    sync_time: limits::SyncTime,
    votes: Votes,
    meters: meters::Meters,
    ceiling: Arc<Ceiling>,
}

/// Bytes that serialize as themselves, without a length.
pub struct Raw<'a>(pub &'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut tuple = serializer.serialize_tuple(self.0.len())?;
        self.0.iter().try_for_each(|byte| tuple.serialize_element(byte))?;
        tuple.end()
    }
}

/// Directory shards locked from the check of a change to its application.
type Guards<'a> = HashMap<usize, ShardGuard<'a>>;

impl Writer {
    /// A writer that takes requests from a channel until it closes.
    pub fn new(
        shared: Arc<Shared>,
        node: Arc<Devices>,
        tail: Tail,
        requests: Receiver,
        ceiling: Arc<Ceiling>,
    ) -> Writer {
        let votes = Votes::after(ceiling.reached());
        let meters = meters::Meters::new(&shared.name);
        Writer {
            shared,
            meters,
            node,
            tail,
            group: Group::default(),
            requests,
            carried: None,
            sync_time: limits::SyncTime::default(),
            votes,
            ceiling,
        }
    }

    /// Runs until the channel is closed and empty.
    pub fn run(mut self) {
        while let Some(first) = self.carried.take().or_else(|| self.requests.recv()) {
            if !self.shared.health.is_ok() {
                refuse(first, self.shared.health.refusal());
                continue;
            }
            if let Request::Seal(number, done) = first {
                drop(done.send(self.seal(number)));
                continue;
            }
            if let Err(error) = self.tail.rotate() {
                refuse(first, fault::response(&error));
                continue;
            }
            // A handle of its own, so that the guards do not borrow from `self`.
            let directories = self.shared.directories.clone();
            let mut guards = Guards::new();
            self.group.begin(&self.tail);
            self.gather(first, &directories, &mut guards);
            self.commit(guards);
        }
        self.tail.seal();
    }

    fn seal(&mut self, number: u32) -> Result<(), NodeError> {
        let rotated =
            if self.tail.position().0 == number { self.tail.rotate_early() } else { self.tail.rotate() };
        rotated.map_err(|error| fault::response(&error))?;
        *self.shared.applied.lock() = self.tail.position();
        Ok(())
    }

    fn gather<'a>(&mut self, first: Request, directories: &'a Directories, guards: &mut Guards<'a>) {
        let mut next = Some(first);
        let limits = self.sync_time.limits(self.requests.is_contended());
        while let Some(request) = next {
            if limits.excludes(&self.group, &request) {
                self.carried = Some(request);
                return;
            }
            if let Err(again) = self.add(request, directories, guards) {
                self.carried = Some(again);
                return;
            }
            if limits.is_full(&self.group) {
                return;
            }
            next = if self.group.moves { self.requests.try_recv_move() } else { self.requests.try_recv() };
        }
    }

    /// Adds a request to the group, answers it, or gives it back for the next group.
    fn add<'a>(
        &mut self,
        request: Request,
        directories: &'a Directories,
        guards: &mut Guards<'a>,
    ) -> Result<(), Request> {
        // A move is checked against an index that does not show the rest of the group yet.
        let mixed = matches!(request, Request::Move(..)) != self.group.moves && !self.group.items.is_empty();
        let names = request.names();
        if mixed || names.iter().any(|name| self.group.names.contains(name)) {
            return Err(request);
        }
        self.group.names.extend(names);
        self.group.moves = matches!(request, Request::Move(..));
        match request {
            // It runs between two groups.
            Request::Seal(..) => return Err(request),
            Request::Object(write, done) => self.add_object(write, false, done),
            Request::Learn(write, done) => self.add_object(write, true, done),
            Request::Prepare(key, ballot, done) => drop(done.send(self.promise(&key, ballot))),
            Request::Note(note, done) => drop(done.send(self.handle_note(note))),
            Request::Block(block, checksums, done) => self.add_block(*block, checksums.as_deref(), done),
            Request::DeleteBlocks(keys, done) => self.add_delete(keys, done),
            Request::Directory(write, done) => {
                let shard = directories.shard_of(&write.key);
                let guard = guards.entry(shard).or_insert_with(|| directories.lock(shard));
                self.add_directory(&write, guard, done);
            }
            Request::Rows(key, rows, fence, done) => self.add_rows(key, rows, fence, done),
            Request::Move(moved, done) => self.add_move(moved, done),
            Request::Forget(forgotten, done) => self.add_forget(forgotten, directories, guards, done),
            Request::Quarantine(damage, done) => {
                self.group.items.push(Item::Quarantine { damage, done });
            }
        }
        Ok(())
    }

    fn add_object(&mut self, write: Box<ObjectWrite>, learned: bool, done: Done<()>) {
        let added = (|| {
            let old = self.shared.applier.object(&write.key)?;
            self.votes.raise_floor(self.ceiling.barred());
            let vote = match learned {
                true => learn(old, write.stamp.ballot),
                false => self.votes.check(&write.key, old.map(|old| old.stamp), write.stamp, write.expect),
            };
            if vote.map_err(NodeError::Stale)? == Vote::Stored {
                return Ok(None);
            }
            self.ceiling.raise_above(write.stamp.ballot)?;
            let meta = ObjectMetaRef {
                key: &write.key,
                path: &write.path,
                version: &write.version,
                stamp: write.stamp,
                row: write.row.map(|row| row.directory),
            };
            let mut add = |claim| self.group.add(&mut self.tail, Kind::Object, &meta, &write.inline, claim);
            let is_write_back = || self.shared.notes.lock().is_write_back(write.key, write.stamp.ballot);
            let location = match add(claims::of_object(&write, old)) {
                Err(NodeError::Full) if is_write_back() => add(Claim::Urgent)?,
                added => added?,
            };
            Ok(Some((location, old)))
        })();
        match added {
            Ok(Some((location, old))) => {
                self.group.items.push(Item::Object { write, location, old, learned, done });
            }
            // Its needle is on stable storage: this group was begun after the one that brought it.
            Ok(None) => self.group.stored.push((write, done)),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn promise(
        &mut self,
        key: &ObjectKey,
        (ballot, origin): (Timestamp, Timestamp),
    ) -> Result<Promise, NodeError> {
        let held = self.shared.applier.object(key)?.map(|old| old.stamp);
        self.votes.raise_floor(self.ceiling.barred());
        // Before it is given, so that none is given that a crash could take back.
        self.ceiling.raise_above(ballot)?;
        self.votes.promise(key, held, ballot, origin).map_err(NodeError::Stale)
    }

    fn add_block(&mut self, block: BlockWrite, checksums: Option<&BlockChecksums>, done: Done<()>) {
        let added = (|| {
            let old = self.shared.applier.block(&block.key)?;
            let meta = BlockMeta {
                key: block.key,
                owner: block.owner,
                digest: block.digest,
                written: self.shared.clock.now(),
            };
            let claim = claims::of_block(&block.key, old);
            let location = match checksums {
                Some(_) => {
                    self.group.add(&mut self.tail, Kind::Block, &(meta, checksums), &block.data, claim)?
                }
                None => self.group.add(&mut self.tail, Kind::Block, &meta, &block.data, claim)?,
            };
            Ok((location, old))
        })();
        match added {
            Ok((location, old)) => self.group.items.push(Item::Block { key: block.key, location, old, done }),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn add_delete(&mut self, keys: Vec<BlockKey>, done: Done<()>) {
        // An upload that was refused deletes the blocks that it tried to write. That must cost no space.
        let is_absent = |key| matches!(self.shared.applier.block(key), Ok(None));
        if !keys.is_empty() && keys.iter().all(is_absent) {
            return drop(done.send(Ok(())));
        }
        let meta = BlocksDeleted { keys };
        match self.group.add(&mut self.tail, Kind::BlocksDeleted, &meta, &[], Claim::Delete) {
            Ok(_) => self.group.items.push(Item::DeleteBlocks { keys: meta.keys, done }),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn add_directory(
        &mut self,
        write: &DirectoryWrite,
        guard: &mut ShardGuard<'_>,
        done: Done<(DirectoryInfo, bool)>,
    ) {
        let added = (|| {
            let checked = self.shared.directories.check(guard, write)?;
            if write.name.contains('/') && !checked.directory.exists() {
                // A container that only looks empty must not be deleted.
                self.shared.sources.ensure_complete()?;
            }
            let meta = DirectoryMeta { key: write.key, directory: checked.directory.clone() };
            let claim = claims::of_directory(&self.shared, write)?;
            let location = self.group.add(&mut self.tail, Kind::Directory, &meta, &[], claim)?;
            Ok((checked, location))
        })();
        match added {
            Ok((checked, location)) => {
                self.group.items.push(Item::Directory { key: write.key, checked, location, done });
            }
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn add_rows(&mut self, key: DirectoryKey, rows: Vec<Row>, fence: Fence, done: Done<()>) {
        let meta = RowsMeta { key, rows };
        let mut added = self.group.add(&mut self.tail, Kind::Rows, &meta, &[], Claim::Metadata);
        // Only a full device pays for the look-ups.
        if added == Err(NodeError::Full)
            && claims::are_replacements(&self.shared, key, &meta.rows) == Ok(true)
        {
            added = self.group.add(&mut self.tail, Kind::Rows, &meta, &[], Claim::Delete);
        }
        match added {
            Ok(_) => self.group.items.push(Item::Rows { key, rows: meta.rows, fence, done }),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn add_move(&mut self, mut moved: Box<Move>, done: Done<()>) {
        match compact::still_needed(&self.shared, &mut moved) {
            Ok(true) => {}
            dead => return drop(done.send(dead.map(|_| ()))),
        }
        let data: &[Bytes] = if moved.data.is_empty() { &[] } else { std::slice::from_ref(&moved.data) };
        match self.group.add(&mut self.tail, moved.kind, &Raw(&moved.meta), data, Claim::Compaction) {
            Ok(location) => self.group.items.push(Item::Move { moved, location, done }),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    /// Directories that are to go are locked until they have, so that no row comes in between.
    fn add_forget<'a>(
        &mut self,
        mut forgotten: Forgotten,
        directories: &'a Directories,
        guards: &mut Guards<'a>,
        done: Done<usize>,
    ) {
        let shared = self.shared.clone();
        let mut failure = None;
        forgotten.items.retain(|item| {
            let same = match &item.key {
                ItemKey::Directory(key) => {
                    let shard = directories.shard_of(key);
                    guards.entry(shard).or_insert_with(|| directories.lock(shard));
                    shared.sources.ensure_complete().and_then(|()| directories.may_be_forgotten(key, item))
                }
                _ => forget::is_there(&shared, item),
            };
            same.unwrap_or_else(|error| {
                failure = Some(error);
                false
            })
        });
        let added = match failure {
            Some(error) => Err(error),
            None if forgotten.items.is_empty() => return drop(done.send(Ok(0))),
            None => self.group.add(&mut self.tail, Kind::Forgotten, &forgotten, &[], Claim::Delete),
        };
        match added {
            Ok(_) => self.group.items.push(Item::Forget { forgotten, done }),
            Err(error) => drop(done.send(Err(error))),
        }
    }

    fn commit(&mut self, guards: Guards<'_>) {
        if !self.group.items.is_empty() {
            let begun = Instant::now();
            match self.group.write(&mut self.tail) {
                Ok(sync) => self.sync_time.record(sync, self.group.bytes()),
                Err(error) => {
                    // Answering versions that are stored already may lock the same shards.
                    drop(guards);
                    return self.fail(&error);
                }
            }
            self.meters.record(&self.group, begun.elapsed(), self.requests.waiting());
            self.group.release();
            self.tail.advance(self.group.end());
        }
        if self.apply(guards) {
            *self.shared.applied.lock() = self.tail.position();
        }
    }

    /// Nothing of the group is acknowledged. What part of it reached the disk is cut off.
    fn fail(&mut self, error: &io::Error) {
        tracing::error!(device = self.shared.name, %error, "group commit failed");
        let answer = fault::response(error);
        // After a failed sync the kernel may drop the pages and report success the next time, so this segment is
        // never written again.
        if matches!(Fault::of(error), Fault::BadBlock | Fault::Device) {
            self.shared.health.write_failed(error);
        }
        self.tail.seal();
        for item in self.group.items.drain(..) {
            item.fail(answer.clone());
        }
        self.answer_stored();
        self.group.release();
    }
}

/// What has taken effect is stored whatever was promised since, unless something newer is there. A damaged
/// copy of it may be written once more.
fn learn(old: Option<ObjectEntry>, ballot: Timestamp) -> Result<Vote, Refusal> {
    let there =
        old.is_some_and(|old| old.stamp.ballot > ballot || old.stamp.ballot == ballot && !old.quarantined);
    Ok(if there { Vote::Stored } else { Vote::Store })
}

/// Responds to a request without performing it.
pub fn refuse(request: Request, error: NodeError) {
    match request {
        Request::Directory(_, done) => drop(done.send(Err(error))),
        Request::Forget(_, done) => drop(done.send(Err(error))),
        Request::Note(_, done) => drop(done.send(Err(error))),
        Request::Prepare(_, _, done) => drop(done.send(Err(error))),
        Request::Object(_, done)
        | Request::Learn(_, done)
        | Request::Block(.., done)
        | Request::DeleteBlocks(_, done)
        | Request::Rows(_, _, _, done)
        | Request::Move(_, done)
        | Request::Seal(_, done)
        | Request::Quarantine(_, done) => drop(done.send(Err(error))),
    }
}
