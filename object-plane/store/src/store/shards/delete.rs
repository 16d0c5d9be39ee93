//! Deleting a container whose listing is split.
//!
//! All its directories are closed first, each replica looking for itself whether it has rows, by the same rule
//! as for a container in one piece. When a majority of each has none and takes none, the container is deleted,
//! at replicas that are still closed by just that map. Otherwise they are opened again, by a newer one.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kodiak_storage_api::{DirectoryChange, Home, ListQuery, NodeError, ShardMap, Timestamp, Version};

use super::grow::age;
use super::{ATTEMPTS, Newest, POLICY, home_path, is_stored, map_path, shards_account};
use crate::store::fence::Fence;
use crate::store::register::{Draft, Register};
use crate::store::{Store, StoreError, quorum};

/// Another deletion may be under way for so long.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(30);

impl Store {
    /// Deletes a container that has no rows anywhere; [`StoreError::NotEmpty`] otherwise.
    pub(in crate::store) fn delete_split<'s>(
        &'s self,
        path: &'s str,
    ) -> BoxFuture<'s, Result<Fence, StoreError>> {
        self.close_and_delete(path).boxed()
    }

    async fn close_and_delete(&self, path: &str) -> Result<Fence, StoreError> {
        let key = self.map().container(path);
        for _ in 0..ATTEMPTS {
            let Newest { map, info, .. } = self.newest_map(path).await?;
            if map.version == Timestamp::ZERO {
                return Ok(self.delete_empty(key, path, DirectoryChange::Delete).await?);
            }
            if map.closing {
                if age(map.version, self.clock.wall_micros()) < PATIENCE {
                    return Err(StoreError::Unavailable("the container is being deleted".into()));
                }
                self.reopen(path, &info).await?;
                continue;
            }
            self.install(path, &map).await?;
            if self.has_objects(path).await? {
                return Err(StoreError::NotEmpty);
            }
            // What is on its way counts where it was.
            if !self.finish_moves(path).await? {
                return Err(StoreError::Unavailable("a shard range is being moved: try again".into()));
            }
            let Newest { map, stored, .. } = self.newest_map(path).await?;
            if map.closing || map.moving().next().is_some() {
                continue;
            }
            let closed = map.closed(true, self.clock.now());
            if !self.swap_map(path, stored, &closed).await? {
                continue;
            }
            return match self.delete_closed(path, &closed).await {
                Ok(deleted) => self.clear_shards(path, &closed).await.map(|()| deleted),
                Err(error) => {
                    self.reopen(path, &info).await?;
                    Err(error)
                }
            };
        }
        Err(StoreError::lost_race())
    }

    /// Deletes a container of a deleted account, as [`Store::delete_split`] does, and as of the time at which the
    /// reaper deletes: what has begun a second life is newer. The account is looked at after the map was read
    /// which is closed: that one is not of a second life. What fails here is opened again by whoever looks after
    /// the listing, or finished by the next reaper.
    pub(in crate::store) async fn reap_split(
        &self,
        account: &str,
        path: &str,
        mark: Timestamp,
    ) -> Result<(), StoreError> {
        let key = self.map().container(path);
        for _ in 0..ATTEMPTS {
            let Newest { map, stored, info } = match self.newest_map(path).await {
                Err(StoreError::NoContainer) => return Ok(()),
                newest => newest?,
            };
            self.require_deleted(account).await?;
            let mut closed = map;
            if closed.version > Timestamp::ZERO && !closed.closing {
                self.install(path, &closed).await?;
                if self.has_objects(path).await? {
                    return Err(StoreError::NotEmpty);
                }
                if closed.moving().next().is_some() {
                    if !self.finish_moves(path).await? {
                        return Err(StoreError::Unavailable("a shard range is being moved".into()));
                    }
                    continue;
                }
                closed = closed.closed(true, self.clock.now());
                if !self.swap_map(path, stored, &closed).await? {
                    continue;
                }
            }
            let change = match closed.version {
                Timestamp::ZERO => DirectoryChange::Delete,
                version => {
                    self.install(path, &closed).await?;
                    DirectoryChange::Remove { closed: version }
                }
            };
            let replicas = self.map().container_replicas(key);
            let replicas = (replicas.as_slice(), quorum::majority(replicas.len()));
            let dated = (mark.max(info.directory.created), change);
            match self.remove_directory(replicas, key, path, dated).await {
                // Somebody has split it, or has opened it again.
                Err(NodeError::Moved) => continue,
                removed => removed?,
            }
            return self.clear_shards(path, &closed).await;
        }
        Err(StoreError::lost_race())
    }

    async fn has_objects(&self, path: &str) -> Result<bool, StoreError> {
        let Some((account, container)) = path.split_once('/') else { return Ok(false) };
        let first = ListQuery { limit: 1, ..ListQuery::default() };
        Ok(!self.list_stored(account, container, first).await?.entries.is_empty())
    }

    async fn delete_closed(&self, path: &str, map: &ShardMap) -> Result<Fence, StoreError> {
        self.install(path, map).await?;
        let key = self.map().container(path);
        let remove = DirectoryChange::Remove { closed: map.version };
        Ok(self.delete_empty(key, path, remove).await?)
    }

    /// Removes what is left of the listing of a container that was deleted.
    pub(super) async fn clear_shards(&self, path: &str, map: &ShardMap) -> Result<(), StoreError> {
        self.shards.forget(path);
        let register = Register::of(self, &map_path(path), POLICY)?;
        let swapped = register.swap(true, |seen| {
            is_stored(seen, map.version)?;
            Ok(Draft { version: Version::Deleted(Timestamp::ZERO), inline: Vec::new(), at: None })
        });
        match swapped.await {
            Ok(_) => {}
            // Another container of that name has one of its own.
            Err(StoreError::PreconditionFailed) => return Ok(()),
            Err(error) => return Err(error),
        }
        let Some(account) = shards_account(path) else { return Ok(()) };
        for home in map.ranges.iter().map(|range| range.home).chain(map.left.iter().map(|left| left.home)) {
            self.clear_shard(&account, path, home).await;
        }
        Ok(())
    }

    /// Removes a shard that has no names any more.
    pub(super) async fn clear_shard(&self, account: &str, path: &str, home: Home) {
        let Home::Shard(id) = home else { return };
        match self.remove_container(account, &id.to_string()).await {
            Ok(_) | Err(StoreError::NoContainer) => {}
            Err(error) => {
                let shard = home_path(path, home);
                tracing::warn!(shard, %error, "failed to delete an empty shard");
            }
        }
    }
}
