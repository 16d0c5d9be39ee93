//! The background job of a replicated bucket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join5};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use kodiak_storage_api::Directory;
use kodiak_store::store::transfer::Change;
use kodiak_store::store::{Precondition, StoreError};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::feed::entry_time;
use super::queue::{Cursor, MINUTE};
use super::sender::{Sender, Task};
use super::{Link, Replication, retries};
use crate::check::Comparison;
use crate::job::{Job, POLL, State};
use crate::pass::{Key, Pass, Slots, local_keys};
use crate::remote::Result;
use crate::table::PAGE;
use crate::{TransferError, Transfers};

const QUEUE_POLL: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(30);
/// How often an idle target is checked.
const ATTACH: Duration = Duration::from_secs(10);
const CONCURRENT_ENTRIES: usize = 64;
const CONCURRENT_KEYS: usize = 16;

/// Runs until it is dropped.
pub(crate) async fn run(
    job: &Job,
    bucket: &Arc<Directory>,
    replication: &Arc<Replication>,
    slots: Arc<Slots>,
) {
    let send = repeat(job, || send(job, bucket, replication, &slots));
    let gauges = Gauges(job);
    let watch = async {
        loop {
            if let Err(error) = watch(&gauges, bucket, replication).await {
                tracing::debug!(bucket = job.bucket, %error, "failed to read a replication backlog");
            }
            sleep(RETRY).await;
        }
    };
    join(Box::pin(send), Box::pin(watch)).await.0
}

/// Reports zeros once another node has the job.
struct Gauges<'a>(&'a Job);

impl Gauges<'_> {
    fn set(&self, [backlog, oldest, failed]: [u64; 3]) {
        let (account, bucket) = self.0.names();
        let labels = [("account", account.to_owned()), ("bucket", bucket.to_owned())];
        metrics::gauge!("kodiak_replication_backlog", &labels).set(backlog as f64);
        metrics::gauge!("kodiak_replication_oldest_seconds", &labels).set(oldest as f64);
        metrics::gauge!("kodiak_replication_failed", &labels).set(failed as f64);
    }
}

impl Drop for Gauges<'_> {
    fn drop(&mut self) {
        self.set([0; 3]);
    }
}

/// Measures and bounds the backlog, whatever the target does.
async fn watch(gauges: &Gauges<'_>, bucket: &Directory, replication: &Replication) -> Result<()> {
    let job = gauges.0;
    let limit = Transfers::of(&job.store).node.running()?.remotes.max_backlog(&replication.rules.target);
    let mut cursor = None;
    loop {
        let restrictions = job.restrictions().await?;
        let now = job.store.clock().wall_micros();
        job.update(|state| state.follow_restrictions(restrictions.as_deref(), now)).await?;

        let backlog = job.backlog(replication).await?;
        gauges.set([backlog.changes + backlog.failed, backlog.oldest_seconds, backlog.failed]);
        if let Some(first) = backlog.first_entry.filter(|first| *first > backlog.state.cursor + MINUTE) {
            job.update(|state| state.cursor = first.min(job.store.clock().wall_micros())).await?;
        }
        if backlog.changes <= limit {
            return Ok(());
        }
        if !job
            .drop_entries(
                bucket.policy,
                cursor.get_or_insert_with(|| Cursor::new(job.id.queue(), &backlog.state)),
            )
            .await?
        {
            sleep(RETRY).await;
        }
    }
}

/// Returns when the target as a whole fails.
async fn send(
    job: &Job,
    bucket: &Arc<Directory>,
    replication: &Arc<Replication>,
    slots: &Arc<Slots>,
) -> Result<()> {
    let sender = Arc::new(Sender {
        target: Transfers::of(&job.store).open_target(
            bucket,
            &replication.rules,
            Link::of(bucket, &replication.rules),
        )?,
        target_identity: Default::default(),
        job: job.clone(),
        bucket: bucket.clone(),
        replication: replication.clone(),
        slots: slots.clone(),
        busy: Default::default(),
    });
    let state = sender.attach().await?;
    if !replication.rules.is_kodiak {
        job.id.writes().create(&job.store).await?;
    }
    // Each restarts by itself, so that its errors do not end a long transfer of another.
    let attach = repeat(job, || async {
        sleep(ATTACH).await;
        sender.attach().await.map(drop)
    });
    let others = join5(
        attach,
        repeat(job, || sender.recheck_keys()),
        repeat(job, || sender.retry_keys()),
        repeat(job, || sender.passes(false)),
        repeat(job, || sender.passes(true)),
    );
    tokio::select! {
        biased;
        drained = sender.drain(&state) => drained,
        _ = others => Ok(()),
    }
}

