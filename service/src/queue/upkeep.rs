//! What the queue does by itself: wake-ups between processes, metrics, and forgetting.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::signals::Signal;
use super::{LOOK, Queue, SILENCE, TopicStatus, store};
use crate::Result;
use crate::clock::Timestamp;
use crate::db::row;
use crate::values;

/// How often topics are measured.
const MEASURE: Duration = Duration::from_secs(5);
/// Measurements from one tidying to the next.
const TIDY: u32 = 12;

impl Queue {
    /// Runs beside the workers, once in each process, until `stop` changes.
    pub fn background(self, mut stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::select! {
                _ = stop.changed() => {}
                () = self.0.signals.carry(&self.0.db) => {}
                () = self.look_after() => {}
                () = self.poll_for_workers() => {}
            }
        })
    }

    /// One query a second finds retries, expired leases and lost wake-ups for all workers.
    async fn poll_for_workers(&self) {
        self.0.is_polled.store(true, Ordering::Relaxed);
        loop {
            tokio::time::sleep(LOOK).await;
            match self.due_topics().await {
                Ok(due) => due.into_iter().for_each(|topic| self.0.signals.heard(&Signal::Topic(topic))),
                Err(error) => tracing::debug!(%error, "failed to look for due jobs"),
            }
        }
    }

    async fn due_topics(&self) -> Result<Vec<String>> {
        store::due_topics(&mut *self.0.db.read().await?, self.now()).await
    }

    async fn look_after(&self) {
        let mut turns = tokio::time::interval(MEASURE);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for turn in (0..TIDY).cycle() {
            turns.tick().await;
            let done = async {
                self.look_at_clock().await?;
                self.measure().await?;
                if turn == 0 { self.tidy().await } else { Ok(()) }
            };
            if let Err(error) = done.await {
                tracing::warn!(%error, "job queue maintenance failed");
            }
        }
    }

    /// How each topic is doing.
    pub async fn status(&self) -> Result<Vec<TopicStatus>> {
        store::status(&mut *self.0.db.read().await?).await
    }

    pub(super) async fn measure(&self) -> Result<()> {
        let topics = self.status().await?;
        let lengths: HashMap<String, i64> =
            topics.iter().map(|status| (status.topic.clone(), status.jobs)).collect();
        let before = std::mem::replace(&mut *self.0.lengths.lock(), lengths);
        let now = self.now();
        for status in &topics {
            show(status, now);
        }
        // A topic without jobs has no row any more.
        for topic in before.into_keys() {
            if !topics.iter().any(|status| status.topic == topic) {
                show(&TopicStatus { topic, jobs: 0, leases: 0, oldest: None, dead: 0 }, now);
            }
        }
        Ok(())
    }

    /// Processes on several machines share a PostgreSQL, and their clocks may differ.
    pub(super) async fn look_at_clock(&self) -> Result<()> {
        if self.0.db.postgres().is_none() {
            return Ok(());
        }
        let sql = "SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000000 AS BIGINT) AS now";
        let theirs = row(&mut *self.0.db.read().await?, sql, values![]).await?;
        if let Some(theirs) = theirs {
            let ahead = theirs.get::<i64>("now")? - Timestamp::now().0;
            self.0.ahead.store(ahead, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn tidy(&self) -> Result<()> {
        self.0.signals.tidy();
        let keep = Duration::from_secs(self.0.settings.keep * 24 * 3600);
        let tidied = self.0.db.beside((self.now(), keep), |(now, keep), db| {
            Box::pin(async move { store::tidy(db, *now, SILENCE, *keep).await })
        });
        tidied.await
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn show(status: &TopicStatus, now: Timestamp) {
    let age = status.oldest.map_or(0.0, |oldest| now.since(oldest).as_secs_f64());
    let topic = || status.topic.clone();
    metrics::gauge!("kodiak_queue_jobs", "topic" => topic()).set(status.jobs as f64);
    metrics::gauge!("kodiak_queue_leases", "topic" => topic()).set(status.leases as f64);
    metrics::gauge!("kodiak_queue_oldest_seconds", "topic" => topic()).set(age);
    metrics::gauge!("kodiak_queue_dead_letters", "topic" => topic()).set(status.dead as f64);
}
