//! Durable work, in the same database as what it is about.
//!
//! A handler writes what shall be (a volume that is `creating`) and casts the [`Task`] that makes it so in one
//! transaction; there is never one without the other:
//!
//! ```ignore
//! let mut db = database.write().await?;
//! volume.insert(&mut db).await?;
//! queue.cast(&mut db, "volume.host-1", &CreateVolume { id: volume.id.clone() })?;
//! db.commit().await?;
//! ```
//!
//! A [`Worker`] of the topic takes it with a lease, does a step, records it, and goes on. When the worker dies, the lease
//! ends and another one goes on from the step that was recorded last, or undoes what was done. Each time a job is taken its
//! epoch grows, and who had it before can record nothing more.
//!
//! # Adding a task
//!
//! 1. `impl Task` for a struct with what the steps have to know. Steps are an enum; see [`Task`] for what each function may do.
//! 2. `Worker::new(&queue, "volume.host-1", drivers, stop).does::<CreateVolume>().run()` in the service's `background`.
//! 3. A test that gives it to `testing::torment`.
//!
//! What has to be done on a machine that does not have the database, an agent there does: see [`agents`].
//!
//! Workers are woken at once, within a process and, with PostgreSQL, between processes; they also look every second.

#[cfg(test)]
mod agent_tests;
pub mod agents;
mod call;
#[cfg(test)]
mod killed;
#[cfg(test)]
mod request_tests;
mod run;
mod signals;
mod stage;
mod store;
mod task;
#[cfg(test)]
mod tests;
mod upkeep;
mod worker;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::clock::Timestamp;
use crate::db::{Connection, Database, Write};
use crate::error::{Error, Result};
use crate::request;
use signals::{Signal, Signals};
use store::NewJob;

pub use store::{DeadLetter, TopicStatus};
pub use task::{Event, Task};
pub use worker::Worker;

/// How often whoever waits looks without having been woken.
const LOOK: Duration = Duration::from_secs(1);
/// How often a worker says that it is there.
const GREETING: Duration = Duration::from_secs(10);
/// After so long without it is gone.
const SILENCE: Duration = Duration::from_secs(60);

/// Limits of the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct QueueSettings {
    /// Seconds after which another worker takes over from one that says nothing. Default 30.
    pub lease: u64,
    /// Jobs of a topic that have not ended; further ones are refused with 503. Each process counts by itself between two
    /// looks, 5 s apart. Default 10,000.
    pub limit: u32,
    /// Days for which failed jobs are kept, if they left nothing that has to be undone. Default 14.
    pub keep: u64,
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings { lease: 30, limit: 10_000, keep: 14 }
    }
}

/// The queue. Clones are the same one.
#[derive(Clone)]
pub struct Queue(Arc<Parts>);

#[derive(Clone)]
struct Parts {
    db: Database,
    settings: QueueSettings,
    signals: Arc<Signals>,
    /// Jobs of each topic that have not ended, as far as this process knows.
    lengths: Arc<Mutex<HashMap<String, i64>>>,
    /// Microseconds by which the database's clock is ahead of this machine's: leases go by one clock.
    ahead: Arc<AtomicI64>,
    /// Set once [`Queue::background`] polls for all workers of this process.
    is_polled: Arc<AtomicBool>,
}

impl Queue {
    /// Opens it over the database of the control plane. [`Queue::background`] has to run as well.
    pub async fn open(settings: QueueSettings, db: Database) -> Result<Queue> {
        let signals = Arc::new(Signals::new(db.postgres().is_some()));
        let (lengths, ahead, is_polled) = (Arc::default(), Arc::default(), Arc::default());
        let parts = Parts { db, settings, signals, lengths, ahead, is_polled };
        let queue = Queue(Arc::new(parts));
        queue.look_at_clock().await?;
        queue.measure().await?;
        Ok(queue)
    }

    /// The same queue, whose workers record steps under the write lock of `db`. See [`Database::with_own_lock`].
    pub fn writing_to(&self, db: Database) -> Queue {
        Queue(Arc::new(Parts { db, ..Parts::clone(&self.0) }))
    }

    /// Has a task done by a worker of the topic, if the transaction commits; the job's id. Its row is written by the commit.
    pub fn cast<T: Task>(&self, db: &mut Write, topic: &str, task: &T) -> Result<String> {
        let job = self.job(topic, task, T::DEADLINE)?;
        let id = job.id.clone();
        self.add(db, job)?;
        Ok(id)
    }

    /// Has a task done that goes with no other change; the job's id. When this returns the job is on stable storage.
    pub async fn send<T: Task>(&self, topic: &str, task: &T) -> Result<String> {
        let job = self.job(topic, task, T::DEADLINE)?;
        let id = job.id.clone();
        self.add_alone(job).await?;
        Ok(id)
    }

