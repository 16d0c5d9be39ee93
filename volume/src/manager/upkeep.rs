//! What goes on without anybody asking: back ends say that they are there, volumes that are used are served.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{execute, rows};
use kodiak_service::heartbeat::every;
use kodiak_service::queue::Worker;
use kodiak_service::{Error, Result, values};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};

use super::Volumes;
use crate::drivers::Exports;
use crate::tasks::{AnnounceExtension, AnnounceReimage, Backend, EVENTS, end_uncounted_restores};

/// From one look to the next. A volume's server that died is back so soon.
const TURN: Duration = Duration::from_secs(5);
/// A back end that does not answer for so long counts as away.
pub(super) const LONGEST: Duration = Duration::from_secs(20);
/// Time for a volume's server to notice that its client has left.
const LEAVING: Duration = Duration::from_secs(2);
/// Turns from one time that the back ends say that they are there to the next.
const GREETING: u32 = 2;
/// Turns from one look at the schedules of backups to the next.
const SCHEDULES: u32 = 12;
/// Turns from one time that old messages are forgotten to the next.
const TIDY: u32 = 720;
/// From one look for write logs without a volume to the next.
const OLD_LOGS: Duration = Duration::from_secs(600);

impl Volumes {
    /// Does the tasks of this machine's back ends, and looks after them, until `stop` changes.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.look_after(stop))
    }

    /// Waits until [`Volumes::background`] has tried to export each attached volume of this node. It has no timeout.
    pub fn wait_for_exports(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let sql = "SELECT id FROM volumes WHERE exported = 1 AND host = $1 LIMIT 1";
            for backend in &self.backends {
                let attached = rows(&mut *self.db.read().await?, sql, values![backend.pool()]).await?;
                if !attached.is_empty() && self.active_exports().is_some() {
                    // The sender is in `self`, so the channel cannot close.
                    let _ = self.has_exported.subscribe().wait_for(|done| *done).await;
                }
            }
            Ok(())
        })
    }

    fn spawn_workers(&self, stop: &watch::Receiver<bool>) -> JoinSet<()> {
        let mut workers = JoinSet::new();
        for backend in self.backends.clone() {
            let work = move |stop| backend.clone().work(stop);
            workers.spawn(run_while(self.runs_backends.subscribe(), stop.clone(), work));
        }
        let volumes = self.clone();
        let watch_peers = move |stop| volumes.clone().watch_peers(stop);
        workers.spawn(run_while(self.runs_backends.subscribe(), stop.clone(), watch_peers));
        let volumes = self.clone();
        let follow = move |stop| volumes.clone().keep_following_servers(stop);
        workers.spawn(run_while(self.runs_backends.subscribe(), stop.clone(), follow));
        let (queue, compute) = (self.queue.clone(), self.compute.clone());
        let events = move |stop| {
            let worker = Worker::new(&queue, EVENTS, compute.clone(), stop);
            worker.does::<AnnounceExtension>().does::<AnnounceReimage>().run()
        };
        workers.spawn(run_while(self.takes_events.subscribe(), stop.clone(), events));
        workers.spawn(self.clone().keep_reverts_prepared(stop.clone()));
        workers.spawn(self.clone().keep_records(stop.clone()));
        workers.spawn(self.clone().watch_store(stop.clone()));
        workers.spawn(self.clone().keep_storing_backlogs(stop.clone()));
        let volumes = self.clone();
        let discard = move |stop| volumes.clone().keep_discarding_logs(stop);
        workers.spawn(run_while(self.runs_backends.subscribe(), stop.clone(), discard));
        workers
    }

    async fn look_after(self, mut stop: watch::Receiver<bool>) {
        let workers = self.spawn_workers(&stop);
        let mut turns = tokio::time::interval(TURN);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut strange = HashSet::new();
        for turn in (0..TIDY).cycle() {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                _ = turns.tick() => {}
            }
            if turn % GREETING == 0
                && let Err(error) = self.greet().await
            {
                tracing::warn!(%error, "failed to record backend heartbeats");
            }
            if turn == 0
                && let Err(error) = self.forget().await
            {
                tracing::warn!(%error, "failed to delete expired user messages");
            }
            if turn % SCHEDULES == 0
                && let Err(error) = self.back_up_by_schedule(Timestamp::now()).await
            {
                tracing::warn!(%error, "failed to check backup schedules");
            }
            if turn % SCHEDULES == 0
                && let Err(error) = end_uncounted_restores(&self.db).await
            {
                tracing::warn!(%error, "failed to check for finished restores");
            }
            let Some(exports) = self.active_exports() else { continue };
            if let Err(error) = self.tidy_up().await {
                tracing::warn!(%error, "failed to clean up after volume migrations");
            }
            if turn % SCHEDULES == 0 {
                self.forget_copies().await;
            }
            if let Err(error) = self.serve_those_used(exports, &mut strange).await {
                tracing::warn!(%error, "failed to reconcile volume exports");
            }
            self.has_exported.send_replace(true);
        }
        workers.join_all().await;
        if let Some(exports) = self.active_exports() {
            end_idle(exports).await;
            self.release_host_name().await;
        } else if let Some(exports) = &self.exports {
            exports.settle().await;
        }
    }

    async fn keep_discarding_logs(self, mut stop: watch::Receiver<bool>) {
        let Some(exports) = &self.exports else { return drop(stop.wait_for(|stop| *stop).await) };
        let discard = || self.chunks.discard_logs_of_the_gone(exports.folder(), Timestamp::now());
        every("volume write logs", OLD_LOGS, stop, discard).await;
    }

    /// The exports, unless this process runs no back ends. Their folder may then be another process's.
    pub(super) fn active_exports(&self) -> Option<&Exports> {
        self.exports.as_deref().filter(|_| *self.runs_backends.borrow())
    }

    /// Takes away what back ends keep for the next backups of volumes and is not needed any more.
    async fn forget_copies(&self) {
        for backend in &self.backends {
            let forgotten = timeout(LONGEST, backend.forget_copies(&self.db)).await;
            if let Err(error) = forgotten.map_err(|_| late()).flatten() {
                tracing::warn!(%error, backend = backend.host, "failed to delete unused backup snapshots");
            }
        }
    }

    async fn forget(&self) -> Result<()> {
        let mut db = self.db.write().await?;
        execute(&mut db, "DELETE FROM volume_messages WHERE expires_at < $1", values![Timestamp::now()])
            .await?;
        Ok(db.commit().await?)
    }

    /// Starts servers that died, and ends those of volumes that nobody uses. `strange` are those that were found without a
    /// user the last time: whose user is only just being let to it has one by now.
    async fn serve_those_used(&self, exports: &Exports, strange: &mut HashSet<String>) -> Result<()> {
        if let Err(error) = self.reconcile_private_sockets().await {
            tracing::warn!(%error, "failed to reconcile the private sockets of attachments");
        }
        let each = join_all(self.backends.iter().map(|backend| self.serve_those_of(backend))).await;
        let used: HashSet<String> =
            each.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
        let running = exports.running().map_err(Error::internal)?;
        let unused: HashSet<String> = running.into_iter().filter(|volume| !used.contains(volume)).collect();
        for volume in unused.intersection(strange) {
            if let Err(error) = exports.stop(volume).await {
                tracing::warn!(%error, volume, "failed to stop unused volume export");
            }
        }
        *strange = unused;
        // Restores the link to a deep folder for the drivers that keep its path.
        exports.sockets().map(drop)
    }

    async fn reconcile_private_sockets(&self) -> Result<()> {
        for backend in &self.backends {
            backend.restore_private_sockets().await?;
        }
        // The back ends share one folder.
        match self.backends.first() {
            Some(backend) => backend.remove_stale_sockets(None).await,
            None => Ok(()),
        }
    }

    /// The volumes of a back end that should be served, and are if it answers.
    async fn serve_those_of(&self, backend: &Arc<Backend>) -> Result<Vec<String>> {
        let (mut used, mut answers) = (Vec::new(), true);
        let sql =
            "SELECT id, size, sealed_key, target_password FROM volumes WHERE exported = 1 AND host = $1";
        for row in rows(&mut *self.db.read().await?, sql, values![backend.pool()]).await? {
            used.push(row.get::<String>("id")?);
            let volume = &used[used.len() - 1];
            let (size, key): (i64, Option<String>) = (row.get("size")?, row.get("sealed_key")?);
            let password: Option<String> = row.get("target_password")?;
            if !answers {
                // It would be waited for as long for each.
                continue;
            }
            let served = async {
                export(backend.clone(), volume.clone(), key.clone()).await?;
                backend.lengthen(volume, (size, key.as_deref())).await?;
                match password {
                    Some(password) => backend.exports.lead(volume, &password).await.map(drop),
                    None => Ok(()),
                }
            };
            let served = timeout(LONGEST, served).await;
            answers = served.is_ok();
            let late = || Error::Unavailable("The volume backend timed out.".into());
            if let Err(error) = served.map_err(|_| late()).flatten() {
                tracing::warn!(?error, volume, "failed to export attached volume");
            }
        }
        Ok(used)
    }
}

