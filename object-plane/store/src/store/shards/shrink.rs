//! Merging: of two small neighbours the second takes the names of the first, by the same steps as a split.
//!
//! The first one keeps bounds without a name in them until nothing is left at any of its replicas, and is then
//! removed. A row that was left at one which was away for long is never shown again: the second directory never had the
//! names before (see [`kodiak_storage_api::ShardMap::merge`]), and of the first one only the names are read that were its
//! own at the end.

use std::collections::HashMap;

use kodiak_storage_api::{DirectoryInfo, Entry, Home, ListQuery, Mode, NameRange, Replica, ShardMap};

use super::keep::Whose;
use super::{ATTEMPTS, Newest, Part, shard_of, shards_account};
use crate::store::{Store, StoreError, quorum};

/// Shards of one page of their account.
const PAGE: usize = 1000;
/// Merges of one listing in one go.
const AT_ONCE: usize = 8;

impl Store {
    /// Merges small parts of a listing, and copies their rows.
    pub(super) async fn shrink(&self, path: &str, rows: u64) -> Result<(), StoreError> {
        for _ in 0..AT_ONCE {
            if !self.merge_parts(path, rows).await? {
                return Ok(());
            }
            self.finish_moves(path).await?;
        }
        Ok(())
    }

    /// Merges two neighbours of a listing that have together at most half of `rows` rows, if there are any. Whether
    /// there were. The container's own directory is not merged.
    pub async fn merge_parts(&self, path: &str, rows: u64) -> Result<bool, StoreError> {
        for _ in 0..ATTEMPTS {
            let Newest { map, stored, info } = self.newest_map(path).await?;
            let strict = self.map().mode(info.directory.policy)? == Mode::Strict;
            if map.ranges.len() < 3 || map.closing || !strict {
                return Ok(false);
            }
            let told = self.sizes(path).await?;
            let size = |home: Home| told.get(&home).copied().unwrap_or(u64::MAX);
            let small = map.ranges.windows(2).filter_map(|pair| {
                let pair = [pair[0].home, pair[1].home];
                (size(pair[0]).saturating_add(size(pair[1])) <= rows / 2).then_some(pair)
            });
            let mut merges =
                small.filter_map(|pair| Some((pair, map.merge(pair[1], self.clock.now()).ok()?)));
            let Some((pair, next)) = merges.next() else { return Ok(false) };
            // What the account was told may be old.
            let parts = pair.map(|home| self.part(path, home, map.since(home).unwrap_or_default()));
            if self.rows_of(&parts[0]).await? + self.rows_of(&parts[1]).await? > rows / 2 {
                return Ok(false);
            }
            self.install(path, &map).await?;
            if self.swap_map(path, stored, &next).await? {
                tracing::info!(path, ranges = next.ranges.len(), "merged two shard ranges");
                metrics::counter!("kodiak_listing_merges_total").increment(1);
                self.learn_map(path).await?;
                return Ok(true);
            }
        }
        Err(StoreError::lost_race())
    }

    /// Rows of a listing's shards, as their account was told.
    async fn sizes(&self, path: &str) -> Result<HashMap<Home, u64>, StoreError> {
        let mut sizes = HashMap::new();
        let Some(account) = shards_account(path) else { return Ok(sizes) };
        let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
        loop {
            let page = self.list_all_containers(&account, query.clone()).await?;
            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                let Entry::Row(row) = entry else { continue };
                sizes.extend(shard_of(&row.name).map(|id| (Home::Shard(id), row.objects)));
            }
            if !page.truncated || query.marker.is_none() {
                return Ok(sizes);
            }
        }
    }

    /// Rows of a directory, as the fullest of a majority of its replicas has them.
    async fn rows_of(&self, part: &Part) -> Result<u64, StoreError> {
        let key = part.key;
        let ask = |_, replica: Replica| async move { replica.node.read_directory(replica.device, key).await };
        let infos = quorum::read(&part.replicas, ask).await?;
        Ok(infos.into_iter().filter_map(|(_, info)| Some(info?.stats.rows)).max().unwrap_or(0))
    }

    /// Looks after the directories of a listing that have no names any more: what is left at their replicas is brought
    /// home, and where nothing is left at any, the directory goes.
    pub(super) async fn clear_left(
        &self,
        path: &str,
        map: &ShardMap,
        about: (&DirectoryInfo, Whose),
    ) -> Result<(), StoreError> {
        for left in &map.left {
            if map.moving().any(|(_, source)| source == left.home) {
                continue;
            }
            let part = self.part(path, left.home, left.since);
            self.bring_home(path, (&part, NameRange::default()), about).await?;
            let Some(account) = shards_account(path) else { continue };
            if !self.is_clean(&part).await {
                continue;
            }
            let Newest { map: newest, stored, .. } = self.newest_map(path).await?;
            if newest.closing || newest.left_by(left.home).is_none() {
                continue;
            }
            self.install(path, &newest).await?;
            // Before it goes: nobody who learns the map may find that it is missing.
            if self.swap_map(path, stored, &newest.without(left.home, self.clock.now())).await? {
                self.learn_map(path).await?;
                self.clear_shard(&account, path, left.home).await;
            }
        }
        Ok(())
    }

    /// Whether every replica of a directory has its bounds and no row.
    async fn is_clean(&self, part: &Part) -> bool {
        for replica in &part.replicas {
            let Ok(Some(info)) = replica.node.read_directory(replica.device, part.key).await else {
                return false;
            };
            if info.stats.rows > 0 || !self.is_fenced(replica, part).await {
                return false;
            }
        }
        true
    }
}
