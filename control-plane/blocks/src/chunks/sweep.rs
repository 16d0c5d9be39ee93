//! Frees what nothing names.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Database, row};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::replica::ReplicaState;
use super::store::Unnamed;
use super::{Chunks, OWN, Parts, store};
use crate::objects::Objects;

/// How often it is looked whether there is something to free.
const SWEEP: Duration = Duration::from_secs(60);
/// From one audit to the next.
const AUDIT: Duration = Duration::from_secs(24 * 3600);
/// From the start to the first audit.
const FIRST_AUDIT: Duration = Duration::from_secs(3600);
/// Objects that are deleted at once.
const AT_ONCE: usize = 8;

/// Asks for a backup of the database. The response is false if there was no space for one, which deletions must free.
pub type BackupRequest = oneshot::Sender<bool>;

/// Keeps the sweeper from deleting chunks that the newest backup of the database uses.
struct BackupBarrier {
    requests: mpsc::Sender<BackupRequest>,
    /// That backup uses no chunk that was freed by this time.
    covered: Timestamp,
}

impl BackupBarrier {
    /// Returns when the chunks that were freed by `before` may be deleted.
    async fn pass(&mut self, db: &Database, before: Timestamp) -> Result<()> {
        if self.covered > Timestamp::now() {
            self.covered = Timestamp::default();
        }
        // Under the write lock, no transaction is about to commit an earlier time.
        let (mut db, now) = (db.write().await?, Timestamp::now());
        let sql = "SELECT id FROM chunks WHERE freed > $1 AND freed <= $2
                   AND (store = $3 OR store LIKE 'policy:%') LIMIT 1";
        let is_needed = row(&mut db, sql, values![self.covered, before, OWN]).await?.is_some();
        db.commit().await?;
        if is_needed {
            let (request, response) = oneshot::channel();
            // A request that is dropped fails below.
            let _ = self.requests.send(request).await;
            if response
                .await
                .map_err(|_| Error::Unavailable("The database must be backed up first.".into()))?
            {
                self.covered = now;
            }
        }
        Ok(())
    }
}

impl Chunks {
    /// Frees what was let go, until `stop` changes. Any number of processes may do it side by side.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        self.background_with_backups(None, stop)
    }

    /// Like [`Chunks::background`], for a database's only process. A chunk of the cloud's own store is deleted only after a
    /// backup of the database that does not use it. That takes at most one request in each `free_after`.
    pub fn background_with_backups(
        self,
        requests: Option<mpsc::Sender<BackupRequest>>,
        mut stop: watch::Receiver<bool>,
    ) -> BoxFuture<'static, ()> {
        let barrier = requests.map(|requests| BackupBarrier { requests, covered: Timestamp::default() });
        // A pass may end at any point, and must not delay a shutdown while it waits for the database.
        Box::pin(async move {
            let swept = Notify::new();
            tokio::select! {
                _ = stop.changed() => {}
                () = self.keep_free(barrier, &swept) => {}
                () = self.keep_reviewing(&swept) => {}
            }
        })
    }

    /// Runs beside the sweeper, because its check lists the store and must not delay recorded deletes.
    async fn keep_reviewing(&self, swept: &Notify) {
        loop {
            swept.notified().await;
            if let Err(error) = self.review_abandoned(Timestamp::now()).await {
                tracing::warn!(%error, "failed to check the chunks of unfinished uploads");
            }
        }
    }

    async fn keep_free(&self, mut barrier: Option<BackupBarrier>, swept: &Notify) {
        let mut turns = tokio::time::interval(SWEEP);
        let mut audits = tokio::time::interval_at(Instant::now() + FIRST_AUDIT, AUDIT);
        audits.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let done = tokio::select! {
                _ = audits.tick() => self.report_unlisted().await.map(drop),
                _ = turns.tick() => {
                    // Nodes that start together would otherwise all delete the same chunks.
                    turns.reset_after(SWEEP.mul_f64(rand::random_range(0.5..1.0)));
                    let done = self.sweep_with(Timestamp::now(), barrier.as_mut()).await;
                    swept.notify_one();
                    done
                }
            };
            if let Err(error) = done {
                tracing::warn!(%error, "failed to delete unreferenced chunks");
            }
        }
    }

    /// Frees what is to be freed at a time. A store that does not answer holds up no other one.
    pub async fn sweep(&self, now: Timestamp) -> Result<()> {
        let swept = self.sweep_with(now, None).await;
        swept.and(self.review_abandoned(now).await)
    }

    async fn sweep_with(&self, now: Timestamp, barrier: Option<&mut BackupBarrier>) -> Result<()> {
        let Parts { db, stores, settings, .. } = &*self.0;
        self.check_database().await?;
        self.sweep_replacements().await?;
        self.release_own_expired(now).await?;
        let deleted = self.unname_all(now).await?;
        let before = now.before(Duration::from_secs(settings.free_after));
        let mut done = self.delete_inventories(deleted).await.and(self.sweep_journals().await);
        if let Some(barrier) = barrier {
            barrier.pass(db, before).await?;
        }
        for (name, objects) in stores {
            done = done.and(self.free((name, &**objects), before).await);
        }
        for name in self.policy_stores().await? {
            done = done.and(self.free((&name, &*self.objects(&name)?), before).await);
        }
        done
    }

    /// Returns the deleted manifests that may have an inventory.
    pub(super) async fn unname_all(&self, now: Timestamp) -> Result<Vec<String>> {
        let mut deleted = Vec::new();
        loop {
            match self.0.db.group(now, |now, db| Box::pin(store::unname(db, *now))).await? {
                Unnamed::Nothing => return Ok(deleted),
                Unnamed::Some => {}
                Unnamed::Kept(id) => deleted.push(id),
            }
        }
    }

    async fn free(&self, (name, objects): (&str, &dyn Objects), before: Timestamp) -> Result<()> {
        loop {
            let mut freed =
                store::freed(&mut *self.0.db.read().await?, name, before, ReplicaState::Current).await?;
            if !freed.is_empty() && self.sync_replica_for_deletion().await? == ReplicaState::Behind {
                freed =
                    store::freed(&mut *self.0.db.read().await?, name, before, ReplicaState::Behind).await?;
            }
            if freed.is_empty() {
                return Ok(());
            }
            let names: Vec<String> = freed.iter().map(|chunk| self.name(chunk)).collect();
            let deleted = stream::iter(names).map(|name| async move { objects.delete(&name).await });
            deleted.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
            let ids: Vec<i64> = freed.iter().map(|chunk| chunk.id).collect();
            self.0.db.group(ids, |ids, db| Box::pin(store::forget(db, ids))).await?;
        }
    }
}
