//! Accounts and containers of one device: records, rows and totals.
//!
//! Rows of a directory change under the lock of its shard, so that its totals are always exactly
//! those of its rows, and so that a directory is deleted only while it has none.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kodiak_storage_api::{
    Bounds, Digest, Directory, DirectoryInfo, DirectoryKey, DirectoryWrite, Item, ItemKey, NodeError,
    Partition, PolicyIndex, Row, Timestamp,
};
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use crate::account_container::records::RecordCache;
use crate::account_container::rows::{RowChange, row_key, stored_row};
use crate::account_container::totals::Totals;
use crate::engine::index::{
    DIRECTORY_KEY, Family, Index, WriteBatch, decode, directory_key, encode, may_wait, parse_directory_key,
    row_name,
};
use crate::engine::needle::Location;
use crate::replica::digests::{directory_place, row_place, row_timestamp};

/// Whether a directory's bounds count when rows are put into it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fence {
    /// They come from a coordinator: those that are not within the bounds are refused.
    Up,
    /// They were here, or are at another replica, already.
    Down,
    /// They are at a majority of the replicas already.
    Known,
}

/// What row changes need to know of a directory, kept in memory.
#[derive(Clone, Debug)]
pub struct Head {
    created: Timestamp,
    deleted: Timestamp,
    container: bool,
    policy: PolicyIndex,
    totals: Totals,
    /// Of a listing that is split.
    bounds: Option<Arc<Bounds>>,
    /// The batch that queued its totals has failed.
    is_unsaved: bool,
}

impl Head {
    fn exists(&self) -> bool {
        self.created > self.deleted
    }

    /// Whether it takes a live row. A container that exists takes rows that are older than its deletion too: it may have
    /// been refused and undone, and then they were acknowledged. If it was not, they belong to writes that end in
    /// the container that was made since. An account's row of a container tells of a life that is over.
    fn takes(&self, row: &Row) -> bool {
        self.exists() && (self.container || row.timestamp > self.deleted)
    }
}

/// A directory's record and where its needle lies.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct StoredDirectory {
    /// The record.
    pub directory: Directory,
    /// The needle it came in.
    pub location: Location,
}

/// Key of an account in the queue of those that are to be emptied.
fn doomed_key(key: &DirectoryKey, since: Timestamp) -> [u8; 8 + DIRECTORY_KEY] {
    let mut bytes = [0; 8 + DIRECTORY_KEY];
    bytes[..8].copy_from_slice(&since.seconds().to_be_bytes());
    bytes[8..].copy_from_slice(&directory_key(key));
    bytes
}

const SHARDS: usize = 64;
/// How long another device's writer waits for a lock.
const BRIEFLY: std::time::Duration = std::time::Duration::from_millis(100);
/// Heads a shard keeps; beyond, it starts afresh (they are re-read from the index).
const HEADS_PER_SHARD: usize = 1024;

type Shard = HashMap<DirectoryKey, Head>;

/// The accounts and containers of one device.
pub struct Directories {
    pub(super) index: Arc<Index>,
    shards: Vec<Mutex<Shard>>,
    records: RecordCache,
    changed: Mutex<HashSet<DirectoryKey>>,
    /// Taken from `changed` and not delivered yet.
    taken: Mutex<HashSet<DirectoryKey>>,
    delivered: Mutex<Vec<DirectoryKey>>,
    /// Containers whose current versions are being counted.
    pub(super) recounting: Mutex<HashSet<DirectoryKey>>,
}

/// The lock of a directory's shard, held from the check of a change to its application.
pub type ShardGuard<'a> = MutexGuard<'a, Shard>;

/// A directory change that has been checked.
pub struct Checked {
    /// Its state after the change.
    pub directory: Directory,
    /// Whether the change created it.
    pub created: bool,
}

impl Directories {
    /// The directories of a device's index.
    pub fn new(index: Arc<Index>) -> Result<Directories, NodeError> {
        let mut changed = HashSet::new();
        let mut iterator = index.iterate(Family::Changed, rocksdb::ReadOptions::default());
        iterator.seek_to_first();
        while let Some(key) = iterator.key() {
            changed.extend(parse_directory_key(key));
            iterator.next();
        }
        iterator.status().map_err(|error| index.failed(error))?;
        drop(iterator);
        let shards = (0..SHARDS).map(|_| Mutex::new(HashMap::new())).collect();
        Ok(Directories {
            index,
            shards,
            records: RecordCache::default(),
            changed: Mutex::new(changed),
            taken: Mutex::default(),
            delivered: Mutex::default(),
            recounting: Mutex::default(),
        })
    }

