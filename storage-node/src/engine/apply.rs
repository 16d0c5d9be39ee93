//! What a needle changes in the index: the same for a write that was just synced and for one that a
//! replay finds.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use kodiak_storage_api::{
    BlockKey, Digest, Directory, Extent, Layout, NodeError, ObjectKey, ObjectPath, PolicyIndex, Row, Stamp,
    Timestamp, Version,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::fault;
use crate::engine::index::{
    BlockEntry, Family, Index, OBJECT_KEY, ObjectEntry, WriteBatch, block_key, decode, encode,
    location_bytes, object_key,
};
use crate::engine::journals::Journals;
use crate::engine::needle::{self, Kind, Location, ObjectMeta};
use crate::engine::volume::{Volume, VolumeSet};
use crate::replica::digests::{block_place, object_place};

/// A container that changes all the time is looked at again this often, seconds.
const LOOK_AGAIN: u64 = 10;
/// Rows that were written longer ago are of writes that have come to an end, seconds.
const YOUNG: u64 = 3600;

/// How much of a volume is of no use any more, bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeUse {
    /// Bytes of needles that nothing refers to.
    pub dead: u64,
    /// Those of them whose room the file system has back.
    pub punched: u64,
    /// Bytes of [metadata records](Kind::is_metadata), needed or not. `dead` never includes them.
    pub metadata: u64,
}

impl VolumeUse {
    /// Releases up to 0.3.0 stored only the first two counters.
    fn decode(value: &[u8]) -> Result<VolumeUse, NodeError> {
        decode(value)
            .or_else(|_| decode(value).map(|(dead, punched)| VolumeUse { dead, punched, metadata: 0 }))
    }
}

/// Queued extents of a replaced version.
#[derive(Serialize, Deserialize)]
pub struct FreedValue {
    /// The object.
    pub path: ObjectPath,
    /// Its policy.
    pub policy: PolicyIndex,
    /// The extents.
    pub extents: Vec<Extent>,
}

/// Value of the `unlisted` family.
#[derive(Serialize, Deserialize)]
pub enum Unlisted {
    /// A version that came without a row.
    Object(ObjectPath, PolicyIndex, Timestamp),
    /// A row that came from another replica of its container, or a journal record that a checkpoint found.
    Copied(ObjectPath, PolicyIndex),
    /// A container whose account was told its totals, or has them from another replica.
    Container(String),
}

/// A version on its way into the index.
pub struct NewVersion<'a> {
    /// Where it is placed.
    pub key: &'a ObjectKey,
    /// Its name.
    pub path: &'a ObjectPath,
    /// The version.
    pub version: &'a Version,
    /// Which write it is, and its place in the order.
    pub stamp: Stamp,
    /// Its needle.
    pub location: Location,
    /// What the index has now.
    pub old: Option<ObjectEntry>,
}

/// The parts of a device that needles change.
pub struct Applier {
    /// The index.
    pub index: Arc<Index>,
    /// The volumes, for the metadata of what is replaced.
    pub volumes: Arc<VolumeSet>,
    usage: Mutex<HashMap<u32, VolumeUse>>,
    /// Bytes of metadata records that were written since compaction last looked for garbage among them.
    pub new_metadata: AtomicU64,
    pub(super) journals: Journals,
}

impl Applier {
    /// For a device's index and volumes.
    pub fn new(index: Arc<Index>, volumes: Arc<VolumeSet>) -> Result<Applier, NodeError> {
        let mut usage = HashMap::new();
        let mut iterator = index.iterate(Family::Volumes, rocksdb::ReadOptions::default());
        iterator.seek_to_first();
        while let Some((key, value)) = iterator.item() {
            if let Ok(number) = key.try_into() {
                let stored = VolumeUse::decode(value)?;
                // Releases up to 0.4.0 counted holes on Btrfs too.
                let punched = if volumes.is_on_btrfs { 0 } else { stored.punched };
                usage.insert(u32::from_be_bytes(number), VolumeUse { punched, ..stored });
            }
            iterator.next();
        }
        iterator.status().map_err(|error| index.failed(error))?;
        drop(iterator);
        Ok(Applier {
            index,
            volumes,
            usage: Mutex::new(usage),
            new_metadata: 0.into(),
            journals: Journals::default(),
        })
    }

    /// What the index has of an object.
    pub fn object(&self, key: &ObjectKey) -> Result<Option<ObjectEntry>, NodeError> {
        let value = self.index.get(Family::Objects, &object_key(key))?;
        value.map(|bytes| ObjectEntry::from_bytes(&bytes)).transpose()
    }

