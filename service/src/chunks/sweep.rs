//! Frees what nothing names.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Chunks, Parts, store};
use crate::clock::Timestamp;
use crate::error::Result;
use crate::objects::Objects;

/// How often it is looked whether there is something to free.
const SWEEP: Duration = Duration::from_secs(60);
/// From one audit to the next.
const AUDIT: Duration = Duration::from_secs(24 * 3600);
/// From the start to the first audit.
const FIRST_AUDIT: Duration = Duration::from_secs(3600);
/// Objects that are deleted at once.
const AT_ONCE: usize = 8;

impl Chunks {
    /// Frees what was let go, until `stop` changes. Any number of processes may do it side by side.
    pub fn background(self, mut stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        // A pass may end at any point, and must not delay a shutdown while it waits for the database.
        Box::pin(async move {
            tokio::select! {
                _ = stop.changed() => {}
                () = self.keep_free() => {}
            }
        })
    }

    async fn keep_free(self) {
        let mut turns = tokio::time::interval(SWEEP);
        let mut audits = tokio::time::interval_at(Instant::now() + FIRST_AUDIT, AUDIT);
        loop {
            let done = tokio::select! {
                _ = audits.tick() => self.report_unlisted().await.map(drop),
                _ = turns.tick() => {
                    // Nodes that start together would otherwise all delete the same chunks.
                    turns.reset_after(SWEEP.mul_f64(rand::random_range(0.5..1.0)));
                    self.sweep(Timestamp::now()).await
                }
            };
            if let Err(error) = done {
                tracing::warn!(%error, "failed to delete unreferenced chunks");
            }
        }
    }

    /// Frees what is to be freed at a time. A store that does not answer holds up no other one.
    pub async fn sweep(&self, now: Timestamp) -> Result<()> {
        let Parts { db, stores, settings, .. } = &*self.0;
        self.check_database().await?;
        while db.group(now, |now, db| Box::pin(store::unname(db, *now))).await? {}
        let before = now.before(Duration::from_secs(settings.free_after));
        let mut done = self.sweep_journals().await;
        for (name, objects) in stores {
            done = done.and(self.free((name, &**objects), before).await);
        }
        done
    }

    async fn free(&self, (name, objects): (&str, &dyn Objects), before: Timestamp) -> Result<()> {
        loop {
            let freed = store::freed(&mut *self.0.db.read().await?, name, before).await?;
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
