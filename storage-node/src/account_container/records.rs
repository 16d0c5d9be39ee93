//! Decoded account and container records. Every object request needs its container's record.

use std::collections::HashMap;
use std::sync::Arc;

use kodiak_storage_api::{Directory, DirectoryKey};
use parking_lot::RwLock;

/// The cache of a device is emptied when its entries would exceed this size.
const MAX_BYTES: usize = 4 << 20;
/// The estimated memory of an entry or a header, besides its text.
const OVERHEAD: usize = 512;

/// Callers hold the lock of the record's shard for `insert` and `remove`, so an old record cannot return.
#[derive(Default)]
pub struct RecordCache(RwLock<Entries>);

#[derive(Default)]
struct Entries {
    records: HashMap<DirectoryKey, Arc<Directory>>,
    bytes: usize,
}

impl RecordCache {
    pub fn get(&self, key: &DirectoryKey) -> Option<Arc<Directory>> {
        self.0.read().records.get(key).cloned()
    }

    pub fn insert(&self, key: DirectoryKey, record: Arc<Directory>) {
        let mut entries = self.0.write();
        if entries.bytes + size(&record) > MAX_BYTES {
            *entries = Entries::default();
        }
        entries.bytes += size(&record);
        if let Some(old) = entries.records.insert(key, record) {
            entries.bytes -= size(&old);
        }
    }

    pub fn remove(&self, key: &DirectoryKey) {
        let mut entries = self.0.write();
        if let Some(old) = entries.records.remove(key) {
            entries.bytes -= size(&old);
        }
    }
}

fn size(record: &Directory) -> usize {
    let headers = record.headers.iter().map(|(name, header)| OVERHEAD + name.len() + header.value.len());
    OVERHEAD + record.name.len() + headers.sum::<usize>()
}
