//! What ordinary reads and writes do for transfers. The futures are boxed, because they call those functions again.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::{Directory, ListQuery, ObjectPath, ObjectRecord, Page, Timestamp, VersionId};
use serde::{Deserialize, Serialize};

use super::{IMPORT_SETTING, is_importing};
use crate::store::{ByteStream, Store, StoreError, VersionPage, VersionQuery};

/// Seconds after an import's end in which a miss may have been read before its key was copied.
const JUST_FINISHED: u64 = 600;

/// The result of a call of [`TransferHooks`].
pub type Boxed<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// A compare-and-set of a key's head that may or may not take effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    pub key: String,
    /// The origin of the head that it replaces. The outcome is final once the key has another.
    pub replaces: Timestamp,
    /// The versions that it adds or edits.
    pub versions: Vec<VersionId>,
    /// The public versions that it may delete or give another ACL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withdrawn: Vec<VersionId>,
    /// Whether it only adds a new current version.
    pub is_new: bool,
}

/// The store's only way to imports and replication. Each store has its own instance.
pub trait TransferHooks: Any + Send + Sync {
    /// Whether this process runs transfers for the store.
    fn is_running(&self) -> bool;

    /// Gives a key the records that the import's source has for it.
    fn import_key<'a>(&'a self, bucket: &'a Arc<Directory>, key: &'a str) -> Boxed<'a, ()>;

    /// Keeps the import from adding anything more to a key.
    fn claim_key<'a>(&'a self, bucket: &'a Arc<Directory>, key: &'a str) -> Boxed<'a, ()>;

    /// Merges the bucket's listing with that of the import's source.
    fn list<'a>(&'a self, bucket: &'a Arc<Directory>, query: &'a ListQuery) -> Boxed<'a, Page>;

    /// Like [`TransferHooks::list`], for versions.
    fn list_versions<'a>(
        &'a self,
        bucket: &'a Arc<Directory>,
        query: &'a VersionQuery,
    ) -> Boxed<'a, VersionPage>;

    /// Reads the content of a stub from the import's source.
    fn read_stub(
        &self,
        store: &Arc<Store>,
        path: &ObjectPath,
        stub: &ObjectRecord,
        range: Range<u64>,
    ) -> ByteStream;

    /// Whether a replication rule of the bucket has a prefix of this key.
    fn replicates(&self, store: &Store, bucket: &Directory, key: &str) -> Result<bool, StoreError>;

    /// Durably queues a change in a bucket with replication rules, and records its queue entry in `versions`.
    fn queue_change<'a>(
        &'a self,
        bucket: &'a Directory,
        change: Change,
        versions: Vec<&'a mut ObjectRecord>,
    ) -> Boxed<'a, ()>;

    /// See [`Store::transfer_status`].
    fn status<'a>(&'a self, store: &'a Arc<Store>) -> Boxed<'a, serde_json::Value>;
}

/// Creates the hooks of each new store. The crate of transfers registers it when a program is linked.
///
/// [`Store::new`] and [`Store::transfer_status`] are released, so a store needs its hooks without a further call.
pub struct HooksFactory(pub fn() -> Arc<dyn TransferHooks>);

inventory::collect!(HooksFactory);

/// `None` in a program without transfers.
pub(in crate::store) fn new_hooks() -> Option<Arc<dyn TransferHooks>> {
    inventory::iter::<HooksFactory>.into_iter().next().map(|factory| factory.0())
}

pub fn not_running() -> StoreError {
    StoreError::Unavailable("imports and replication are not running in this process".into())
}

impl Store {
    #[doc(hidden)]
    pub fn transfer_hooks(&self) -> Result<&Arc<dyn TransferHooks>, StoreError> {
        self.transfers.as_ref().ok_or_else(not_running)
    }

    /// The state of every import and replication, as `kodiak import status --json` prints it. A replication that has
    /// ended is included while it has the field `left_public`.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn transfer_status(self: &Arc<Self>) -> Result<serde_json::Value, StoreError> {
        self.transfer_hooks()?.status(self).await
    }

    pub(in crate::store) fn read_stub(
        self: &Arc<Self>,
        path: &ObjectPath,
        stub: &ObjectRecord,
        range: Range<u64>,
    ) -> ByteStream {
        match self.transfer_hooks() {
            Ok(hooks) => hooks.read_stub(self, path, stub, range),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn can_import(&self, account: &str, container: &str) -> bool {
        !account.starts_with(['\0', '.'])
            && !container.starts_with('\0')
            && self.transfers.as_ref().is_some_and(|hooks| hooks.is_running())
    }

    async fn importing_bucket(
        &self,
        account: &str,
        container: &str,
    ) -> Result<Option<Arc<Directory>>, StoreError> {
        if !self.can_import(account, container) {
            return Ok(None);
        }
        Ok(self.find_bucket(account, container).await?.filter(|bucket| is_importing(bucket)))
    }

    /// Gives a key the records that an import's source has for it. Returns whether a miss must be read again.
    pub(in crate::store) fn import_key<'a>(&'a self, path: &'a ObjectPath) -> Boxed<'a, bool> {
        Box::pin(async move {
            if !self.can_import(path.account(), path.container()) {
                return Ok(false);
            }
            let Some(bucket) = self.find_bucket(path.account(), path.container()).await? else {
                return Ok(false);
            };
            if !is_importing(&bucket) {
                let ended = bucket.headers.get(IMPORT_SETTING).map(|removed| removed.timestamp.seconds());
                return Ok(ended.is_some_and(|ended| self.now() < ended + JUST_FINISHED));
            }
            self.transfer_hooks()?.import_key(&bucket, path.object()).await?;
            Ok(true)
        })
    }

    /// Keeps an import from bringing back what is about to be deleted. The key must have been imported.
    pub(in crate::store) fn claim_key<'a>(&'a self, path: &'a ObjectPath) -> Boxed<'a, ()> {
        Box::pin(async move {
            match self.importing_bucket(path.account(), path.container()).await? {
                Some(bucket) => self.transfer_hooks()?.claim_key(&bucket, path.object()).await,
                None => Ok(()),
            }
        })
    }

    /// `None` unless the bucket is being imported.
    pub(in crate::store) fn list_with_source<'a>(
        &'a self,
        (account, container): (&'a str, &'a str),
        query: &'a ListQuery,
    ) -> Boxed<'a, Option<Page>> {
        Box::pin(async move {
            let Some(bucket) = self.importing_bucket(account, container).await? else { return Ok(None) };
            Ok(Some(self.transfer_hooks()?.list(&bucket, query).await?))
        })
    }

    /// `None` unless the bucket is being imported.
    #[doc(hidden)]
    pub fn list_versions_with_source<'a>(
        &'a self,
        (account, container): (&'a str, &'a str),
        query: &'a VersionQuery,
    ) -> Boxed<'a, Option<VersionPage>> {
        Box::pin(async move {
            let Some(bucket) = self.importing_bucket(account, container).await? else { return Ok(None) };
            Ok(Some(self.transfer_hooks()?.list_versions(&bucket, query).await?))
        })
    }
}
