//! The totals that the index keeps for each account and container.
//!
//! The stored value is a [`Stats`], followed by a [`Current`]. Releases up to 0.3.0 ignore the second part, and drop it
//! whenever they change an entry. A value without it is therefore counted again, once, at the first request.

use std::num::Wrapping;

use kodiak_storage_api::{DirectoryKey, NodeError, NoteReply, Row, Stats};
use serde::{Deserialize, Serialize};

use crate::account_container::directories::Directories;
use crate::account_container::rows::decode_row;
use crate::engine::index::{Family, after_prefix, decode, directory_key};

/// What one live entry adds to the totals.
#[derive(Clone, Copy)]
pub(super) struct Amounts {
    pub(super) objects: u64,
    pub(super) bytes: u64,
    /// See [`Row::linked_bytes`].
    pub(super) linked_bytes: Option<u64>,
}

impl Amounts {
    pub(super) fn of(row: &Row) -> Amounts {
        Amounts { objects: row.objects, bytes: row.bytes, linked_bytes: row.linked_bytes() }
    }
}

/// The versions that the entries link to, which are the current ones.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Current {
    count: Wrapping<u64>,
    bytes: Wrapping<u64>,
    /// The sums are only the changes since an upgrade, so they can be negative.
    is_partial: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Totals {
    pub(super) stats: Stats,
    current: Current,
}

impl Totals {
    pub(super) fn decode(value: &[u8]) -> Result<Totals, NodeError> {
        let (stats, rest): (Stats, _) = postcard::take_from_bytes(value)
            .map_err(|error| NodeError::Corrupt(format!("listing totals: {error:?}")))?;
        let current = match rest {
            [] => Current { is_partial: stats.rows > 0, ..Current::default() },
            _ => decode(rest)?,
        };
        Ok(Totals { stats, current })
    }

    pub(super) fn add(&mut self, entry: Amounts) {
        self.stats.rows += 1;
        self.stats.objects += entry.objects;
        self.stats.bytes += entry.bytes;
        if let Some(bytes) = entry.linked_bytes {
            self.current.count += 1;
            self.current.bytes += bytes;
        }
    }

    pub(super) fn remove(&mut self, entry: Amounts) {
        self.stats.rows -= 1;
        self.stats.objects -= entry.objects;
        self.stats.bytes -= entry.bytes;
        if self.stats.rows == 0 {
            self.current = Current::default();
        } else if let Some(bytes) = entry.linked_bytes {
            self.current.count -= 1;
            self.current.bytes -= bytes;
        }
    }
}

/// A count of the entries as they were at one moment. Writes continue meanwhile.
struct Recount {
    /// The partial sums at that moment.
    before: Current,
    counted: Current,
}

impl Directories {
    /// The response to [`kodiak_storage_api::Note::CurrentVersions`]. It is `No` while another request is counting.
    pub fn current_versions(&self, key: &DirectoryKey) -> Result<NoteReply, NodeError> {
        let mut totals = self.stored_totals(key)?;
        if totals.current.is_partial {
            if !self.recounting.lock().insert(*key) {
                return Ok(NoteReply::No);
            }
            let counted = self.recount(key).and_then(|recount| self.apply_recount(key, &recount));
            self.recounting.lock().remove(key);
            totals = counted?;
        }
        let Current { count: Wrapping(count), bytes: Wrapping(bytes), .. } = totals.current;
        Ok(NoteReply::CurrentVersions { entries: totals.stats.rows, count, bytes })
    }

    fn recount(&self, key: &DirectoryKey) -> Result<Recount, NodeError> {
        let prefix = directory_key(key);
        let mut options = rocksdb::ReadOptions::default();
        options.fill_cache(false);
        if let Some(end) = after_prefix(&prefix) {
            options.set_iterate_upper_bound(end);
        }

        // An iterator shows the index as it was at its creation.
        let shard = self.lock(self.shard_of(key));
        let before = self.stored_totals(key)?.current;
        let mut iterator = self.index.iterate(Family::Rows, options);
        drop(shard);

        let mut counted = Totals::default();
        iterator.seek(prefix);
        while let Some(value) = iterator.value() {
            counted.add(Amounts::of(&decode_row(String::new(), value)?));
            iterator.next();
        }
        iterator.status().map_err(|error| self.index.failed(error))?;
        Ok(Recount { before, counted: counted.current })
    }

