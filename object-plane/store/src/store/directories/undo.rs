//! Rolls back the deletion of a bucket that got versions meanwhile, even if the deleting proxy crashes.
//!
//! A name whose newest version is a delete marker has no listing entry, so the bucket's replicas cannot refuse the
//! deletion. The proxy checks the container of versions afterwards. Until it has, the tombstone holds an undo record:
//! one header with all the bucket's settings, at the fence's timestamp, which is newer than the deletion.

use std::collections::BTreeMap;

use kodiak_storage_api::{Directory, DirectoryChange, HeaderValue, Timestamp};

use crate::store::fence::{Fence, UNDO};
use crate::store::versions::versions_container;
use crate::store::{Store, StoreError, Versioning};

/// Internal accounts and hidden containers have no versions.
pub(super) fn needs_undo_record(path: &str) -> bool {
    !path.starts_with(['\0', '.']) && !path.contains("/\0")
}

impl Store {
    pub(super) async fn write_undo_record(&self, fence: &Fence) -> Result<(), StoreError> {
        if !needs_undo_record(&fence.record.name) {
            return Ok(());
        }
        let settings = fence.headers().filter(|(_, value)| !value.is_empty());
        let saved = serde_json::Value::from_iter(settings).to_string();
        let change = DirectoryChange::Update { headers: vec![(UNDO.into(), saved)] };
        self.write_record(&fence.record.name, fence.at, change).await.map(drop)
    }

    /// A record that stays after a failure has no effect unless the bucket is deleted and has versions.
    pub(super) async fn drop_undo_record(&self, fence: &Fence) {
        let name = &fence.record.name;
        if !needs_undo_record(name) {
            return;
        }
        let removal = HeaderValue { value: String::new(), timestamp: fence.at.just_after() };
        // A tombstone accepts only a merge.
        let change = DirectoryChange::Merge(Box::new(Directory {
            name: name.clone(),
            created: Timestamp::ZERO,
            deleted: Timestamp::ZERO,
            policy: fence.record.policy,
            headers: [(UNDO.to_owned(), removal)].into(),
        }));
        if let Err(error) = self.write_record(name, fence.at, change).await {
            tracing::warn!(container = name, %error, "failed to remove the undo record of a deletion");
        }
    }

    /// Ends a deletion that a majority has accepted. Fails with [`StoreError::NotEmpty`] if it was rolled back.
    pub(super) async fn settle_deletion(
        &self,
        account: &str,
        container: &str,
        deleted: &Fence,
    ) -> Result<(), StoreError> {
        let versions = match Versioning::of(&deleted.record) {
            Versioning::Never => Ok(()),
            _ => self.delete_versions_container(account, container).await,
        };
        let settled = match versions {
            Ok(()) | Err(StoreError::NoContainer) => Ok(()),
            Err(StoreError::NotEmpty) if self.roll_back(account, container, deleted).await? => {
                Err(StoreError::NotEmpty)
            }
            Err(StoreError::NotEmpty) => Ok(()),
            Err(error) => return Err(error),
        };
        self.drop_undo_record(deleted).await;
        settled
    }

    /// Returns false if the versions are those of a new bucket.
    async fn roll_back(&self, account: &str, container: &str, deleted: &Fence) -> Result<bool, StoreError> {
        match self.own_directory(account, container).await {
            Ok(info) if info.directory.created != deleted.at => return Ok(false),
            // Another proxy may have begun the same rollback.
            Ok(_) | Err(StoreError::NoContainer) => self.undelete(deleted).await?,
            Err(error) => return Err(error),
        }
        self.show_container(account, container).await.map(|()| true)
    }

    /// Settles the bucket's deletion if its proxy has not. Fails with [`StoreError::NotEmpty`] if the bucket is back.
    pub(in crate::store) async fn resume_deletion(
        &self,
        account: &str,
        name: &str,
    ) -> Result<(), StoreError> {
        let tombstone = self.record_or_tombstone(account, name).await?.filter(|record| !record.exists());
        let Some(mut record) = tombstone else { return Ok(()) };
        let Some(undo) = record.headers.remove(UNDO).filter(|undo| !undo.value.is_empty()) else {
            return Ok(());
        };
        let saved: BTreeMap<String, String> = serde_json::from_str(&undo.value)
            .map_err(|error| StoreError::Corrupt(format!("{UNDO} of {}: {error}", record.name)))?;
        for (header, value) in saved {
            // A header in the tombstone is newer than the saved one.
            record.headers.entry(header).or_insert(HeaderValue { value, timestamp: undo.timestamp });
        }
        self.settle_deletion(account, name, &Fence { record, at: undo.timestamp }).await
    }

    /// If `path` is a container of versions, settles the deletion of its bucket. Background workers call this some
    /// minutes after each change of its totals.
    pub(in crate::store) async fn resume_deletion_of_owner(&self, path: &str) -> Result<(), StoreError> {
        let Some((account, container)) = path.split_once('/') else { return Ok(()) };
        let Some(bucket) = container.strip_prefix(&versions_container("")) else { return Ok(()) };
        match self.resume_deletion(account, bucket).await {
            Err(StoreError::NotEmpty) => {
                tracing::warn!(
                    account,
                    bucket,
                    "rolled back an interrupted deletion: the bucket has versions"
                );
                Ok(())
            }
            Err(StoreError::NoAccount) => Ok(()),
            resumed => resumed,
        }
    }
}
