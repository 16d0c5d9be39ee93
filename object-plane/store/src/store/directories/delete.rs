//! Deletes containers, and rolls a deletion back if the container was not empty after all.

use std::time::Duration;

use kodiak_storage_api::{
    Directory, DirectoryChange, DirectoryKey, DirectoryWrite, ListQuery, Mode, NodeError, Replica, Timestamp,
};

use super::merge;
use super::undo::needs_undo_record;
use crate::boxed;
use crate::store::error::unwritten;
use crate::store::fence::Fence;
use crate::store::{Store, StoreError, Versioning, Weakness, quorum};

/// Times a replica is looked at again that has rows, and how long after.
const EMPTY_LOOKS: usize = 5;
const EMPTY_PAUSE: Duration = Duration::from_millis(50);

impl Store {
    /// Deletes an empty container that has no versions either.
    pub async fn delete_container(&self, account: &str, container: &str) -> Result<(), StoreError> {
        // A deletion that fails is undone.
        self.by_newest_map(|| self.delete_container_by_map(account, container)).await
    }

    async fn delete_container_by_map(&self, account: &str, container: &str) -> Result<(), StoreError> {
        let info = self.container(account, container).await?;
        if Versioning::of(&info.directory) != Versioning::Never {
            // Versioned writes fail while the container of versions is gone, so it stays if objects are known.
            let first = ListQuery { limit: 1, ..ListQuery::default() };
            if info.stats.rows > 0 && !self.list_objects(account, container, first).await?.entries.is_empty()
            {
                return Err(StoreError::NotEmpty);
            }
            self.delete_versions_container(account, container).await?;
        }
        let deleted = self.remove_container(account, container).await?;
        self.settle_deletion(account, container, &deleted).await
    }

    /// Deletes a container if it has no rows, and returns what would undo that.
    #[doc(hidden)]
    pub async fn remove_container(&self, account: &str, container: &str) -> Result<Fence, StoreError> {
        let path = format!("{account}/{container}");
        let key = self.map().container(&path);
        let mut lock = self.locks.lock(key.hash).await;
        let deleted = match self.delete_empty(key, &path, DirectoryChange::Delete).await {
            Err(NodeError::Moved) => {
                // Its listing is split: the shards have locks too.
                drop(lock);
                let deleted = self.delete_split(&path).await?;
                lock = self.locks.lock(key.hash).await;
                deleted
            }
            done => done?,
        };
        let replicas = self.map().container_replicas(key).len();
        let (shown, ()) =
            tokio::join!(self.show_container(account, container), self.outlast_leases(replicas));
        drop(lock);
        shown.map(|()| deleted)
    }

    /// Deletes a directory that has no rows. Each replica looks for itself: an acknowledged row is at a
    /// majority, so one of any majority refuses. What a minority has deleted is made again.
    #[boxed]
    pub(in crate::store) async fn delete_empty(
        &self,
        key: DirectoryKey,
        path: &str,
        change: DirectoryChange,
    ) -> Result<Fence, NodeError> {
        let replicas = self.map().container_replicas(key);
        let info = self.directory(&replicas, key).await?;
        let info = info.filter(|info| info.directory.exists()).ok_or(NodeError::NoDirectory)?;
        let available = self.map().mode(info.directory.policy)? == Mode::Available;
        // Of a container that is `available` one replica may know rows that no other does: all are asked first.
        if available {
            self.require_empty(&replicas, key).await?;
        }
        let (timestamp, mut fence) = self.prepare_deletion(info.directory, replicas.len()).await?;
        let write = |_, replica: Replica| {
            let write = DirectoryWrite { key, name: path.to_owned(), timestamp, change: change.clone() };
            async move { replica.node.write_directory(replica.device, write).await }
        };
        let needed = if available { replicas.len() } else { quorum::majority(replicas.len()) };
        let (done, errors) = quorum::write_all(replicas.clone(), write).await;
        if done.len() >= needed {
            // Changes that came between the fence and the deletion.
            let late = merge(done.into_iter().map(|(info, _)| info));
            fence.record.headers.extend(late.into_iter().flat_map(|info| info.directory.headers));
            return Ok(fence);
        }
        let harmless = |error: &NodeError| {
            matches!(error, NodeError::NotEmpty | NodeError::NoDirectory | NodeError::Moved)
        };
        let undone = self.weakness != Weakness::MinorityDeletes;
        if undone
            && (!done.is_empty() || !errors.iter().all(harmless))
            && let Err(error) = self.undelete(&fence).await
        {
            tracing::warn!(container = path, %error, "failed to roll back a rejected delete on some replicas");
        }
        let error = unwritten(errors, replicas.len());
        if error == NodeError::NotEmpty {
            self.drop_undo_record(&fence).await;
        }
        Err(error)
    }

    /// The timestamp of a deletion, and a newer fence at which it can be undone. The deletion is newer than all the
    /// headers, so that none is left when the container is created again.
    async fn prepare_deletion(
        &self,
        record: Directory,
        replicas: usize,
    ) -> Result<(Timestamp, Fence), NodeError> {
        self.clock.observe(record.newest());
        let begun = self.clock.now();
        let unfenced = |record| Ok((begun, Fence { record, at: begun.just_after() }));
        if replicas == 1 && !needs_undo_record(&record.name) {
            return unfenced(record);
        }
        let fenced = async {
            let fence = self.fence(&record.name).await?;
            self.write_undo_record(&fence).await.map(|()| fence)
        };
        match fenced.await {
            Ok(fence) => {
                let changes = fence.record.headers.values().map(|held| held.timestamp);
                let older = changes.chain([fence.record.created]).filter(|at| *at < fence.at);
                Ok((older.fold(begun, Timestamp::max), fence))
            }
            // Full devices accept deletions, but no change that could be lost.
            Err(StoreError::Full) => unfenced(record),
            Err(StoreError::NoContainer) => Err(NodeError::NoDirectory),
            Err(StoreError::NotEmpty) => Err(NodeError::NotEmpty),
            Err(StoreError::OldMap) => Err(NodeError::OldMap),
            Err(error) => Err(NodeError::Unavailable(error.to_string())),
        }
    }

    /// An error unless every replica answers that it has no row. One may be about to get the last tombstone.
    async fn require_empty(&self, replicas: &[Replica], key: DirectoryKey) -> Result<(), NodeError> {
        for replica in replicas {
            let mut looks = 0;
            while let Some(info) = replica.node.read_directory(replica.device, key).await?
                && info.stats.rows > 0
            {
                looks += 1;
                if looks > EMPTY_LOOKS {
                    return Err(NodeError::NotEmpty);
                }
                tokio::time::sleep(EMPTY_PAUSE).await;
            }
        }
        Ok(())
    }
}