    /// Has a task done by each worker of the topic that is there now; how many there are. Who starts later has to look at
    /// the state anyhow.
    pub async fn fanout<T: Task>(&self, db: &mut Write, topic: &str, task: &T) -> Result<usize> {
        let workers = store::workers(db, topic, self.now().before(SILENCE)).await?;
        for worker in &workers {
            let job = NewJob { recipient: Some(worker.clone()), ..self.job(topic, task, T::DEADLINE)? };
            self.add(db, job)?;
        }
        Ok(workers.len())
    }

    /// Has a job undone as far as it is done; whether it had not ended yet. What is done before its worker heeds it
    /// stays done if it was the last step.
    pub async fn cancel(&self, db: &mut Write, id: &str) -> Result<bool> {
        let found = store::cancel(db, id, self.now()).await?;
        let queue = self.clone();
        db.on_commit(move || queue.0.signals.send(Signal::Cancelled));
        Ok(found)
    }

    /// Moves a job from the topic `from` to the topic `to`. A worker that holds its lease keeps it until it expires.
    pub async fn reassign(&self, db: &mut Write, id: &str, from: &str, to: &str) -> Result<()> {
        store::reassign(db, id, from, to).await
    }

    /// Whether a job may still change something: it has neither been done nor undone.
    pub async fn is_under_way(&self, db: &mut Connection, id: &str) -> Result<bool> {
        store::is_under_way(db, id).await
    }

    /// Jobs that failed, the newest first.
    pub async fn dead_letters(&self, limit: u32) -> Result<Vec<DeadLetter>> {
        store::dead_letters(&mut *self.0.db.read().await?, limit.into()).await
    }

    /// One of them.
    pub async fn dead_letter(&self, id: &str) -> Result<DeadLetter> {
        let found = store::dead_letter(&mut *self.0.db.read().await?, id).await?;
        found.ok_or_else(|| Error::not_found("dead letter", id))
    }

    /// Tries a dead letter again: from its first step if it was undone, or else from where it is stuck.
    pub async fn revive(&self, db: &mut Write, id: &str) -> Result<()> {
        let topic = store::revive(db, id, self.now()).await?;
        let topic = topic.ok_or_else(|| Error::not_found("dead letter", id))?;
        self.expect(db, topic);
        Ok(())
    }

    /// Takes a dead letter away for good.
    pub async fn discard(&self, db: &mut Connection, id: &str) -> Result<()> {
        match store::discard(db, id).await? {
            true => Ok(()),
            false => Err(Error::not_found("dead letter", id)),
        }
    }

    fn job<T: Task>(&self, topic: &str, task: &T, patience: Duration) -> Result<NewJob> {
        let made = self.now();
        Ok(NewJob {
            id: Uuid::new_v4().simple().to_string(),
            topic: topic.to_owned(),
            recipient: None,
            task: T::NAME,
            data: serde_json::to_string(task).map_err(Error::internal)?,
            called: false,
            made,
            deadline: made.after(patience),
            request: request::id(),
        })
    }

    fn add(&self, db: &mut Write, job: NewJob) -> Result<()> {
        if self.0.lengths.lock().get(&job.topic).copied().unwrap_or(0) >= self.0.settings.limit.into() {
            metrics::counter!("kodiak_queue_refused_total", "topic" => job.topic.clone()).increment(1);
            return Err(Error::Unavailable(format!(
                "The job queue for {} is full. Try again later.",
                job.topic
            )));
        }
        store::insert(db, &job);
        self.expect(db, job.topic);
        Ok(())
    }

    async fn add_alone(&self, job: NewJob) -> Result<()> {
        let added = self.0.db.group((self.clone(), job), |(queue, job), db| {
            Box::pin(async move { queue.add(db, job.clone()) })
        });
        added.await
    }

    /// Counts a job, and wakes the workers, as soon as it is there for them.
    fn expect(&self, db: &mut Write, topic: String) {
        let queue = self.clone();
        db.on_commit(move || {
            queue.count(&topic, 1);
            queue.0.signals.send(Signal::Topic(topic));
        });
    }

    fn count(&self, topic: &str, change: i64) {
        let mut lengths = self.0.lengths.lock();
        match lengths.get_mut(topic) {
            Some(length) => *length = (*length + change).max(0),
            None => drop(lengths.insert(topic.to_owned(), change.max(0))),
        }
    }

    /// The database's time.
    fn now(&self) -> Timestamp {
        Timestamp(Timestamp::now().0.saturating_add(self.0.ahead.load(Ordering::Relaxed)))
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(self.0.settings.lease.max(1))
    }
}