    /// Where the index has a block.
    pub fn block(&self, key: &BlockKey) -> Result<Option<BlockEntry>, NodeError> {
        let value = self.index.get(Family::Blocks, &block_key(key))?;
        value.map(|bytes| BlockEntry::from_bytes(&bytes)).transpose()
    }

    /// Makes a version the newest; queues what it leaves behind.
    pub fn put_object(&self, batch: &mut WriteBatch, new: &NewVersion<'_>) -> Result<(), NodeError> {
        debug_assert!(
            new.old.is_none_or(|old| old.stamp.ballot <= new.stamp.ballot),
            "no version replaces a newer one"
        );
        let key = object_key(new.key);
        if let Some(old) = new.old
            && old.location != new.location
        {
            self.kill(batch, &old.location, 0);
            if old.stamp.ballot < new.stamp.ballot && (old.extents || old.expires) {
                self.leave_behind(batch, new, &old)?;
            }
        }
        self.journals.track(new);
        let live = new.version.live();
        let entry = ObjectEntry {
            location: new.location,
            stamp: new.stamp,
            deleted: live.is_none(),
            extents: live.is_some_and(|record| matches!(record.layout, Layout::Extents(_))),
            expires: live.is_some_and(|record| record.expires_at.is_some()),
            quarantined: false,
            chosen: new.old.is_some_and(|old| old.chosen && old.stamp.origin == new.stamp.origin),
        };
        if let Some(old) = new.old {
            self.uncount_object(batch, new.key, &old);
        }
        batch.sums.add(object_place(new.key), Digest::of_object(&new.key.hash, entry.stamp.ballot));
        if let Some(at) = live.and_then(|record| record.expires_at) {
            let value = encode(&(new.path, new.version.timestamp()));
            batch.put_cf(self.index.family(Family::Expiring), expiring_key(at, &key), value);
        }
        batch.put_cf(self.index.family(Family::Objects), key, entry.to_bytes());
        Ok(())
    }

    /// Queues a version whose row may be in no listing.
    pub fn queue_row(&self, batch: &mut WriteBatch, key: &ObjectKey, path: &ObjectPath, ballot: Timestamp) {
        let value = Unlisted::Object(path.clone(), key.policy, ballot);
        batch.put_cf(
            self.index.family(Family::Unlisted),
            timed_key(ballot, &object_key(key)),
            encode(&value),
        );
    }

    /// Queues a container whose account was told its totals: an older message may come after.
    pub fn queue_container(&self, batch: &mut WriteBatch, path: String, at: Timestamp) {
        self.queue_look(batch, &path.clone(), at, &Unlisted::Container(path));
    }

    /// Queues a row that came from another replica, if it is so young that whoever wrote it may not have come to an end.
    pub fn queue_copied(&self, batch: &mut WriteBatch, container: &Directory, row: &Row, now: Timestamp) {
        if now.seconds().saturating_sub(row.timestamp.seconds()) > YOUNG {
            return;
        }
        if let Ok(path) = ObjectPath::parse(&format!("{}/{}", container.name, row.name)) {
            let value = Unlisted::Copied(path.clone(), container.policy);
            self.queue_look(batch, path.as_str(), row.timestamp, &value);
        }
    }

    /// Once for some seconds.
    pub(super) fn queue_look(&self, batch: &mut WriteBatch, path: &str, at: Timestamp, value: &Unlisted) {
        let seconds = at.seconds() / LOOK_AGAIN * LOOK_AGAIN;
        let id = [&Timestamp::from_micros(seconds * 1_000_000, 0).to_bytes()[..], path.as_bytes()].concat();
        batch.put_cf(self.index.family(Family::Unlisted), id, encode(value));
    }

    /// Takes an entry that is to be replaced or removed out of the digests and the quarantine.
    fn uncount_object(&self, batch: &mut WriteBatch, key: &ObjectKey, old: &ObjectEntry) {
        if old.quarantined {
            let quarantine = self.index.family(Family::Quarantine);
            batch.delete_cf(quarantine, crate::replica::quarantine::object(key));
        } else {
            batch.sums.remove(object_place(key), Digest::of_object(&key.hash, old.stamp.ballot));
        }
    }

