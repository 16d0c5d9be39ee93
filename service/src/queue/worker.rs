//! Workers: take jobs of a topic, and have them done side by side.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::run::{Run, give_up};
use super::signals::Signal;
use super::store::{Claim, Job};
use super::{GREETING, LOOK, Queue, Task, store};
use crate::error::{DATABASE_TIMED_OUT, Error, Result};

/// Steps under way get so long at a shutdown; what is not recorded then is done again by the next worker.
const DRAIN: Duration = Duration::from_secs(5);
/// Shutdown does not wait longer than this for the database to release the leases.
const RELEASE: Duration = Duration::from_secs(2);
/// Jobs at once, unless the service says otherwise.
const CONCURRENCY: usize = 64;

type Runner<S> = fn(Context<S>, Job) -> BoxFuture<'static, ()>;

/// Does the jobs of a topic. Several of them, here and elsewhere, share the work.
pub struct Worker<S> {
    context: Context<S>,
    concurrency: usize,
    tasks: HashMap<&'static str, Runner<S>>,
    /// See [`Session::worker`](super::agents::Session::worker).
    is_for_session: bool,
}

/// What jobs run with.
pub(super) struct Context<S> {
    pub queue: Queue,
    pub topic: Arc<str>,
    pub worker: Arc<str>,
    pub service: Arc<S>,
    pub stop: watch::Receiver<bool>,
}

impl<S> Clone for Context<S> {
    fn clone(&self) -> Context<S> {
        Context {
            queue: self.queue.clone(),
            topic: self.topic.clone(),
            worker: self.worker.clone(),
            service: self.service.clone(),
            stop: self.stop.clone(),
        }
    }
}

impl<S: Send + Sync + 'static> Worker<S> {
    /// One that ends when `stop` changes.
    pub fn new(queue: &Queue, topic: &str, service: Arc<S>, stop: watch::Receiver<bool>) -> Worker<S> {
        let worker = Uuid::new_v4().simple().to_string().into();
        let context = Context { queue: queue.clone(), topic: topic.into(), worker, service, stop };
        Worker { context, concurrency: CONCURRENCY, tasks: HashMap::new(), is_for_session: false }
    }

    pub(super) fn for_session(mut self) -> Worker<S> {
        self.is_for_session = true;
        self
    }

    /// Does such tasks. Workers of a topic all do the same ones.
    pub fn does<T: Task<Service = S>>(mut self) -> Worker<S> {
        self.tasks.insert(T::NAME, |context, job| Box::pin(Run::<T>::run(context, job)));
        self
    }

    /// Does so many jobs at once. Default 64.
    pub fn at_once(mut self, jobs: usize) -> Worker<S> {
        self.concurrency = jobs.max(1);
        self
    }

    /// Works until it is stopped. Dropped, it leaves its jobs to others when its leases end.
    pub async fn run(self) {
        let mut stop = self.context.stop.clone();
        let mut running = JoinSet::new();
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = self.work(&mut running) => {}
        }
        let ended = async { while running.join_next().await.is_some() {} };
        // The steps of a session that has ended cannot finish.
        let drain = if self.is_for_session { Duration::ZERO } else { DRAIN };
        if timeout(drain, ended).await.is_err() {
            running.shutdown().await;
        }
        let Context { queue, worker, .. } = self.context;
        let released = queue.0.db.beside((worker, queue.now()), |(worker, now), db| {
            Box::pin(async move { store::release(db, worker, *now).await })
        });
        let timed_out = |_| Err(Error::Unavailable(DATABASE_TIMED_OUT.into()));
        if let Err(error) = timeout(RELEASE, released).await.unwrap_or_else(timed_out) {
            tracing::warn!(%error, "failed to release job leases; the jobs resume when the leases expire");
        }
    }

    async fn work(&self, running: &mut JoinSet<()>) {
        let queue = &self.context.queue;
        let mut news = queue.0.signals.listen(Signal::Topic(self.context.topic.to_string()));
        let mut greeted: Option<Instant> = None;
        // Whether there may be more than was taken.
        let mut more = true;
        if self.is_for_session {
            self.revoke_leases().await;
        }
        loop {
            if !self.is_for_session && greeted.is_none_or(|greeted| greeted.elapsed() >= GREETING) {
                self.greet().await;
                greeted = Some(Instant::now());
            }
            while running.try_join_next().is_some() {}
            let room = self.concurrency - running.len();
            // Not for every single one that ends: taking many costs as much as taking one.
            if more && room > self.concurrency / 4 {
                news.mark_unchanged();
                let taken = self.take(room).await.unwrap_or_else(|error| {
                    tracing::warn!(%error, topic = %self.context.topic, "failed to claim jobs");
                    Vec::new()
                });
                more = taken.len() >= room;
                taken.into_iter().for_each(|job| self.begin(running, job));
                continue;
            }
            let pause = if queue.0.is_polled.load(Ordering::Relaxed) { GREETING } else { LOOK };
            let since_greeting = greeted.map(|greeted| greeted.elapsed()).unwrap_or_default();
            let pause = pause.min(GREETING.saturating_sub(since_greeting));
            tokio::select! {
                _ = news.changed() => more = true,
                _ = running.join_next(), if more && !running.is_empty() => {}
                () = tokio::time::sleep(pause), if !self.is_for_session => more = true,
            }
        }
    }

    async fn revoke_leases(&self) {
        let Context { queue, topic, .. } = self.context.clone();
        let revoked = queue.0.db.beside((topic, queue.now()), |(topic, now), db| {
            Box::pin(async move { store::revoke_leases(db, topic, *now).await })
        });
        if let Err(error) = revoked.await {
            tracing::warn!(%error, "failed to take over job leases; the jobs resume when the leases expire");
        }
    }

    async fn greet(&self) {
        let Context { queue, topic, worker, .. } = self.context.clone();
        let greeted = queue.0.db.beside((topic, worker, queue.now()), |(topic, worker, now), db| {
            Box::pin(async move { store::greet(db, worker, topic, *now).await })
        });
        if let Err(error) = greeted.await {
            tracing::warn!(%error, "failed to record worker heartbeat");
        }
    }

    async fn take(&self, room: usize) -> Result<Vec<Job>> {
        let (queue, now) = (&self.context.queue, self.context.queue.now());
        let claim = Claim {
            topic: self.context.topic.to_string(),
            worker: self.context.worker.to_string(),
            now,
            until: now.after(queue.lease()),
            room: i64::try_from(room).unwrap_or(i64::MAX),
        };
        queue.0.db.beside(claim, |claim, db| Box::pin(store::claim(db, claim))).await
    }

    fn begin(&self, running: &mut JoinSet<()>, job: Job) {
        let context = self.context.clone();
        match self.tasks.get(job.task.as_str()) {
            Some(run) => running.spawn(run(context, job)),
            None => running.spawn(give_up(context, job)),
        };
    }
}