    fn apply_recount(&self, key: &DirectoryKey, recount: &Recount) -> Result<Totals, NodeError> {
        self.update_totals(key, |Totals { current, .. }| {
            // Another recount may have finished meanwhile, or the container was emptied.
            if current.is_partial {
                current.count += recount.counted.count - recount.before.count;
                current.bytes += recount.counted.bytes - recount.before.bytes;
                current.is_partial = false;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kodiak_storage_api::{Directory, KeyHash, PolicyIndex, Timestamp, VersionId};

    use super::*;
    use crate::account_container::directories::Fence;
    use crate::engine::index::{Index, IndexMemory, WriteBatch, encode};
    use crate::engine::needle::Location;

    const KEY: DirectoryKey = DirectoryKey { hash: KeyHash([7; 16]) };

    fn at(micros: u64) -> Timestamp {
        Timestamp::from_micros(micros, 0)
    }

    fn link(name: &str, micros: u64, bytes: u64) -> Row {
        let extra = vec![
            ("-version".into(), VersionId(at(micros)).to_string()),
            ("-version-bytes".into(), bytes.to_string()),
        ];
        Row { deleted: false, objects: 1, extra, ..Row::tombstone(name.into(), at(micros)) }
    }

    fn put(directories: &Directories, rows: &[Row]) {
        directories.put_rows(&KEY, rows.iter(), Fence::Up).unwrap();
    }

    /// A container with three links of 10, 200 and 3,000 bytes, whose totals an older release has written.
    fn upgraded(folder: &tempfile::TempDir) -> Directories {
        let index = Arc::new(Index::open(folder.path(), &IndexMemory::new(8 << 20, 8 << 20)).unwrap());
        let old = Directories::new(index.clone()).unwrap();
        let directory = Directory {
            name: "a/c".into(),
            created: at(1),
            deleted: Timestamp::ZERO,
            policy: PolicyIndex(0),
            headers: Default::default(),
        };
        let location = Location { volume: 0, offset: 0, meta_len: 0, data_len: 0 };
        old.put(&mut old.lock(old.shard_of(&KEY)), &KEY, directory, location).unwrap();
        put(&old, &[link("a", 2, 10), link("b", 2, 200), link("c", 2, 3000)]);

        // That release reads only the first part of the value.
        let stats: Stats = index.get_decoded(Family::Totals, &directory_key(&KEY)).unwrap().unwrap();
        assert_eq!(stats, Stats { rows: 3, objects: 3, bytes: 0 });
        let mut batch = WriteBatch::default();
        batch.put_cf(index.family(Family::Totals), directory_key(&KEY), encode(&stats));
        index.write(batch).unwrap();
        Directories::new(index).unwrap()
    }

    #[test]
    fn writes_before_during_and_after_a_recount_count_once() {
        let folder = tempfile::tempdir().unwrap();
        let directories = upgraded(&folder);
        put(&directories, &[Row::tombstone("c".into(), at(3))]);

        let first = directories.recount(&KEY).unwrap();
        put(&directories, &[link("a", 4, 40)]);
        let second = directories.recount(&KEY).unwrap();
        directories.apply_recount(&KEY, &first).unwrap();
        directories.apply_recount(&KEY, &second).unwrap();
        put(&directories, &[link("d", 5, 5)]);

        assert!(!directories.stored_totals(&KEY).unwrap().current.is_partial, "it would be counted again");
        let expected = NoteReply::CurrentVersions { entries: 3, count: 3, bytes: 245 };
        assert_eq!(directories.current_versions(&KEY), Ok(expected));
    }

    #[test]
    fn only_one_request_counts_a_container() {
        let folder = tempfile::tempdir().unwrap();
        let directories = upgraded(&folder);
        directories.recounting.lock().insert(KEY);
        assert_eq!(directories.current_versions(&KEY), Ok(NoteReply::No));

        directories.recounting.lock().clear();
        let expected = NoteReply::CurrentVersions { entries: 3, count: 3, bytes: 3210 };
        assert_eq!(directories.current_versions(&KEY), Ok(expected));
        assert!(directories.recounting.lock().is_empty());
    }

    #[test]
    fn a_container_that_is_emptied_during_a_recount_starts_from_zero() {
        let folder = tempfile::tempdir().unwrap();
        let directories = upgraded(&folder);
        let recount = directories.recount(&KEY).unwrap();
        put(&directories, &["a", "b", "c"].map(|name| Row::tombstone(name.into(), at(3))));
        put(&directories, &[link("d", 4, 5)]);
        directories.apply_recount(&KEY, &recount).unwrap();

        let expected = NoteReply::CurrentVersions { entries: 1, count: 1, bytes: 5 };
        assert_eq!(directories.current_versions(&KEY), Ok(expected));
    }
}
