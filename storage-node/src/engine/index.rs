//! The RocksDB database of a device: everything small, in key order.
//!
//! Nothing in it is the only copy. It is written without a write-ahead log, because the volumes are
//! one: what a crash takes from the memtables comes back from the volumes' tails. All column families
//! flush together, so that what is on disk is always one state that has been.
//!
//! | column family | key | value |
//! | --- | --- | --- |
//! | `objects` | policy, hash | where the newest version lies ([`ObjectEntry`]) |
//! | `blocks` | policy, place, upload, index | where the block lies ([`BlockEntry`]) |
//! | `directories` | hash | the record of an account or container |
//! | `totals` | hash | its totals (`account_container/totals.rs`) |
//! | `rows` | hash, name | live rows |
//! | `tombstones` | hash, name | timestamps of deleted rows |
//! | `expiring` | second, object's key | objects that end |
//! | `freed` | timestamp, object's key | extents to delete |
//! | `unlisted` | timestamp, object's key or container's path | versions that came without a row, and containers whose
//! totals were told ([`crate::engine::apply::Unlisted`]) |
//! | `changed` | hash | containers whose account does not have their totals |
//! | `doomed` | second, hash | accounts that were deleted and are not empty |
//! | `volumes` | number | dead bytes ([`VolumeUse`]) |
//! | `volumes` | `log-id` | the log that the index was built from ([`crate::engine::log_identity`]) |
//! | `digests` | tree, power, partition, bucket | sum of the digests in it ([`crate::replica::digests`]) |
//! | `quarantine` | tree, item's key | why an item is not answered ([`crate::replica::quarantine`]) |
//!
//! Integers in keys are big-endian, and a hash begins with its place: a partition, whatever the power of the
//! ring, is one range of keys, and no key changes when the power grows.

mod entries;
mod family;
mod keys;

use std::cell::Cell;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::NodeError;
use rocksdb::{
    Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBPinnableSlice, ErrorKind,
    FlushOptions, Options, ReadOptions, ReadTier, Snapshot, WriteBufferManager, WriteOptions,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::entries::*;
pub use self::family::Family;
pub use self::keys::*;
use crate::engine::deadline::Operations;
use crate::engine::fault::Fault;
use crate::engine::{private, tables};
use crate::replica::digests::{Grids, Sums, add_up};

/// Memory that the databases of all devices of a node share.
pub struct IndexMemory {
    cache: Cache,
    buffers: WriteBufferManager,
}

impl IndexMemory {
    /// `cache` bytes of blocks read, `buffers` bytes of entries not flushed yet.
    pub fn new(cache: usize, buffers: usize) -> IndexMemory {
        IndexMemory {
            cache: tables::cache(cache),
            buffers: WriteBufferManager::new_write_buffer_manager(buffers, false),
        }
    }
}

/// Marks a database in which damage was found: the next opening makes it anew.
const DAMAGED: &str = "DAMAGED";

/// Whether damage was found in the database of a folder.
pub fn is_damaged(folder: &Path) -> bool {
    folder.join(DAMAGED).exists()
}

/// Whether an error is one of what is stored. A table that is gone is damage like one that lies.
fn is_damage(error: &rocksdb::Error) -> bool {
    // RocksDB tells it apart only in words.
    let lost = || error.as_ref().contains("No such file or directory");
    let bad_block = || Fault::in_message(error.as_ref()) == Some(Fault::BadBlock);
    error.kind() == ErrorKind::Corruption || error.kind() == ErrorKind::IOError && (lost() || bad_block())
}

/// Why the system keeps a database from being opened that is whole: for want of room, files, rights or memory.
pub fn is_kept_closed(error: &rocksdb::Error) -> bool {
    Fault::in_message(error.as_ref()).is_some_and(|fault| fault != Fault::BadBlock)
}

/// The database of one device.
pub struct Index {
    folder: PathBuf,
    db: DB,
    no_log: WriteOptions,
    cached_only: ReadOptions,
    grids: Grids,
    no_wait: WriteOptions,
    has_damage: AtomicBool,
    /// Counts point reads and writes towards the device's deadline.
    pub operations: Arc<Operations>,
}

thread_local! {
    static MAY_WAIT: Cell<bool> = const { Cell::new(true) };
}

/// Runs a step whose point reads and writes fail with [`NodeError::Overloaded`] instead of waiting for the disk.
pub fn without_waiting<T>(step: impl FnOnce() -> T) -> T {
    MAY_WAIT.set(false);
    let result = step();
    MAY_WAIT.set(true);
    result
}

/// False inside [`without_waiting`].
pub fn may_wait() -> bool {
    MAY_WAIT.get()
}

/// All databases of a process share RocksDB's thread pools. With a thread for each, a hung disk stops only its own
/// flushes and compactions.
pub fn provide_threads(devices: usize) {
    if let Ok(mut environment) = rocksdb::Env::new() {
        let threads = devices.clamp(1, 256) as i32;
        environment.set_background_threads(threads);
        environment.set_high_priority_background_threads(threads);
    }
}

/// Changes of the index that are applied at once, with the digests that they change.
#[derive(Default)]
pub struct WriteBatch {
    writes: rocksdb::WriteBatch,
    /// Changes of digests.
    pub sums: Sums,
}

impl WriteBatch {
    /// Sets a value.
    pub fn put_cf(&mut self, family: &ColumnFamily, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.writes.put_cf(family, key, value);
    }

    /// Removes a value.
    pub fn delete_cf(&mut self, family: &ColumnFamily, key: impl AsRef<[u8]>) {
        self.writes.delete_cf(family, key);
    }

    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.sums.is_empty()
    }
}

