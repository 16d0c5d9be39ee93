//! Creates and deletes the containers that clients name, so that a new one inherits nothing from an old one.
//!
//! A bucket's multipart uploads and versions are in hidden containers that are named after it. They are separate
//! records, so a crash or a request in flight can leave them behind.

mod ensure;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{
    BOUNDS, Directory, DirectoryChange, HeaderValue, ListQuery, ObjectPath, PolicyIndex, Replica, Timestamp,
};
use tokio::time::timeout;

use super::fence::INTENT;
use super::transfer::is_importing;
use super::{PARTS, Precondition, Store, StoreError, UPLOADS, quorum};
use crate::boxed;

const PAGE: usize = 1000;
const CONCURRENT_DELETES: usize = 32;
/// How long the creation of a deleted bucket waits for a replica outside the quorum.
const LATE_REPLICA: Duration = Duration::from_millis(500);

/// Whether a request that names a policy means this bucket. One that has moved still goes by its first policy too.
pub fn has_policy(bucket: &Directory, policy: PolicyIndex) -> bool {
    bucket.policy == policy || super::data_policy(bucket) == policy
}

impl Store {
    /// Creates a container that the caller found missing, and returns whether it is new. Fails with
    /// [`StoreError::Conflict`] if another request creates it with another storage policy, and with
    /// [`StoreError::NotEmpty`] if an interrupted deletion of it was rolled back.
    #[doc(hidden)]
    pub async fn create_bucket(
        self: &Arc<Self>,
        account: &str,
        name: &str,
        policy: PolicyIndex,
        headers: Vec<(String, String)>,
    ) -> Result<bool, StoreError> {
        Box::pin(self.resume_deletion(account, name)).await?;
        self.discard_uploads(account, name).await?;
        let reserved = self.reserve_policy(account, name, policy).await?;
        let mut record = self.record_or_tombstone(account, name).await?;
        if let Some(tombstone) = record.take_if(|record| !record.exists()) {
            self.clear_late_headers(account, name, tombstone).await?;
        }
        let (record, is_new) = match record {
            Some(record) if !has_policy(&record, policy) => (record, false),
            Some(record) => match self.update_found_container(record.clone(), headers).await {
                Err(StoreError::NoContainer) => return Err(StoreError::Conflict(record.created)),
                updated => updated.map(|()| (record, false))?,
            },
            None => {
                let (info, is_new) = self.create_container(account, name, policy, headers).await?;
                (info.directory, is_new)
            }
        };
        if reserved {
            self.release_policy(account, name, policy).await;
        }
        if has_policy(&record, policy) { Ok(is_new) } else { Err(StoreError::Conflict(record.created)) }
    }

    /// Deletes an empty container and its incomplete multipart uploads, and releases its name.
    #[doc(hidden)]
    pub async fn delete_bucket(self: &Arc<Self>, account: &str, name: &str) -> Result<(), StoreError> {
        if self
            .find_bucket(account, name)
            .await
            .is_ok_and(|bucket| bucket.is_some_and(|bucket| is_importing(&bucket)))
        {
            return Err(StoreError::Refused(
                "The bucket cannot be deleted until its import is finished.".into(),
            ));
        }
        let (store, account, name) = (self.clone(), account.to_owned(), name.to_owned());
        self.finish_even_if_dropped(async move {
            store.delete_and_release(&account, &name).await?;
            if let Err(error) = store.discard_uploads(&account, &name).await {
                let advice = "create and delete the bucket again to free them";
                tracing::warn!(account, bucket = name, %error, "failed to remove a deleted bucket's uploads; {advice}");
            }
            Ok(())
        })
        .await
    }