    /// Whether the device holds no account or container.
    pub fn is_empty(&self) -> Result<bool, NodeError> {
        let mut iterator = self.index.iterate(Family::Directories, rocksdb::ReadOptions::default());
        iterator.seek_to_first();
        iterator.status().map_err(|error| self.index.failed(error))?;
        Ok(!iterator.valid())
    }

    /// Number of the shard that guards a directory.
    pub fn shard_of(&self, key: &DirectoryKey) -> usize {
        usize::from(key.hash.0[15]) % SHARDS
    }

    /// Locks a shard.
    pub fn lock(&self, shard: usize) -> ShardGuard<'_> {
        self.shards[shard].lock()
    }

    /// The stored record.
    pub fn stored(&self, key: &DirectoryKey) -> Result<Option<StoredDirectory>, NodeError> {
        self.index.get_decoded(Family::Directories, &directory_key(key))
    }

    /// The record with its totals.
    pub fn read(&self, key: &DirectoryKey) -> Result<Option<DirectoryInfo>, NodeError> {
        let Some(stored) = self.stored(key)? else { return Ok(None) };
        Ok(Some(DirectoryInfo { directory: stored.directory, stats: self.stored_totals(key)?.stats }))
    }

    pub(super) fn stored_totals(&self, key: &DirectoryKey) -> Result<Totals, NodeError> {
        let value = self.index.get(Family::Totals, &directory_key(key))?;
        value.map_or(Ok(Totals::default()), |value| Totals::decode(&value))
    }

    /// Changes the totals but no entry, and returns them.
    pub(super) fn update_totals(
        &self,
        key: &DirectoryKey,
        update: impl FnOnce(&mut Totals),
    ) -> Result<Totals, NodeError> {
        let mut shard = self.lock(self.shard_of(key));
        let Some(head) = self.head(&mut shard, key)? else { return Ok(Totals::default()) };
        let mut totals = head.totals;
        update(&mut totals);

        let mut batch = WriteBatch::default();
        batch.put_cf(self.index.family(Family::Totals), directory_key(key), encode(&totals));
        self.index.write(batch)?;
        head.totals = totals;
        Ok(totals)
    }

    /// The record with its totals, if that needs no disk: the outer `None` if it might.
    pub fn read_cached(&self, key: &DirectoryKey) -> Result<Option<Option<DirectoryInfo>>, NodeError> {
        let key = directory_key(key);
        let (record, totals) =
            (self.index.get_cached(Family::Directories, &key)?, self.index.get_cached(Family::Totals, &key)?);
        let (Some(record), Some(totals)) = (record, totals) else { return Ok(None) };
        let Some(record) = record else { return Ok(Some(None)) };
        let stored: StoredDirectory = decode(&record)?;
        let stats = totals.map(|t| Totals::decode(&t)).transpose()?.unwrap_or_default().stats;
        Ok(Some(Some(DirectoryInfo { directory: stored.directory, stats })))
    }

    /// The record, if it needs neither the disk nor a lock that the writer holds.
    pub fn cached_record(&self, key: &DirectoryKey) -> Option<Arc<Directory>> {
        self.records.get(key).or_else(|| {
            let _shard = self.shards[self.shard_of(key)].try_lock()?;
            let value = self.index.get_cached(Family::Directories, &directory_key(key)).ok()???;
            let record = Arc::new(decode::<StoredDirectory>(&value).ok()?.directory);
            self.records.insert(*key, record.clone());
            Some(record)
        })
    }

    fn head<'a>(&self, shard: &'a mut Shard, key: &DirectoryKey) -> Result<Option<&'a mut Head>, NodeError> {
        if !shard.contains_key(key) {
            let Some(StoredDirectory { directory, .. }) = self.stored(key)? else { return Ok(None) };
            if shard.len() >= HEADS_PER_SHARD {
                shard.clear();
            }
            let head = Head {
                created: directory.created,
                deleted: directory.deleted,
                container: directory.name.contains('/'),
                policy: directory.policy,
                totals: self.stored_totals(key)?,
                bounds: directory.bounds().map(Arc::new),
                is_unsaved: false,
            };
            shard.insert(*key, head);
        }
        Ok(shard.get_mut(key))
    }

    /// Checks a change against the current state; the caller holds the shard until it has applied it.
    pub fn check(&self, shard: &mut Shard, write: &DirectoryWrite) -> Result<Checked, NodeError> {
        let old = self.stored(&write.key)?.map(|s| s.directory);
        let checked = change(old.clone(), write)?;
        let live = self.head(shard, &write.key)?.is_some_and(|head| head.totals.stats.rows > 0);
        write.check(old.as_ref(), &checked.directory, live)?;
        Ok(checked)
    }

    /// Stores a directory's new state. `replayed` states merge with what is there.
    pub fn put(
        &self,
        shard: &mut Shard,
        key: &DirectoryKey,
        directory: Directory,
        location: Location,
    ) -> Result<DirectoryInfo, NodeError> {
        let bytes = directory_key(key);
        let mut batch = WriteBatch::default();
        let place = directory_place(directory.name.contains('/'), key);
        if let Some(old) = self.stored(key)? {
            batch.sums.remove(place, Digest::of_directory(&key.hash, &old.directory));
            if let Some(since) = old.directory.doomed() {
                batch.delete_cf(self.index.family(Family::Doomed), doomed_key(key, since));
            }
        }
        batch.sums.add(place, Digest::of_directory(&key.hash, &directory));
        if let Some(since) = directory.doomed() {
            let value = encode(&(&directory.name, since));
            batch.put_cf(self.index.family(Family::Doomed), doomed_key(key, since), value);
        }
        let stored = StoredDirectory { directory, location };
        batch.put_cf(self.index.family(Family::Directories), bytes, encode(&stored));
        self.records.remove(key);
        self.index.write(batch)?;
        shard.remove(key);
        let stats = self.head(shard, key)?.map(|h| h.totals.stats).unwrap_or_default();
        Ok(DirectoryInfo { directory: stored.directory, stats })
    }

    /// Puts rows, each unless a newer one is there. Live rows need an existing directory; those of an account must not
    /// be older than its deletion (of a container they may be: see `Head::takes`); tombstones are always taken, so that a replay ends where it should. The object of
    /// either lies in the directory's policy, as far as is said. Behind a fence that is up, both have to be within the
    /// directory's bounds.
    pub fn put_rows<'r>(
        &self,
        key: &DirectoryKey,
        rows: impl Iterator<Item = &'r Row>,
        fence: Fence,
    ) -> Result<(), NodeError> {
        let shard = &self.shards[self.shard_of(key)];
        let mut shard = if may_wait() {
            shard.lock()
        } else {
            shard.try_lock_for(BRIEFLY).ok_or(NodeError::Overloaded)?
        };
        let Some(head) = self.head(&mut shard, key)? else { return Err(NodeError::NoDirectory) };
        let mut change = RowChange {
            index: &self.index,
            directory: *key,
            container: head.container,
            key: directory_key(key),
            batch: WriteBatch::default(),
            pending: HashMap::new(),
            totals: head.totals,
        };
        let bounds = head.bounds.as_deref().filter(|_| fence == Fence::Up);
        let (mut refused, mut moved) = (false, false);
        for row in rows {
            if row.is_astray(head.policy) {
                // Whoever wrote it went by a container that was deleted and made again since.
                refused = true;
            } else if bounds.is_some_and(|bounds| !bounds.contain(&row.name)) {
                moved = true;
            } else if row.deleted || head.takes(row) {
                change.put(row)?;
            } else {
                refused = true;
            }
        }
        let RowChange { key: bytes, mut batch, totals, .. } = change;
        let changed =
            || if may_wait() { Some(self.changed.lock()) } else { self.changed.try_lock_for(BRIEFLY) };
        // A second attempt follows one that has queued the container in memory only.
        if head.container
            && totals.stats != head.totals.stats
            && (changed().ok_or(NodeError::Overloaded)?.insert(*key) || head.is_unsaved)
        {
            head.is_unsaved = true;
            batch.put_cf(self.index.family(Family::Changed), bytes, []);
        }
        if !batch.is_empty() {
            batch.put_cf(self.index.family(Family::Totals), bytes, encode(&totals));
            self.index.write(batch)?;
        }
        head.is_unsaved &= totals.stats == head.totals.stats;
        head.totals = totals;
        match (moved, refused) {
            (true, _) => Err(NodeError::Moved),
            (_, true) => Err(NodeError::NoDirectory),
            _ => Ok(()),
        }
    }

    /// Drops rows that are still these, or older ones in a `replay`: the needle of what was forgotten may
    /// be damaged. Without its directory there are none.
    pub fn forget_rows(&self, key: &DirectoryKey, items: &[&Item], replay: bool) -> Result<(), NodeError> {
        let mut shard = self.lock(self.shard_of(key));
        let Some(head) = self.head(&mut shard, key)? else { return Ok(()) };
        let (mut batch, mut totals) = (WriteBatch::default(), head.totals);
        let mut seen = HashSet::new();
        for item in items.iter().filter(|item| seen.insert(&item.key)) {
            let ItemKey::Row(_, name) = &item.key else { continue };
            let bytes = row_key(&directory_key(key), name);
            let Some(held) = stored_row(&self.index, &bytes)? else { continue };
            let deleted = held.live.is_none();
            let same = (held.timestamp, deleted) == (item.timestamp, item.deleted);
            if !(same || replay && held.timestamp < item.timestamp) {
                continue;
            }
            let family = if held.live.is_some() { Family::Rows } else { Family::Tombstones };
            if let Some(amounts) = held.live {
                totals.remove(amounts);
            }
            batch.delete_cf(self.index.family(family), &bytes);
            let digest = Digest::of_row(&key.hash, name, held.timestamp, deleted);
            batch.sums.remove(row_place(head.container, key, name), digest);
        }
        if head.container && totals.stats != head.totals.stats && self.changed.lock().insert(*key) {
            batch.put_cf(self.index.family(Family::Changed), directory_key(key), []);
        }
        if !batch.is_empty() {
            batch.put_cf(self.index.family(Family::Totals), directory_key(key), encode(&totals));
            self.index.write(batch)?;
        }
        head.totals = totals;
        Ok(())
    }

    /// Whether a directory is still the one that is to be forgotten, has no rows, and its account knows its totals:
    /// this device may have begun to tell some that are not true any more. The caller holds its shard until it has
    /// forgotten it.
    pub fn may_be_forgotten(&self, key: &DirectoryKey, item: &Item) -> Result<bool, NodeError> {
        let Some(stored) = self.stored(key)?.filter(|_| self.is_told(key)) else { return Ok(false) };
        let same = Digest::of_directory(&key.hash, &stored.directory) == item.digest;
        Ok(same && self.has_no(Family::Rows, key)? && self.has_no(Family::Tombstones, key)?)
    }

    fn has_no(&self, family: Family, key: &DirectoryKey) -> Result<bool, NodeError> {
        let prefix = directory_key(key);
        let mut iterator = self.index.iterate(family, rocksdb::ReadOptions::default());
        iterator.seek(prefix);
        let none = iterator.key().is_none_or(|key| !key.starts_with(&prefix));
        iterator.status().map_err(|error| self.index.failed(error))?;
        Ok(none)
    }

    /// Drops a directory's record, and what rows a replay may find with it.
    pub fn forget(&self, shard: &mut Shard, key: &DirectoryKey) -> Result<(), NodeError> {
        let Some(stored) = self.stored(key)? else { return Ok(()) };
        let (bytes, container) = (directory_key(key), stored.directory.name.contains('/'));
        let mut batch = WriteBatch::default();
        let digest = Digest::of_directory(&key.hash, &stored.directory);
        batch.sums.remove(directory_place(container, key), digest);
        for family in [Family::Rows, Family::Tombstones] {
            let mut iterator = self.index.iterate(family, rocksdb::ReadOptions::default());
            iterator.seek(bytes);
            while let Some((row, value)) = iterator.item().filter(|(row, _)| row.starts_with(&bytes)) {
                let name = row_name(row).ok_or_else(|| NodeError::Corrupt("row".into()))?;
                let digest =
                    Digest::of_row(&key.hash, name, row_timestamp(value)?, family == Family::Tombstones);
                batch.sums.remove(row_place(container, key, name), digest);
                batch.delete_cf(self.index.family(family), row);
                iterator.next();
            }
            iterator.status().map_err(|error| self.index.failed(error))?;
        }
        for family in [Family::Directories, Family::Totals, Family::Changed] {
            batch.delete_cf(self.index.family(family), bytes);
        }
        if let Some(since) = stored.directory.doomed() {
            batch.delete_cf(self.index.family(Family::Doomed), doomed_key(key, since));
        }
        shard.remove(key);
        self.records.remove(key);
        self.index.write(batch)
    }

    /// Queues the containers of a partition that was filled; how many. Who had it before may be gone with totals that
    /// no account was told, or have told some that were not true any more.
    pub fn tell_again(&self, partition: Partition) -> Result<usize, NodeError> {
        let (places, mut batch, mut told) = (partition.places(), WriteBatch::default(), 0);
        let mut iterator = self.index.iterate(Family::Directories, rocksdb::ReadOptions::default());
        iterator.seek(places.start().0.to_be_bytes());
        while let Some((bytes, value)) = iterator.item() {
            let key = parse_directory_key(bytes).filter(|key| places.contains(&key.place()));
            let Some(key) = key else { break };
            if decode::<StoredDirectory>(value)?.directory.name.contains('/') {
                self.changed.lock().insert(key);
                batch.put_cf(self.index.family(Family::Changed), bytes, []);
                told += 1;
            }
            iterator.next();
        }
        iterator.status().map_err(|error| self.index.failed(error))?;
        self.index.write(batch)?;
        Ok(told)
    }

    /// Takes up to `limit` containers whose totals have changed, those last that were taken before
    /// and not delivered. Later changes queue them again.
    pub fn take_changed(&self, limit: usize) -> Vec<DirectoryKey> {
        let (mut changed, mut taken) = (self.changed.lock(), self.taken.lock());
        let mut keys: Vec<DirectoryKey> = changed.iter().take(limit).copied().collect();
        let undelivered = taken.iter().filter(|key| !changed.contains(key)).copied();
        keys.extend(undelivered.sample(&mut rand::rng(), limit - keys.len()));
        keys.iter().for_each(|key| _ = changed.remove(key));
        taken.extend(&keys);
        keys
    }

    fn is_told(&self, key: &DirectoryKey) -> bool {
        let (changed, taken) = (self.changed.lock(), self.taken.lock());
        !changed.contains(key) && !taken.contains(key)
    }

    /// Notes that a container's account has its totals, in memory so far.
    pub fn delivered(&self, key: DirectoryKey) {
        self.taken.lock().remove(&key);
        self.delivered.lock().push(key);
    }

    /// Takes what has been delivered before a checkpoint.
    pub fn take_delivered(&self) -> Vec<DirectoryKey> {
        std::mem::take(&mut *self.delivered.lock())
    }

    /// Queues containers again, because the index that received their totals may have lost them.
    pub fn deliver_again(&self, keys: Vec<DirectoryKey>) {
        self.changed.lock().extend(keys);
    }

    /// Forgets what was delivered before a checkpoint, after it: a crash in between delivers it once more.
    pub fn forget_delivered(&self, keys: &[DirectoryKey]) -> Result<(), NodeError> {
        let changed = self.changed.lock();
        let mut batch = WriteBatch::default();
        for key in keys.iter().filter(|key| !changed.contains(key)) {
            batch.delete_cf(self.index.family(Family::Changed), directory_key(key));
        }
        self.index.write(batch)
    }
}