    /// Forgets a version: no tombstone stays, and its extents are not queued.
    pub fn forget_object(
        &self,
        batch: &mut WriteBatch,
        key: &ObjectKey,
        ballot: Timestamp,
    ) -> Result<(), NodeError> {
        // A replay may find an older one: the needle of what was forgotten is damaged.
        let Some(old) = self.object(key)?.filter(|old| old.stamp.ballot <= ballot) else { return Ok(()) };
        if old.expires
            && let Ok(ObjectMeta { version: Version::Live(record), .. }) =
                self.read_meta(Kind::Object, &old.location)
            && let Some(at) = record.expires_at
        {
            batch.delete_cf(self.index.family(Family::Expiring), expiring_key(at, &object_key(key)));
        }
        self.uncount_object(batch, key, &old);
        batch.delete_cf(self.index.family(Family::Objects), object_key(key));
        self.kill(batch, &old.location, 0);
        Ok(())
    }

    fn leave_behind(
        &self,
        batch: &mut WriteBatch,
        new: &NewVersion<'_>,
        old: &ObjectEntry,
    ) -> Result<(), NodeError> {
        let meta = match self.read_meta::<ObjectMeta>(Kind::Object, &old.location) {
            Ok(meta) => meta,
            Err(error) => {
                // The old record is damaged: its blocks are orphans for the sweeper.
                let segment = self.volumes.path(old.location.volume);
                tracing::error!(?segment, object = new.path.as_str(), %error, "replaced version cannot be read");
                return Ok(());
            }
        };
        let key = object_key(new.key);
        if let Some(at) = meta.version.live().and_then(|record| record.expires_at) {
            batch.delete_cf(self.index.family(Family::Expiring), expiring_key(at, &key));
        }
        let extents = new.version.leaves(&meta.version);
        if !extents.is_empty() {
            let value = FreedValue { path: new.path.clone(), policy: new.key.policy, extents };
            batch.put_cf(self.index.family(Family::Freed), timed_key(new.stamp.ballot, &key), encode(&value));
        }
        Ok(())
    }

    /// Makes a block findable. `old` is where the index had it.
    pub fn put_block(
        &self,
        batch: &mut WriteBatch,
        key: &BlockKey,
        location: Location,
        old: Option<BlockEntry>,
    ) {
        if let Some(old) = old.filter(|old| old.location != location) {
            self.kill(batch, &old.location, 0);
        }
        if old.is_some_and(|old| old.quarantined) {
            batch.delete_cf(self.index.family(Family::Quarantine), crate::replica::quarantine::block(key));
        }
        if old.is_none_or(|old| old.quarantined) {
            batch.sums.add(block_place(key), Digest::of_block(key));
        }
        batch.put_cf(self.index.family(Family::Blocks), block_key(key), location_bytes(&location));
    }

    /// Forgets blocks and gives back their room.
    pub fn delete_blocks(&self, batch: &mut WriteBatch, keys: &[BlockKey]) -> Result<(), NodeError> {
        // The index shows none of the batch: a block that is named twice is there twice.
        let mut seen = HashSet::new();
        for key in keys.iter().filter(|key| seen.insert(**key)) {
            let Some(old) = self.block(key)? else { continue };
            if old.quarantined {
                batch
                    .delete_cf(self.index.family(Family::Quarantine), crate::replica::quarantine::block(key));
            } else {
                batch.sums.remove(block_place(key), Digest::of_block(key));
            }
            batch.delete_cf(self.index.family(Family::Blocks), block_key(key));
            let punched = self.punch(&old.location);
            self.kill(batch, &old.location, punched);
        }
        Ok(())
    }

    /// Punches the whole pages of a needle's data out of its volume; how many bytes that surely gave back.
    /// The deletion is on stable storage already, so nothing can ask for them again.
    fn punch(&self, location: &Location) -> u64 {
        let Some(Range { start, end }) = whole_pages(location) else { return 0 };
        let Some(volume) = self.volumes.get(location.volume) else { return 0 };
        debug_assert!(location.data_offset() <= start && end <= location.end(), "a hole spares every header");
        match volume.file.punch(start, end - start) {
            Ok(()) if self.volumes.is_on_btrfs => 0,
            Ok(()) => end - start,
            Err(error) if fault::is_unsupported(&error) => 0,
            Err(error) => {
                tracing::warn!(%error, "failed to free the space of a deleted block; compaction will reclaim it");
                0
            }
        }
    }

    /// The bytes of a block that a hole has given back: all of its whole pages, or none.
    pub fn punched_len(&self, volume: &Volume, location: &Location) -> std::io::Result<u64> {
        let Some(pages) = whole_pages(location).filter(|_| !self.volumes.is_on_btrfs) else { return Ok(0) };
        let is_hole = volume.file.next_data(pages.start)?.is_none_or(|offset| offset >= pages.end);
        Ok(if is_hole { pages.end - pages.start } else { 0 })
    }