    /// Makes sure that a bucket has the hidden container `(account, name)`. The caller holds no lock.
    #[doc(hidden)]
    pub async fn ensure_hidden(
        &self,
        bucket: (&str, &str),
        (account, name): (&str, &str),
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        if !self.create_hidden(account, name, policy).await? {
            return Ok(());
        }
        // A deletion removes the bucket and then looks for the hidden container, so one of the two sees the other.
        match self.own_directory(bucket.0, bucket.1).await {
            Ok(info) if info.directory.policy == policy => Ok(()),
            Ok(_) | Err(StoreError::NoContainer) => {
                self.remove_if_empty(account, name).await?;
                Err(StoreError::NoContainer)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns false if it exists. An empty one with the storage policy of an earlier bucket is replaced.
    #[doc(hidden)]
    pub async fn create_hidden(
        &self,
        account: &str,
        name: &str,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let on_majority = self.is_on_majority(account, name, policy).await;
        if on_majority == Ok(true) {
            return Ok(false);
        }
        match self.own_directory(account, name).await {
            // An `available` container needs no majority.
            Ok(info) if info.directory.policy == policy && on_majority.is_err() => return Ok(false),
            // A concurrent or failed creation has not reached enough replicas to take listing entries.
            Ok(info) if info.directory.policy == policy => {}
            Ok(_) => self.remove_if_empty(account, name).await?,
            Err(StoreError::NoContainer) => {}
            Err(error) => return Err(error),
        }
        self.create_container(account, name, policy, Vec::new()).await.map(|_| true)
    }

    #[boxed]
    async fn is_on_majority(
        &self,
        account: &str,
        name: &str,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let key = self.map().container(&format!("{account}/{name}"));
        let ask = |_, replica: Replica| async move { replica.node.read_directory(replica.device, key).await };
        let read = || async {
            let replicas = self.map().container_replicas(key);
            Ok(quorum::read(&replicas, ask).await?)
        };
        let answers = self.by_newest_map(read).await?;
        let mut records = answers.iter().map(|(_, info)| info.as_ref().map(|info| &info.directory));
        Ok(records.all(|record| record.is_some_and(|record| record.exists() && record.policy == policy)))
    }

    async fn remove_if_empty(&self, account: &str, name: &str) -> Result<(), StoreError> {
        match Box::pin(self.remove_container(account, name)).await {
            Ok(_) | Err(StoreError::NoContainer | StoreError::NotEmpty) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn record_or_tombstone(
        &self,
        account: &str,
        name: &str,
    ) -> Result<Option<Directory>, StoreError> {
        let key = self.map().container(&format!("{account}/{name}"));
        let read = || async {
            let replicas = self.map().container_replicas(key);
            self.undisputed(&replicas, key).await
        };
        Ok(self.by_newest_map(read).await?.map(|info| info.directory))
    }

    /// A setting that raced with the deletion can be newer than it, and would apply to the next bucket. Its removal
    /// gets the next timestamp, and so cannot overwrite a setting of a bucket that another node has just created.
    async fn clear_late_headers(
        &self,
        account: &str,
        name: &str,
        mut tombstone: Directory,
    ) -> Result<(), StoreError> {
        let (key, path) = (self.map().container(&tombstone.name), tombstone.name.clone());
        // Older releases write no intents, and a quorum read can miss a setting that is on a single replica.
        let replicas = self.map().container_replicas(key);
        let reads =
            replicas.iter().map(|one| timeout(LATE_REPLICA, one.node.read_directory(one.device, key)));
        for info in join_all(reads).await.into_iter().filter_map(|read| read.ok()?.ok()?) {
            tombstone = tombstone.merge(info.directory);
        }
        for (header, held) in std::mem::take(&mut tombstone.headers) {
            let header = match header.strip_prefix(INTENT) {
                Some(intended) => intended.to_owned(),
                None if header == BOUNDS || held.value.is_empty() => continue,
                None => header,
            };
            let empty = HeaderValue { value: String::new(), timestamp: Timestamp::ZERO };
            let removal = tombstone.headers.entry(header).or_insert(empty);
            removal.timestamp = removal.timestamp.max(held.timestamp.just_after());
        }
        if tombstone.exists() || tombstone.headers.is_empty() {
            return Ok(());
        }
        // The settings may be those of a bucket that another node has created since.
        if self.record_or_tombstone(account, name).await?.is_some_and(|bucket| bucket.exists()) {
            return Ok(());
        }
        self.change(key, &path, DirectoryChange::Merge(Box::new(tombstone))).await.map(drop)
    }

    /// Removes the uploads and parts of a bucket that does not exist. Upload IDs are never reused, so what was listed
    /// before the bucket was seen missing cannot belong to a later bucket.
    async fn discard_uploads(self: &Arc<Self>, owner: &str, name: &str) -> Result<(), StoreError> {
        for account in [format!("{UPLOADS}{owner}"), format!("{PARTS}{owner}")] {
            let policy = match self.own_directory(&account, name).await {
                Ok(info) => info.directory.policy,
                Err(StoreError::NoContainer) => continue,
                Err(error) => return Err(error),
            };
            let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
            loop {
                let page = match self.list_objects(&account, name, query.clone()).await {
                    Err(StoreError::NoContainer) => break,
                    page => page?,
                };
                if self.record_or_tombstone(owner, name).await?.is_some_and(|bucket| bucket.exists()) {
                    return Ok(());
                }
                let paths = page.entries.iter().map(|entry| ObjectPath::new(&account, name, entry.name()));
                let deletes: Vec<_> = paths.map(|path| self.discard_entry(path, policy)).collect();
                stream::iter(deletes).buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await?;
                query.marker = page.entries.last().map(|entry| entry.name().to_owned());
                if !page.truncated {
                    break;
                }
            }
            self.remove_if_empty(&account, name).await?;
        }
        Ok(())
    }

    async fn discard_entry(
        self: &Arc<Self>,
        path: ObjectPath,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        match self.delete_object(&path, policy, Precondition::None).await {
            Ok(_) | Err(StoreError::NoObject | StoreError::NoContainer) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
