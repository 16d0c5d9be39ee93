//! Frees what nothing names.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Chunks, OWN, Parts, store};
use crate::clock::Timestamp;
use crate::error::Result;
use crate::objects::Objects;

/// How often it is looked whether there is something to free.
const SWEEP: Duration = Duration::from_secs(60);
/// From one audit to the next.
const AUDIT: Duration = Duration::from_secs(24 * 3600);
/// How long after the start is the first one: whoever has to restore the database does so first.
const FIRST_AUDIT: Duration = Duration::from_secs(3600);
/// Objects that are deleted at once.
const AT_ONCE: usize = 8;
/// Names of a page of the store's listing.
const PAGE: usize = 1000;

impl Chunks {
    /// Frees what was let go, until `stop` changes. Any number of processes may do it side by side.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.keep_free(stop))
    }

    async fn keep_free(self, mut stop: watch::Receiver<bool>) {
        let mut turns = tokio::time::interval(SWEEP);
        let mut audits = tokio::time::interval_at(Instant::now() + FIRST_AUDIT, AUDIT);
        loop {
            let done = tokio::select! {
                _ = stop.changed() => return,
                _ = audits.tick() => self.audit().await.map(drop),
                _ = turns.tick() => self.sweep(Timestamp::now()).await,
            };
            if let Err(error) = done {
                tracing::warn!(%error, "failed to delete unreferenced chunks");
            }
        }
    }

    /// Frees what is to be freed at a time. A store that does not answer holds up no other one.
    pub async fn sweep(&self, now: Timestamp) -> Result<()> {
        let Parts { db, stores, settings, .. } = &*self.0;
        while db.group(now, |now, db| Box::pin(store::unname(db, *now))).await? {}
        let before = now.before(Duration::from_secs(settings.free_after));
        let mut done = Ok(());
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

    /// Deletes objects of the own store that no chunk has: uploads that came through after their chunk was freed and
    /// forgotten. A chunk's row is there before its object, and its id is never used again, so no row now is no row ever. How
    /// many there were. Elsewhere they stay: a cloud that was restored from an older copy of its database does not know what
    /// was written there since, and a newer copy may.
    pub async fn audit(&self) -> Result<u64> {
        let (prefix, mut after, mut strays) = (format!("{}/", self.0.space), String::new(), 0);
        let objects = self.objects(OWN)?;
        loop {
            let names = objects.list(&prefix, &after, PAGE).await?;
            let Some(last) = names.last() else { return Ok(strays) };
            after.clone_from(last);
            for name in names {
                if !store::is_known(&mut *self.0.db.read().await?, &name).await? {
                    objects.delete(&name).await?;
                    strays += 1;
                }
            }
        }
    }
}
