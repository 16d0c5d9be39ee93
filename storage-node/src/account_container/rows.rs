//! Listing entries in the index: their encoding, and batches that keep totals and digests in step with them.

use std::collections::HashMap;

use kodiak_storage_api::{Digest, DirectoryKey, NodeError, Row, Timestamp};
use serde::{Deserialize, Serialize};

use crate::account_container::totals::{Amounts, Totals};
use crate::engine::index::{DIRECTORY_KEY, Family, Index, WriteBatch, encode};
use crate::replica::digests::row_place;

/// A row without its name, which is in its key.
#[derive(Serialize, Deserialize)]
struct StoredRow<'a> {
    timestamp: Timestamp,
    objects: u64,
    bytes: u64,
    #[serde(borrow)]
    etag: std::borrow::Cow<'a, str>,
    #[serde(borrow)]
    content_type: std::borrow::Cow<'a, str>,
    extra: Vec<(String, String)>,
}

/// Reads a live row from its value.
pub fn decode_row(name: String, value: &[u8]) -> Result<Row, NodeError> {
    let stored: StoredRow<'_> = postcard::from_bytes(value)
        .map_err(|error| NodeError::Corrupt(format!("listing entry: {error:?}")))?;
    Ok(Row {
        name,
        timestamp: stored.timestamp,
        deleted: false,
        objects: stored.objects,
        bytes: stored.bytes,
        etag: stored.etag.into_owned(),
        content_type: stored.content_type.into_owned(),
        extra: stored.extra,
    })
}

fn encode_row(row: &Row) -> Vec<u8> {
    encode(&StoredRow {
        timestamp: row.timestamp,
        objects: row.objects,
        bytes: row.bytes,
        etag: row.etag.as_str().into(),
        content_type: row.content_type.as_str().into(),
        extra: row.kept().cloned().collect(),
    })
}

/// Key of a row.
pub fn row_key(directory: &[u8; DIRECTORY_KEY], name: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(DIRECTORY_KEY + name.len());
    key.extend_from_slice(directory);
    key.extend_from_slice(name.as_bytes());
    key
}

/// Rows of one directory on their way into a batch.
pub(super) struct RowChange<'a> {
    pub(super) index: &'a Index,
    pub(super) directory: DirectoryKey,
    pub(super) container: bool,
    pub(super) key: [u8; DIRECTORY_KEY],
    pub(super) batch: WriteBatch,
    /// Rows of this batch by name, with what counts in the totals: the index does not show them yet.
    pub(super) pending: HashMap<String, Counted>,
    pub(super) totals: Totals,
}

#[derive(Clone, Copy)]
pub(super) struct Counted {
    pub(super) timestamp: Timestamp,
    /// `None` for a tombstone.
    pub(super) live: Option<Amounts>,
}

pub(super) fn stored_row(index: &Index, key: &[u8]) -> Result<Option<Counted>, NodeError> {
    if let Some(value) = index.get(Family::Rows, key)? {
        let (timestamp, objects, bytes): (Timestamp, u64, u64) = postcard::take_from_bytes(&value)
            .map(|(counts, _)| counts)
            .map_err(|error| NodeError::Corrupt(format!("listing entry: {error}")))?;
        // Only an entry without bytes can be a link, so the others need not be decoded further.
        let linked_bytes = if bytes == 0 { decode_row(String::new(), &value)?.linked_bytes() } else { None };
        return Ok(Some(Counted { timestamp, live: Some(Amounts { objects, bytes, linked_bytes }) }));
    }
    let tombstone = index.get_decoded(Family::Tombstones, key)?;
    Ok(tombstone.map(|timestamp| Counted { timestamp, live: None }))
}

impl RowChange<'_> {
    fn current(&self, key: &[u8], name: &str) -> Result<Option<Counted>, NodeError> {
        if let Some(pending) = self.pending.get(name) {
            return Ok(Some(*pending));
        }
        stored_row(self.index, key)
    }

    pub(super) fn put(&mut self, row: &Row) -> Result<(), NodeError> {
        let key = row_key(&self.key, &row.name);
        let old = self.current(&key, &row.name)?;
        if old.is_some_and(|old| old.timestamp >= row.timestamp) {
            return Ok(());
        }
        let (rows, tombstones) = (self.index.family(Family::Rows), self.index.family(Family::Tombstones));
        if let Some(amounts) = old.and_then(|old| old.live) {
            self.totals.remove(amounts);
            if row.deleted {
                self.batch.delete_cf(rows, &key);
            }
        } else if old.is_some() && !row.deleted {
            self.batch.delete_cf(tombstones, &key);
        }
        let live = (!row.deleted).then(|| Amounts::of(row));
        if let Some(amounts) = live {
            self.totals.add(amounts);
            self.batch.put_cf(rows, &key, encode_row(row));
        } else {
            self.batch.put_cf(tombstones, &key, encode(&row.timestamp));
        }
        let place = row_place(self.container, &self.directory, &row.name);
        let digest = |at, deleted| Digest::of_row(&self.directory.hash, &row.name, at, deleted);
        if let Some(old) = old {
            self.batch.sums.remove(place, digest(old.timestamp, old.live.is_none()));
        }
        self.batch.sums.add(place, digest(row.timestamp, row.deleted));
        self.pending.insert(row.name.clone(), Counted { timestamp: row.timestamp, live });
        Ok(())
    }
}
