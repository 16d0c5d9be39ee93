//! Reads the queue of changes. Its entries are named by time, so a reader can skip the tombstones of the earlier ones.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{ObjectPath, PolicyIndex, Timestamp};
use kodiak_store::store::transfer::{Change, entry_name};
use kodiak_store::store::{Precondition, Store, StoreError};
use tokio::time::{Instant, sleep};

use super::Replication;
use super::feed::{CHANGES, entry_time};
use crate::decode;
use crate::job::{Job, State};
use crate::pass::Problem;
use crate::table::Table;

/// How far before the oldest known entry a reader starts, in microseconds. Clocks differ and writes take time.
const OVERLAP: u64 = 1_000_000;
/// The same for a report.
pub(super) const MINUTE: u64 = 60_000_000;
const RECOUNT: Duration = Duration::from_secs(1);
/// The last of the doubling waits for a change's own coordinator.
const LAST_WAIT: Duration = Duration::from_millis(2560);
const DROPPED_AT_ONCE: usize = 256;
const CONCURRENT_ENTRIES: usize = 16;

pub(super) struct Cursor {
    table: Table,
    oldest: u64,
    overlap: u64,
    counted: Instant,
}

impl Cursor {
    pub(super) fn new(table: Table, state: &State) -> Cursor {
        Cursor { table, oldest: state.cursor, overlap: OVERLAP, counted: Instant::now() }
    }

    /// The first entries. While the queue's count shows that some are missing, each second looks further back.
    pub(super) async fn first(&mut self, store: &Store, limit: usize) -> Result<Vec<String>, StoreError> {
        let (now, is_due) = (store.clock().wall_micros(), self.counted.elapsed() >= RECOUNT);
        let count = if is_due { Some(self.table.stats(store).await?.rows) } else { None };
        let overlap = if is_due { self.overlap } else { OVERLAP };
        let names = entries(store, &self.table, self.oldest.saturating_sub(overlap), limit).await?;
        self.oldest = names.first().map_or(now, |first| entry_time(first).min(now));
        if let Some(count) = count {
            let is_short = names.len() < limit && (names.len() as u64) < count;
            self.overlap = if is_short && overlap < now { overlap * 4 } else { OVERLAP };
            self.counted = Instant::now();
        }
        Ok(names)
    }
}

pub(crate) struct Backlog {
    pub(crate) state: State,
    pub(crate) changes: u64,
    pub(crate) oldest_seconds: u64,
    pub(crate) failed: u64,
    pub(crate) failures: Vec<Problem>,
    /// Microseconds since 1970.
    pub(super) first_entry: Option<u64>,
}

async fn entries(store: &Store, table: &Table, from: u64, limit: usize) -> Result<Vec<String>, StoreError> {
    let marker = entry_name(Timestamp::from_micros(from, 0));
    Ok(table.rows(store, Some(marker), limit).await?.into_iter().map(|row| row.name).collect())
}

impl Job {
    /// Reads the queue, the pass and the retries in the order in which work moves, so that it misses none.
    pub(crate) async fn backlog(&self, replication: &Replication) -> Result<Backlog, StoreError> {
        let from = self.read().await?.0.cursor.saturating_sub(MINUTE);
        let first_entry =
            entries(&self.store, &self.id.queue(), from, 1).await?.first().map(|name| entry_time(name));
        let changes = self.id.queue().stats(&self.store).await?.bytes.max(first_entry.is_some().into());
        let (mut state, _) = self.read().await?;
        state.follow(replication);
        state.follow_restrictions(self.restrictions().await?.as_deref(), self.store.clock().wall_micros());
        let (failed, failures, first_failure) = self.failures().await?;
        let oldest =
            [first_entry, state.due_pass().map(|pass| pass.since), first_failure].into_iter().flatten().min();
        let oldest_seconds =
            oldest.map_or(0, |oldest| self.store.clock().wall_micros().saturating_sub(oldest) / 1_000_000);
        Ok(Backlog { state, changes, oldest_seconds, failed, failures, first_entry })
    }

    /// `None` if the entry is listed but not readable yet, or no longer.
    pub(super) async fn changes(&self, name: &str) -> Result<Option<Vec<Change>>, StoreError> {
        let queue = self.id.queue();
        if let Some(entry) = queue.get(&self.store, name).await? {
            return decode(entry.header(CHANGES).unwrap_or("").as_bytes()).map(Some);
        }
        if self.store.clock().wall_micros().abs_diff(entry_time(name)) > 10 * OVERLAP {
            Box::pin(self.store.list_object(&queue.path(name), queue.policy)).await?;
        }
        Ok(None)
    }

    /// Returns when the change has taken effect or never will.
    pub(super) async fn decide(&self, policy: PolicyIndex, change: &Change) -> Result<(), StoreError> {
        let (account, bucket) = self.names();
        let (path, mut wait) = (ObjectPath::new(account, bucket, &change.key), Duration::from_millis(10));
        while self.store.own_key(&path, policy).await?.origin() == change.replaces {
            if wait > LAST_WAIT {
                return Box::pin(self.store.fence_key(&path, policy, change.replaces)).await;
            }
            sleep(wait).await;
            wait *= 2;
        }
        Ok(())
    }

    /// Replaces the oldest entries by a pass. Returns whether there were any.
    pub(super) async fn drop_entries(
        &self,
        policy: PolicyIndex,
        cursor: &mut Cursor,
    ) -> Result<bool, StoreError> {
        // The pass must start after the changes.
        let decide = |name: String| async move {
            let Some(changes) = self.changes(&name).await? else { return Ok(None) };
            futures_util::future::try_join_all(changes.iter().map(|change| self.decide(policy, change)))
                .await?;
            Box::pin(self.keep_withdrawals(&name, changes)).await?;
            Ok::<_, StoreError>(Some(name))
        };
        let names = stream::iter(cursor.first(&self.store, DROPPED_AT_ONCE).await?);
        let decided: Vec<_> = names.map(decide).buffered(CONCURRENT_ENTRIES).boxed().try_collect().await?;
        let decided: Vec<String> = decided.into_iter().flatten().collect();
        let Some(since) = decided.first().map(|name| entry_time(name)) else { return Ok(false) };
        self.update(|state| state.resync(since)).await?;
        let remove = |name: String| async move {
            self.id.queue().remove(&self.store, &name, Precondition::None).await
        };
        stream::iter(decided)
            .map(remove)
            .buffer_unordered(4 * CONCURRENT_ENTRIES)
            .boxed()
            .try_collect::<()>()
            .await?;
        Ok(true)
    }
}