/// The replay of a long journal continues after the caller's timeout, or it would never end.
async fn export(backend: Arc<Backend>, volume: String, key: Option<String>) -> Result<()> {
    let may_replay = backend.driver.shared_location().is_some();
    let export = async move { backend.export(&volume, key.as_deref()).await.map(drop) };
    if may_replay { tokio::spawn(export).await.map_err(Error::internal)? } else { export.await }
}

/// Leaves no process behind that nobody needs. Those with a client go on, and the next start finds them.
async fn end_idle(exports: &Exports) {
    let running = exports.running().unwrap_or_default();
    // A client that has just disconnected, such as our own size check, counts as a user until the server notices.
    let all_left = async {
        while running.iter().any(|volume| exports.is_used(volume)) {
            tokio::time::sleep(LEAVING / 40).await;
        }
    };
    let _ = timeout(LEAVING, all_left).await;
    for volume in running {
        if !exports.is_used(&volume)
            && let Err(error) = exports.stop_without_killing(&volume).await
        {
            tracing::warn!(%error, volume, "failed to stop volume export at shutdown");
        }
    }
    // The machine may go down before there is a next start.
    exports.settle().await;
}

/// Runs `work` whenever `wanted` is true, until `stop` is set. `work` must end when its argument is set.
async fn run_while<F: Future<Output = ()>>(
    mut wanted: watch::Receiver<bool>,
    mut stop: watch::Receiver<bool>,
    mut work: impl FnMut(watch::Receiver<bool>) -> F,
) {
    loop {
        let is_wanted = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => false,
            wanted = wanted.wait_for(|wanted| *wanted) => wanted.is_ok(),
        };
        if !is_wanted {
            return;
        }
        let (end, ended) = watch::channel(false);
        let working = work(ended);
        let watching = async {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => {}
                _ = wanted.wait_for(|wanted| !*wanted) => {}
            }
            end.send_replace(true);
        };
        tokio::join!(working, watching);
    }
}

pub(super) fn late() -> Error {
    Error::Unavailable("The volume backend timed out.".into())
}
