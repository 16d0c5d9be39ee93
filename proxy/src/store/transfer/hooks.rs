//! What ordinary reads and writes do for an import. The futures are boxed, because they call those functions again.

use futures_util::future::BoxFuture;
use kodiak_storage_api::{ListQuery, ObjectPath, Page};

use super::{Import, Importer};
use crate::store::{BucketSetting, Store, StoreError, VersionPage, VersionQuery};

/// Seconds after an import's end in which a miss may have been read before its key was copied.
const JUST_FINISHED: u64 = 600;

type Boxed<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

impl Store {
    fn can_import(&self, account: &str, container: &str) -> bool {
        !account.starts_with(['\0', '.'])
            && !container.starts_with('\0')
            && self.transfers.running.get().is_some()
    }

    async fn importer(&self, account: &str, container: &str) -> Result<Option<Importer>, StoreError> {
        if !self.can_import(account, container) {
            return Ok(None);
        }
        self.find_bucket(account, container).await?.map_or(Ok(None), |bucket| Importer::of(self, &bucket))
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
            let Some(importer) = Importer::of(self, &bucket)? else {
                let ended = bucket.headers.get(Import::HEADER).map(|removed| removed.timestamp.seconds());
                return Ok(ended.is_some_and(|ended| self.now() < ended + JUST_FINISHED));
            };
            Box::pin(importer.adopt(path.object())).await?;
            Ok(true)
        })
    }

    /// Keeps an import from bringing back what is about to be deleted. The key must have been imported.
    pub(in crate::store) fn claim_key<'a>(&'a self, path: &'a ObjectPath) -> Boxed<'a, ()> {
        Box::pin(async move {
            match self.importer(path.account(), path.container()).await? {
                Some(importer) => Box::pin(importer.claim(path.object())).await,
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
            let Some(importer) = self.importer(account, container).await? else { return Ok(None) };
            Ok(Some(Box::pin(importer.list(query)).await?))
        })
    }

    /// `None` unless the bucket is being imported.
    pub(in crate::store) fn list_versions_with_source<'a>(
        &'a self,
        (account, container): (&'a str, &'a str),
        query: &'a VersionQuery,
    ) -> Boxed<'a, Option<VersionPage>> {
        Box::pin(async move {
            let Some(importer) = self.importer(account, container).await? else { return Ok(None) };
            Ok(Some(Box::pin(importer.list_versions(query)).await?))
        })
    }
}
