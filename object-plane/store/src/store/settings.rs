//! Typed bucket settings, such as a policy or lifecycle rules.
//!
//! Each setting is one system header of the container's record, so it is replicated with the record and deleted with
//! the bucket. A node parses a setting once for each change.

use std::any::Any;
use std::sync::Arc;

use kodiak_storage_api::{Directory, Timestamp};
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::{Store, StoreError};

/// The total size of the stored text of all cached settings.
const CACHE_BYTES: usize = 32 << 20;
const EXPECTED_ENTRIES: usize = 4096;
/// The weight of an entry besides its text.
const ENTRY_BYTES: u64 = 512;

/// One part of a bucket's configuration.
pub trait BucketSetting: Sized + Send + Sync + 'static {
    /// The header that stores it. The prefix `x-container-sysmeta-` hides it from Swift clients.
    const HEADER: &'static str;

    /// Parses the stored text. It must accept everything that any release has stored.
    fn decode(stored: &str) -> Result<Self, String>;
}

/// One change of one setting. Timestamps include the number of the writer's clock, so two writers never share one.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    header: &'static str,
    container: String,
    changed: Timestamp,
}

#[derive(Clone)]
struct Parsed {
    value: Arc<dyn Any + Send + Sync>,
    stored_bytes: u64,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Key, Parsed> for BySize {
    fn weight(&self, _: &Key, parsed: &Parsed) -> u64 {
        ENTRY_BYTES + parsed.stored_bytes
    }
}

pub(super) struct SettingsCache(Cache<Key, Parsed, BySize>);

impl Default for SettingsCache {
    fn default() -> SettingsCache {
        SettingsCache(Cache::with_weighter(
            EXPECTED_ENTRIES,
            kodiak_storage_api::budget::scaled(CACHE_BYTES).max(CACHE_BYTES / 4) as u64,
            BySize,
        ))
    }
}

impl Store {
    /// Returns a setting of the bucket, if it is set. One that cannot be parsed fails the request, because ignoring
    /// it could grant access or delete data.
    #[doc(hidden)]
    pub fn setting<T: BucketSetting>(&self, bucket: &Directory) -> Result<Option<Arc<T>>, StoreError> {
        let Some(stored) = bucket.headers.get(T::HEADER).filter(|stored| !stored.value.is_empty()) else {
            return Ok(None);
        };
        let key = Key { header: T::HEADER, container: bucket.name.clone(), changed: stored.timestamp };
        if let Some(value) = self.settings.0.get(&key).and_then(|parsed| parsed.value.downcast().ok()) {
            return Ok(Some(value));
        }
        let invalid = |why| StoreError::Corrupt(format!("{} of {}: {why}", T::HEADER, bucket.name));
        let value = Arc::new(T::decode(&stored.value).map_err(invalid)?);
        self.settings.0.insert(key, Parsed { value: value.clone(), stored_bytes: stored.value.len() as u64 });
        Ok(Some(value))
    }

    /// Replaces a setting, or removes it if `stored` is empty. Every node applies it once this returns.
    #[doc(hidden)]
    pub async fn put_setting<T: BucketSetting>(
        &self,
        bucket: &Directory,
        stored: String,
    ) -> Result<(), StoreError> {
        let (account, container) = bucket.name.split_once('/').ok_or(StoreError::NoContainer)?;
        self.update_container(account, container, vec![(T::HEADER.to_owned(), stored)]).await
    }
}