/// The state after a change.
fn change(old: Option<Directory>, write: &DirectoryWrite) -> Result<Checked, NodeError> {
    write.apply(old).map(|(directory, created)| Checked { directory, created })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kodiak_storage_api::{DirectoryChange, KeyHash};

    fn write(micros: u64, change: DirectoryChange) -> DirectoryWrite {
        let key = DirectoryKey { hash: KeyHash([0; 16]) };
        DirectoryWrite { key, name: "a/c".into(), timestamp: Timestamp::from_micros(micros, 0), change }
    }

    fn create(headers: &[(&str, &str)]) -> DirectoryChange {
        let headers = headers.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        DirectoryChange::Create { policy: PolicyIndex(0), headers }
    }

    #[test]
    fn a_deleted_directory_forgets_its_headers() {
        let made = change(None, &write(1, create(&[("x-container-meta-a", "1")]))).unwrap();
        assert!(made.created);
        let gone = change(Some(made.directory), &write(2, DirectoryChange::Delete)).unwrap();
        assert!(!gone.directory.exists());
        let again = change(Some(gone.directory), &write(3, create(&[]))).unwrap();
        assert!(again.created && again.directory.headers.is_empty());
    }

    #[test]
    fn an_older_change_never_undoes_a_newer_one() {
        let made = change(None, &write(5, create(&[("k", "new")]))).unwrap();
        let late = change(Some(made.directory), &write(3, create(&[("k", "old")]))).unwrap();
        assert_eq!(late.directory.header("k"), Some("new"));
        assert!(!late.created);
    }

    #[test]
    fn states_merge_the_same_in_any_order() {
        let a = change(None, &write(1, create(&[("k", "1"), ("l", "1")]))).unwrap().directory;
        let b = change(Some(a.clone()), &write(2, create(&[("k", "2")]))).unwrap().directory;
        let c = change(Some(a.clone()), &write(3, DirectoryChange::Delete)).unwrap().directory;
        assert_eq!(b.clone().merge(c.clone()), c.clone().merge(b.clone()));
        assert_eq!(a.merge(b.clone()), b);
    }
}
