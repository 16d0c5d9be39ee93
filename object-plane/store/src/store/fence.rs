//! Rewrites a container's headers without losing a concurrent change.
//!
//! The newest timestamp wins for each header, so headers that are read and then written back would overwrite a change
//! in between. A fence is an empty write to a majority. A change that is older than the fence is either in its
//! responses, or sees the fence and is sent again with a newer timestamp. The rewrite carries the fence's timestamp,
//! so every change that it does not know wins over it.

use kodiak_storage_api::{BOUNDS, Directory, DirectoryChange, DirectoryWrite, Replica, Timestamp};

use super::directories::{CHANGE_ATTEMPTS, merge};
use super::{Store, StoreError, Weakness, missing_record};
use crate::boxed;

/// Its value is always empty, so only its timestamp is stored.
const HEADER: &str = "x-container-sysmeta-fence";
/// Precedes a header's name. Its value is empty, and its timestamp is that of the header's last attempted update.
pub(super) const INTENT: &str = "x-container-sysmeta-intent-";
/// The settings of a bucket whose deletion may still be rolled back, as a JSON object.
pub(super) const UNDO: &str = "x-container-sysmeta-undo";

/// A container's record, with every acknowledged change that is older than `at`.
pub struct Fence {
    pub(super) record: Directory,
    pub(super) at: Timestamp,
}

impl Fence {
    /// The headers that a rollback writes again.
    pub(super) fn headers(&self) -> impl Iterator<Item = (String, String)> {
        let headers = self.record.headers.iter().filter(|(name, _)| *name != BOUNDS && *name != UNDO);
        headers.map(|(name, held)| (name.clone(), held.value.clone()))
    }
}

impl Store {
    /// Fences the container `ACCOUNT/NAME`.
    pub(super) async fn fence(&self, path: &str) -> Result<Fence, StoreError> {
        let change = DirectoryChange::Update { headers: vec![(HEADER.into(), String::new())] };
        let key = self.map().container(path);
        let record = self.change(key, path, change).await?.0.directory;
        Ok(Fence { at: record.newest(), record })
    }

    /// Sets headers as of the fence, and re-creates the container on replicas that deleted it before the fence.
    pub(super) async fn write_at(
        &self,
        fence: &Fence,
        headers: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let change = DirectoryChange::Create { policy: fence.record.policy, headers };
        self.write_record(&fence.record.name, fence.at, change).await.map(drop)
    }

    /// Undoes a deletion that is older than the fence. A deletion drops the headers, so all are written again.
    pub(super) async fn undelete(&self, fence: &Fence) -> Result<(), StoreError> {
        self.write_at(fence, fence.headers().collect()).await
    }

    /// Sets headers of a replicated container, after a majority has stored the intent to do so.
    ///
    /// An update that races with a deletion can end up on one replica alone. Its intents are then in the tombstone on
    /// a majority, so the next creation can override it without reaching that replica.
    pub(super) async fn update_with_intents(
        &self,
        path: &str,
        headers: Vec<(String, String)>,
    ) -> Result<(), StoreError> {
        let intents = headers.iter().map(|(name, _)| (format!("{INTENT}{name}"), String::new())).collect();
        let (announce, update) = (
            DirectoryChange::Update { headers: intents },
            DirectoryChange::Update { headers: headers.clone() },
        );
        for _ in 0..CHANGE_ATTEMPTS {
            let at = self.clock.now();
            let is_newer = |record: &Directory, name: &str| {
                record.headers.get(name).is_some_and(|held| held.timestamp > at)
            };
            let is_fenced =
                |record: &Directory| record.created.max(record.deleted) > at || is_newer(record, HEADER);
            let record = self.write_record(path, at, announce.clone()).await?;
            let is_stale = is_fenced(&record) || headers.iter().any(|(name, _)| is_newer(&record, name));
            if is_stale && self.weakness != Weakness::LostChanges {
                continue;
            }
            // A newer value that appears only now is that of a concurrent update, which may win.
            let record = self.write_record(path, at, update.clone()).await?;
            if !is_fenced(&record) {
                return Ok(());
            }
        }
        Err(StoreError::Unavailable("too many concurrent updates".into()))
    }

    /// Sends one change with this timestamp to a container's replicas, and returns the record of a majority.
    #[boxed]
    pub(super) async fn write_record(
        &self,
        path: &str,
        timestamp: Timestamp,
        change: DirectoryChange,
    ) -> Result<Directory, StoreError> {
        let key = self.map().container(path);
        let write = |_, replica: Replica| {
            let write = DirectoryWrite { key, name: path.to_owned(), timestamp, change: change.clone() };
            async move { replica.node.write_directory(replica.device, write).await }
        };
        let write_all = || async {
            let replicas = self.map().container_replicas(key);
            Ok(missing_record::write(replicas, key, write).await?)
        };
        let responses = self.by_newest_map(write_all).await?;
        let merged = merge(responses.into_iter().map(|(info, _)| info));
        let record = merged.ok_or_else(|| StoreError::Unavailable("no replica responded".into()))?.directory;
        self.clock.observe(record.newest());
        Ok(record)
    }
}