fn cached_only() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options
}

/// A memtable is flushed when it has this many bytes; checkpoints flush earlier.
const MEMTABLE: usize = 32 << 20;
/// The size of a memtable's Bloom filter, as a share of [`MEMTABLE`].
const MEMTABLE_FILTER: f64 = 0.005;
/// RocksDB reports a memtable's size in whole blocks. With its default of 1 MiB, a few entries in each column family
/// would seem too large to flush to a full disk.
const ARENA_BLOCK: usize = 64 << 10;
/// Each flush appends to the manifest, by default up to 1 GiB. RocksDB starts a new one at this size, or at six times
/// the size of a new one if that is more.
const MANIFEST: usize = 256 << 10;

fn family_options(memory: &IndexMemory) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&tables::options(&memory.cache));
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE);
    options.set_arena_block_size(ARENA_BLOCK);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}

impl Index {
    /// Opens the database in `folder`, making it if it is not there.
    pub fn open(folder: &Path, memory: &IndexMemory) -> Result<Index, rocksdb::Error> {
        // Only a checkpoint flushes. When a failed device is closed, its path may lead to another disk.
        // Preallocation would take all the space that the ballast frees on a full file system.
        let mut options = Options::default()
            .get_options_from_string("avoid_flush_during_shutdown=true;allow_fallocate=false")?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_atomic_flush(true);
        options.set_write_buffer_manager(&memory.buffers);
        options.set_max_background_jobs(2);
        options.set_max_open_files(512);
        options.set_keep_log_file_num(2);
        // These files also grow on a full disk, whose whole reserve can be 16 MiB.
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(MANIFEST);
        options.set_paranoid_checks(true);
        let families = Family::ALL.map(|family| {
            let mut options = family_options(memory);
            if family == Family::Digests {
                options.set_merge_operator_associative("add up", add_up);
            }
            if matches!(family, Family::Objects | Family::Rows | Family::Tombstones) {
                // Each new object looks its name up in these three, and a miss in the skip list is slow.
                options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER);
                options.set_memtable_whole_key_filtering(true);
            }
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        let db = DB::open_cf_descriptors(&options, folder, families)?;
        let mut no_log = WriteOptions::default();
        no_log.disable_wal(true);
        let mut no_wait = WriteOptions::default();
        no_wait.disable_wal(true);
        no_wait.set_no_slowdown(true);
        let grids = Grids::default();
        Ok(Index {
            folder: folder.to_owned(),
            db,
            no_log,
            cached_only: cached_only(),
            grids,
            no_wait,
            has_damage: false.into(),
            operations: Arc::default(),
        })
    }

    /// Reads the digests that are kept. To be called before anything is written.
    pub fn load_digests(&mut self) -> Result<(), NodeError> {
        self.grids = Grids::load(self)?;
        Ok(())
    }

    /// The digests of partitions.
    pub fn grids(&self) -> &Grids {
        &self.grids
    }

    /// The handle of a family.
    #[expect(clippy::expect_used, reason = "open() made every family")]
    pub fn family(&self, family: Family) -> &ColumnFamily {
        self.db.cf_handle(family.name()).expect("a family that open() made")
    }

    /// A value; may read the disk.
    pub fn get(&self, family: Family, key: &[u8]) -> Result<Option<DBPinnableSlice<'_>>, NodeError> {
        if !may_wait() {
            return self.get_cached(family, key)?.ok_or(NodeError::Overloaded);
        }
        let _operation = self.operations.begin();
        self.db.get_pinned_cf(self.family(family), key).map_err(|error| self.failed(error))
    }