async fn repeat<F: Future<Output = Result<()>>>(job: &Job, work: impl Fn() -> F) {
    loop {
        if let Err(error) = work().await {
            job.set_error(Some(error.to_string())).await;
        }
        sleep(RETRY).await;
    }
}

impl Sender {
    async fn attach(&self) -> Result<State> {
        let target = self.target.attach(self.replication.rules.is_kodiak).await?;
        self.target_identity.lock().clone_from(&target.identity);
        let now = self.job.store.clock().wall_micros();
        let state = self.job.update(|state| {
            state.follow(&self.replication);
            state.follow_target(&target, now);
            state.target_is_kodiak = Some(self.replication.rules.is_kodiak);
            state.source_identity = super::identity(&self.bucket);
            if state.sends_acls {
                state.withdrawals.cover(&self.replication.rules);
            }
            state.error = None;
        });
        Ok(Box::pin(state).await?)
    }

    /// Sends a key, or leaves it to the retries if the target works for others.
    pub(super) async fn send_key(&self, key: &str, task: Task<'_>, since: u64) -> Result<()> {
        let Err(error) = self.sync(key, task).await else { return Ok(()) };
        self.attach().await?;
        Box::pin(self.job.retry_later(key, error, since)).await
    }

    async fn drain(self: &Arc<Self>, state: &State) -> Result<()> {
        let (mut cursor, mut taken, mut tasks) =
            (Cursor::new(self.job.id.queue(), state), BTreeSet::new(), JoinSet::new());
        loop {
            let mut names = cursor.first(&self.job.store, PAGE).await.unwrap_or_default();
            let has_more = names.len() == PAGE;
            names.retain(|name| !taken.contains(name));
            let mut names = names.into_iter().peekable();
            while names.peek().is_some() {
                if let Some(name) = names.next_if(|_| tasks.len() < CONCURRENT_ENTRIES) {
                    taken.insert(name.clone());
                    tasks.spawn(self.clone().send_entry(name).boxed());
                } else if let Some(sent) = tasks.join_next().await {
                    taken.remove(&joined(sent)?);
                }
            }
            if !has_more {
                sleep(QUEUE_POLL).await;
            }
            while let Some(sent) = tasks.try_join_next() {
                taken.remove(&joined(sent)?);
            }
        }
    }

    async fn send_entry(self: Arc<Self>, name: String) -> Result<String> {
        let Ok(Some(changes)) = self.job.changes(&name).await else {
            sleep(QUEUE_POLL).await;
            return Ok(name);
        };
        let (this, since) = (&self, entry_time(&name));
        let send = |change: Change| async move {
            this.job.decide(this.bucket.policy, &change).await?;
            // The queue entry stays until this is done, because a retry knows only the key.
            if !change.withdrawn.is_empty() && this.replication.rules.is_kodiak {
                Box::pin(this.withdraw(&change)).await?;
            }
            this.send_key(&change.key, Task::Change(&change), since).await
        };
        let results: Vec<_> =
            stream::iter(changes).map(send).buffer_unordered(CONCURRENT_KEYS).boxed().collect().await;
        let sent = match results.into_iter().collect() {
            Ok(()) => self
                .job
                .id
                .queue()
                .remove(&self.job.store, &name, Precondition::None)
                .await
                .map_err(Into::into),
            failed => failed,
        };
        match sent {
            // A key without a quorum keeps its entry, and the other entries go on.
            Err(TransferError::Store(_)) => sleep(RETRY).await,
            sent => sent?,
        }
        Ok(name)
    }

    async fn retry_keys(&self) -> Result<()> {
        let (keys, store, mut wait) = (self.job.id.keys(), &self.job.store, RETRY);
        loop {
            sleep(wait).await;
            if keys.stats(store).await?.rows == 0 {
                wait = RETRY;
                continue;
            }
            self.retry_each_key().await?;
            wait = (wait * 2).min(MAX_RETRY);
        }
    }

    async fn retry_each_key(&self) -> Result<()> {
        let keys = self.job.id.keys();
        let mut rows = keys.rows(&self.job.store, None, PAGE).await?;
        while let Some(last) = rows.last().map(|row| row.name.clone()) {
            let retries = stream::iter(rows).map(|row| self.retry_key(row.name));
            retries.buffer_unordered(CONCURRENT_KEYS).boxed().try_collect::<()>().await?;
            rows = keys.rows(&self.job.store, Some(last), PAGE).await?;
        }
        Ok(())
    }