    /// Counts a needle as dead.
    pub fn kill(&self, batch: &mut WriteBatch, location: &Location, punched: u64) {
        self.change_usage(batch, location.volume, |usage| {
            usage.dead += location.padded_len();
            usage.punched += punched;
        });
    }

    /// Counts bytes that a replay has skipped as dead, such as the copies of a compaction that a crash has torn.
    pub fn count_skipped(&self, volume: u32, bytes: u64) -> Result<(), NodeError> {
        if bytes == 0 {
            return Ok(());
        }
        let mut batch = WriteBatch::default();
        self.change_usage(&mut batch, volume, |usage| usage.dead += bytes);
        self.index.write(batch)
    }

    /// Counts metadata records that were written to a segment.
    pub fn count_metadata(&self, batch: &mut WriteBatch, volume: u32, bytes: u64) {
        self.change_usage(batch, volume, |usage| usage.metadata += bytes);
    }

    /// Lowers the counters of a segment, as when its end was truncated.
    pub fn uncount(&self, volume: u32, end: VolumeUse) -> Result<(), NodeError> {
        let mut batch = WriteBatch::default();
        self.change_usage(&mut batch, volume, |usage| {
            usage.dead = usage.dead.saturating_sub(end.dead);
            usage.punched = usage.punched.saturating_sub(end.punched).min(usage.dead);
            usage.metadata = usage.metadata.saturating_sub(end.metadata);
        });
        self.index.write(batch)
    }

    fn change_usage(&self, batch: &mut WriteBatch, volume: u32, change: impl FnOnce(&mut VolumeUse)) {
        let mut all = self.usage.lock();
        let usage = all.entry(volume).or_default();
        change(usage);
        debug_assert!(usage.punched <= usage.dead, "only dead records have holes");
        batch.put_cf(self.index.family(Family::Volumes), volume.to_be_bytes(), encode(usage));
    }

    /// Use of a volume.
    pub fn usage(&self, volume: u32) -> VolumeUse {
        self.usage.lock().get(&volume).copied().unwrap_or_default()
    }

    /// Forgets the use of a volume that is gone.
    pub fn forget_volume(&self, volume: u32) -> Result<(), NodeError> {
        self.usage.lock().remove(&volume);
        let mut batch = WriteBatch::default();
        batch.delete_cf(self.index.family(Family::Volumes), volume.to_be_bytes());
        self.index.write(batch)
    }

    /// Reads and verifies the metadata of a needle of the expected kind.
    pub fn read_meta<M: serde::de::DeserializeOwned>(
        &self,
        kind: Kind,
        location: &Location,
    ) -> Result<M, NodeError> {
        self.read_head(kind, location, |head| head.decode())
    }

    /// Reads and verifies everything before a record's data, and decodes it.
    pub(crate) fn read_head<T>(
        &self,
        kind: Kind,
        location: &Location,
        decode: impl FnOnce(&needle::Head<'_>) -> Result<T, needle::NeedleError>,
    ) -> Result<T, NodeError> {
        let volume = self.volumes.of(location)?;
        let mut bytes = vec![0; location.head_len()];
        let read = volume.file.read_at(&mut bytes, location.offset);
        read.map_err(|error| fault::response(&error))?;
        let head =
            needle::decode_head(&bytes, (location.volume, location.offset), volume.salt).map_err(damaged)?;
        if head.header.kind != kind {
            return Err(NodeError::Corrupt("unexpected log record type".into()));
        }
        decode(&head).map_err(damaged)
    }
}

/// The pages that hold nothing but a record's data, if there are any.
fn whole_pages(location: &Location) -> Option<Range<u64>> {
    const PAGE: u64 = needle::PAGE as u64;
    let start = location.data_offset().next_multiple_of(PAGE);
    let end = (location.data_offset() + u64::from(location.data_len)) / PAGE * PAGE;
    (end > start).then_some(start..end)
}

/// A damaged needle as an answer.
pub fn damaged(error: needle::NeedleError) -> NodeError {
    NodeError::Corrupt(error.to_string())
}

/// Key of an object that ends.
pub fn expiring_key(at: u64, object: &[u8; OBJECT_KEY]) -> [u8; 8 + OBJECT_KEY] {
    let mut key = [0; 8 + OBJECT_KEY];
    key[..8].copy_from_slice(&at.to_be_bytes());
    key[8..].copy_from_slice(object);
    key
}

fn timed_key(at: Timestamp, object: &[u8; OBJECT_KEY]) -> [u8; 12 + OBJECT_KEY] {
    let mut key = [0; 12 + OBJECT_KEY];
    key[..12].copy_from_slice(&at.to_bytes());
    key[12..].copy_from_slice(object);
    key
}
