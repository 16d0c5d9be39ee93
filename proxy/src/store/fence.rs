//! Rewrites a container's headers without losing a concurrent change.
//!
//! The newest timestamp wins for each header, so headers that are read and then written back would overwrite a change
//! in between. A fence is an empty write to a majority. A change that is older than the fence is either in its
//! responses, or sees the fence and is sent again with a newer timestamp. The rewrite carries the fence's timestamp,
//! so every change that it does not know wins over it.

use kodiak_storage_api::{BOUNDS, Directory, DirectoryChange, DirectoryWrite, Replica, Timestamp};

use super::{Store, StoreError, quorum};

/// Its value is always empty, so only its timestamp is stored.
const HEADER: &str = "x-container-sysmeta-fence";

/// A container's record, with every acknowledged change that is older than `at`.
pub(super) struct Fence {
    pub(super) record: Directory,
    pub(super) at: Timestamp,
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
        let name = &fence.record.name;
        let (key, timestamp) = (self.map().container(name), fence.at);
        let change = DirectoryChange::Create { policy: fence.record.policy, headers };
        let write = |_, replica: Replica| {
            let write = DirectoryWrite { key, name: name.clone(), timestamp, change: change.clone() };
            async move { replica.node.write_directory(replica.device, write).await }
        };
        let write_all = || async {
            let replicas = self.map().container_replicas(key);
            Ok(quorum::write(replicas, write).await?)
        };
        self.by_newest_map(write_all).await.map(drop)
    }

    /// Undoes a deletion that is older than the fence. A deletion drops the headers, so all are written again.
    pub(super) async fn undelete(&self, fence: &Fence) -> Result<(), StoreError> {
        let headers = fence.record.headers.iter().filter(|(name, _)| *name != BOUNDS);
        self.write_at(fence, headers.map(|(name, held)| (name.clone(), held.value.clone())).collect()).await
    }
}