    async fn retry_key(&self, key: String) -> Result<()> {
        let (keys, store) = (self.job.id.keys(), &self.job.store);
        let Some(retry) = keys.get(store, &key).await? else {
            return Ok(Box::pin(store.list_object(&keys.path(&key), keys.policy)).await?);
        };
        match self.sync(&key, Task::All).await {
            Ok(()) => Ok(keys.remove(store, &key, Precondition::Is(retry.timestamp)).await?),
            Err(error) if retries::has_reason(&retry, &error) => Ok(()),
            Err(error) => self.job.retry_later(&key, error, retry.timestamp.micros()).await,
        }
    }

    /// Runs the copies that become due, or else the verifications.
    async fn passes(self: &Arc<Self>, verifies: bool) -> Result<()> {
        let number: fn(&State) -> Option<u64> = match verifies {
            true => |state| state.due_verification().map(|pass| pass.number),
            false => |state| state.due_pass().map(|pass| pass.number),
        };
        loop {
            let (state, _) = self.job.read().await?;
            let due = if verifies { state.due_verification() } else { state.due_pass() };
            // Another node may already have scheduled a pass for newer rules.
            if let Some(pass) = due.filter(|_| state.revision == self.replication.revision) {
                self.job.while_unchanged(&state, number, Box::pin(self.pass(pass.clone(), verifies))).await?;
            }
            sleep(POLL).await;
        }
    }

    async fn pass(self: &Arc<Self>, mut pass: Pass, verifies: bool) -> Result<()> {
        let Pass { since, repair, deep, .. } = pass;
        while verifies && self.has_work_before(since).await? {
            sleep(QUEUE_POLL).await;
        }
        if verifies {
            // Otherwise its report could list failures that are over.
            Box::pin(self.retry_each_key()).await?;
        }
        if !verifies || repair {
            Box::pin(self.send_kept_withdrawals()).await?;
        }
        let keys = local_keys(&self.job.store, &self.bucket, pass.position.clone(), true, |_| true);
        // Most of the remote's slots stay free for new changes.
        let turns = Arc::new(tokio::sync::Semaphore::new(2 * CONCURRENT_KEYS));
        let visit = |key: Key| {
            let (this, turns) = (self.clone(), turns.clone());
            async move {
                let _turn = turns.acquire().await;
                let comparison = Comparison::new(deep);
                let problem = match verifies {
                    true => Box::pin(this.verify(&key.name, since, repair, &comparison)).await,
                    false => Box::pin(this.send_key(&key.name, Task::All, since)).await.map(|()| None),
                };
                problem.map(|problem| comparison.finding(problem))
            }
            .boxed()
        };
        self.job.visit_keys(&mut pass, keys, visit).await?;
        if repair {
            Box::pin(self.retry_withdrawals()).await?;
            // Clears the failures that only a repair could end.
            Box::pin(self.retry_each_key()).await?;
        }
        self.job.save(&Pass { done: true, ..pass }).await
    }

    async fn has_work_before(&self, time: u64) -> Result<bool> {
        let backlog = self.job.backlog(&self.replication).await?;
        Ok(backlog.state.due_pass().is_some() || backlog.first_entry.is_some_and(|first| first <= time))
    }

    async fn verify(
        &self,
        key: &str,
        since: u64,
        repair: bool,
        comparison: &Comparison,
    ) -> Result<Option<String>> {
        if self.sync_with(key, Task::Compare, comparison).await.is_ok() {
            return Ok(None);
        }
        let task = if repair { Task::Repair } else { Task::All };
        // A key that waits for a retry gets it now.
        if (repair || self.job.id.keys().get(&self.job.store, key).await?.is_some())
            && let Err(error) = self.sync_with(key, task, comparison).await
        {
            self.attach().await?;
            return Ok(Some(error.to_string()));
        }
        let Err(difference) = self.sync_with(key, Task::Compare, comparison).await else { return Ok(None) };
        if matches!(difference, TransferError::Unavailable(_)) {
            self.attach().await?;
        }
        // The key has changed during the verification, and that change may still be queued.
        let changed =
            self.job.store.own_key(&self.path(key), self.bucket.policy).await?.origin().micros() > since;
        if changed {
            return Ok(self.sync_with(key, Task::All, comparison).await.err().map(|error| error.to_string()));
        }
        Ok(Some(difference.to_string()))
    }
}

pub(super) fn joined(task: std::result::Result<Result<String>, tokio::task::JoinError>) -> Result<String> {
    task.map_err(|error| StoreError::Unavailable(error.to_string()))?
}