    /// A value if that needs no disk: `None` if it might.
    pub fn get_cached(
        &self,
        family: Family,
        key: &[u8],
    ) -> Result<Option<Option<DBPinnableSlice<'_>>>, NodeError> {
        match self.db.get_pinned_cf_opt(self.family(family), key, &self.cached_only) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// A value encoded with postcard.
    pub fn get_decoded<T: DeserializeOwned>(
        &self,
        family: Family,
        key: &[u8],
    ) -> Result<Option<T>, NodeError> {
        self.get(family, key)?.map(|bytes| decode(&bytes)).transpose()
    }

    /// Applies a batch at once; not durable by itself.
    pub fn write(&self, batch: WriteBatch) -> Result<(), NodeError> {
        let WriteBatch { mut writes, sums } = batch;
        let family = self.family(Family::Digests);
        self.grids.keep(&sums, |operands| {
            operands.for_each(|(key, sum)| writes.merge_cf(family, key, sum));
            self.write_plain(writes)
        })
    }

    /// Applies a batch that changes no digests.
    pub fn write_plain(&self, batch: rocksdb::WriteBatch) -> Result<(), NodeError> {
        let _operation = self.operations.begin();
        self.db.write_opt(batch, if may_wait() { &self.no_log } else { &self.no_wait }).map_err(|error| {
            match error.kind() {
                ErrorKind::Incomplete => NodeError::Overloaded,
                _ => self.failed(error),
            }
        })
    }

    /// Grows with every change.
    pub fn sequence(&self) -> u64 {
        self.db.latest_sequence_number()
    }

    /// Whether the index is marked to be rebuilt when it is next opened.
    pub fn has_damage(&self) -> bool {
        self.has_damage.load(Ordering::Acquire)
    }

    /// Removes the keys from `from` to before `to`.
    pub fn drop_range(&self, family: Family, from: &[u8], to: &[u8]) -> Result<(), NodeError> {
        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_range_cf(self.family(family), from, to);
        self.write_plain(batch)
    }

    /// Iterates from a position.
    pub fn iterate(&self, family: Family, options: ReadOptions) -> rocksdb::DBRawIterator<'_> {
        self.db.raw_iterator_cf_opt(self.family(family), options)
    }

    /// The state of now, to iterate over whatever is written meanwhile.
    pub fn snapshot(&self) -> Snapshot<'_> {
        self.db.snapshot()
    }

    /// Makes everything written so far durable.
    pub fn flush(&self) -> Result<(), NodeError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families: Vec<&ColumnFamily> = Family::ALL.iter().map(|f| self.family(*f)).collect();
        self.db.flush_cfs_opt(&families, &options).map_err(|error| self.failed(error))
    }

    /// An error as an answer. Damage is noted: nothing in an index is the only copy.
    pub fn failed(&self, error: rocksdb::Error) -> NodeError {
        if !is_damage(&error) {
            return NodeError::Unavailable(format!("index: {error}"));
        }
        if !is_damaged(&self.folder) {
            tracing::error!(index = %self.folder.display(), %error, "index is damaged: it will be rebuilt");
            let marker = private::create_file(&self.folder.join(DAMAGED));
            if let Err(error) = marker.and_then(|mut marker| marker.write_all(error.as_ref().as_bytes())) {
                tracing::error!(%error, "failed to mark the index as damaged");
            }
        }
        self.has_damage.store(is_damaged(&self.folder), Ordering::Release);
        NodeError::Corrupt(format!("index: {error:?}"))
    }

    /// Bytes that are in memory only.
    pub fn in_memory(&self) -> u64 {
        let size = |family: &Family| {
            self.db.property_int_value_cf(self.family(*family), "rocksdb.cur-size-all-mem-tables")
        };
        Family::ALL.iter().filter_map(|family| size(family).ok().flatten()).sum()
    }

    /// About how many keys a family has.
    pub fn estimate_keys(&self, family: Family) -> Result<u64, NodeError> {
        let keys = self.db.property_int_value_cf(self.family(family), "rocksdb.estimate-num-keys");
        Ok(keys.map_err(|error| self.failed(error))?.unwrap_or(0))
    }

    /// Bytes of its tables.
    pub fn on_disk(&self) -> u64 {
        let size = |family: &Family| {
            self.db.property_int_value_cf(self.family(*family), "rocksdb.live-sst-files-size")
        };
        Family::ALL.iter().filter_map(|family| size(family).ok().flatten()).sum()
    }

    /// Fails if RocksDB has stopped accepting writes after an error in a flush or compaction.
    pub fn check_writable(&self) -> Result<(), NodeError> {
        self.write_plain(rocksdb::WriteBatch::default())
    }

    /// Stops all changes to the folder, which may now be another disk's. Closing would delete unknown tables.
    pub fn abandon(&self) {
        if let Err(error) = self.db.disable_file_deletions() {
            tracing::warn!(index = %self.folder.display(), %error, "failed to disable file deletions");
        }
        self.db.cancel_all_background_work(false);
    }

    /// Stops background work, so that closing does not wait for a compaction.
    pub fn stop(&self) {
        self.db.cancel_all_background_work(true);
    }
}

/// Decodes a postcard value of the index.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, NodeError> {
    postcard::from_bytes(bytes).map_err(|error| NodeError::Corrupt(format!("index: {error}")))
}

/// Encodes a value with postcard.
#[expect(clippy::expect_used, reason = "plain data into a growing vector: nothing to fail")]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain data")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_do_not_grow_the_manifest_for_ever() {
        let folder = tempfile::tempdir().unwrap();
        let memory = IndexMemory::new(1 << 20, 8 << 20);
        let index = Index::open(folder.path(), &memory).unwrap();
        // The manifest gets the first and the last key of each new table.
        let key = [7; 8 << 10];
        for round in 0..80 {
            let mut batch = WriteBatch::default();
            batch.put_cf(index.family(Family::Rows), key, [round]);
            index.write(batch).unwrap();
            index.flush().unwrap();
        }
        drop(index);

        let current = std::fs::read_to_string(folder.path().join("CURRENT")).unwrap();
        let size = folder.path().join(current.trim()).metadata().unwrap().len();
        assert!(size < 1 << 20, "the manifest has {size} bytes");
        let index = Index::open(folder.path(), &memory).unwrap();
        assert_eq!(index.get(Family::Rows, &key).unwrap().as_deref(), Some(&[79][..]));
    }
}
