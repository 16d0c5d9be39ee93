//! Makes copies private after a job's rules have ended, if their originals became private before that.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use kodiak_storage_api::{Directory, Timestamp};
use kodiak_store::store::transfer::Change;
use kodiak_store::store::{Precondition, StoreError};
use tokio::time::sleep;

use super::queue::Cursor;
use super::sender::{Sender, Task};
use super::{Approval, Link, Replication, Rules, identity, restrictions};
use crate::job::{Ending, Job, State};
use crate::pass::{Problem, local_keys};
use crate::remote::Result;
use crate::table::{JobId, PAGE};
use crate::{TransferError, Transfers};

type Stored<T> = std::result::Result<T, StoreError>;

/// How long a job without rules keeps trying. Its target may be gone for good.
const GIVE_UP: Duration = Duration::from_secs(30 * 24 * 3600);
const RETRY: Duration = Duration::from_secs(5);
const CONCURRENT_KEYS: usize = 16;

impl State {
    /// Later changes of the bucket's settings start no scan.
    fn end(&mut self, restrictions: Option<&str>, now: u64) {
        if self.ending.is_none() {
            self.follow_restrictions(restrictions, now);
            let needs_scan = restrictions.is_some() && self.due_pass().is_some();
            self.ending = Some(Ending { needs_scan, since: now, ..Ending::default() });
        }
    }
}

impl Ending {
    /// Why copies can still be public.
    pub(crate) fn problem(&self) -> Option<String> {
        let pending = self.error.as_ref().map(|error| format!("Kodiak keeps trying: {error}"));
        let given_up = |Problem { key, reason }: &Problem| {
            format!("Make them private at the target. The first is {key:?}: {reason}")
        };
        pending.or(self.left_public.as_ref().map(given_up))
    }
}

impl Job {
    /// Empties the queue of a deleted bucket, whose changes have all taken effect or never will.
    async fn drop_decided_entries(&self, cursor: &mut Cursor) -> Stored<()> {
        loop {
            let names = cursor.first(&self.store, PAGE).await?;
            let mut has_dropped = false;
            for name in names {
                let Some(changes) = self.changes(&name).await? else { continue };
                self.keep_withdrawals(&name, changes).await?;
                self.id.queue().remove(&self.store, &name, Precondition::None).await?;
                has_dropped = true;
            }
            if !has_dropped {
                return Ok(());
            }
        }
    }

    /// Takes the place of the job's bucket after that was deleted. No version is found in it.
    fn empty_bucket(&self) -> Arc<Directory> {
        Arc::new(Directory {
            name: self.bucket.clone(),
            created: Timestamp::ZERO,
            deleted: Timestamp::ZERO,
            policy: self.id.policy,
            headers: Default::default(),
        })
    }

    async fn update_ending(&self, edit: impl Fn(&mut Ending)) -> Stored<()> {
        self.update(|state| state.ending.iter_mut().for_each(&edit)).await.map(drop)
    }

    /// Turns a failure that is not worth another attempt into a note for the operator.
    async fn settle(&self, key: &str, sent: Result<()>, since: u64) -> Result<()> {
        let Err(error) = sent else { return Ok(()) };
        let age = Duration::from_micros(self.store.clock().wall_micros().saturating_sub(since));
        if !matches!(error, TransferError::Rejected(_)) && age <= GIVE_UP {
            return Err(error);
        }

        tracing::warn!(bucket = self.bucket, ?key, %error, "failed to make a copy private");
        let problem = Problem::new(key, &error.to_string());
        let note = |ending: &mut Ending| {
            ending.left_public.get_or_insert_with(|| problem.clone());
        };
        Ok(Box::pin(self.update_ending(note)).await?)
    }
}

impl Sender {
    /// A sender that selects no version, so it can only make copies private.
    fn without_rules(job: &Job, bucket: Arc<Directory>, state: &State, is_kodiak: bool) -> Result<Sender> {
        let rules = Rules {
            target: state.address.clone(),
            is_kodiak,
            rules: Vec::new(),
            document: String::new(),
            approval: Some(Approval::default()),
        };
        let source = state.source_identity.clone();
        let link = Link { source, claims_target: false, ..Link::of(&bucket, &rules) };
        // A version that was queued stays selected by its job's id.
        let other_job = JobId { id: "ended".into(), policy: job.id.policy };
        Ok(Sender {
            target: Transfers::of(&job.store).open_target(&bucket, &rules, link)?,
            target_identity: Default::default(),
            job: job.clone(),
            bucket,
            replication: Arc::new(Replication { rules, job: other_job, revision: 0 }),
            slots: Arc::default(),
            busy: Default::default(),
        })
    }

    /// Unlike [`Sender::withdraw`], it never attaches, which could make the target a replica again.
    async fn withdraw_change(&self, change: &Change) -> Result<()> {
        if !self.replication.rules.is_kodiak {
            return self.sync(&change.key, Task::Change(change)).await;
        }
        for &id in &change.withdrawn {
            if self.needs_withdrawal(&change.key, id).await? {
                self.offer_withdrawal(&change.key, id, Task::Change(change)).await?;
            }
        }
        Ok(())
    }

    async fn withdraw_key(&self, key: &str, task: Task<'_>) -> Result<()> {
        if !self.replication.rules.is_kodiak {
            return self.sync(key, Task::All).await;
        }
        let state = self.job.store.own_key(&self.path(key), self.bucket.policy).await?;
        let mut after = None;
        loop {
            let (ids, has_more) = Box::pin(self.job.store.ids_after(&state, after)).await?;
            after = ids.last().copied();
            for id in ids {
                if self.has_become_private(key, &state, id, task).await? {
                    self.offer_withdrawal(key, id, Task::All).await?;
                }
            }
            if !has_more {
                return Ok(());
            }
        }
    }
}

/// Sends the withdrawals that a job had not sent when its rules ended. A job of another kind has none.
pub(crate) async fn finish_withdrawals(job: &Job) -> Stored<()> {
    let (state, _) = job.read().await?;
    let Some(is_kodiak) = state.target_is_kodiak else { return Ok(()) };
    let (account, name) = job.names();
    // Another bucket may have been created with the same name.
    let bucket = job.store.find_bucket(account, name).await?;
    let bucket = bucket.filter(|bucket| identity(bucket) == state.source_identity);

    let restrictions = bucket.as_ref().and_then(|bucket| restrictions::digest(&job.store, bucket));
    let now = job.store.clock().wall_micros();
    let state = job.update(|state| state.end(restrictions.as_deref(), now)).await?;

    if job.id.queue().exists(&job.store).await? {
        let mut cursor = Cursor::new(job.id.queue(), &state);
        match &bucket {
            Some(bucket) => while Box::pin(job.drop_entries(bucket.policy, &mut cursor)).await? {},
            None => Box::pin(job.drop_decided_entries(&mut cursor)).await?,
        }
    }

    let error = Box::pin(send(job, bucket, &state, is_kodiak)).await.err().map(|error| error.to_string());
    let record = |ending: &mut Ending| {
        ending.needs_scan &= error.is_some();
        ending.error.clone_from(&error);
    };
    job.update_ending(record).await?;
    let Some(error) = error else { return Ok(()) };
    // The caller starts again, with the remotes that are configured then.
    sleep(RETRY).await;
    Err(StoreError::Unavailable(error))
}

async fn send(job: &Job, bucket: Option<Arc<Directory>>, state: &State, is_kodiak: bool) -> Result<()> {
    let source = bucket.clone().unwrap_or_else(|| job.empty_bucket());
    let withdrawer = Withdrawer { job, sender: Sender::without_rules(job, source, state, is_kodiak) };
    withdrawer.send_changes().await?;

    let Some(ending) = &state.ending else { return Ok(()) };
    if is_kodiak || state.has_public_copies {
        withdrawer.send_retries(ending.since).await?;
    }
    match bucket.filter(|_| ending.needs_scan) {
        Some(bucket) => withdrawer.scan(&bucket, ending.since).await,
        None => Ok(()),
    }
}

/// Makes copies private for a job without rules.
struct Withdrawer<'a> {
    job: &'a Job,
    /// A remote that is no longer configured matters only if something must be sent.
    sender: Result<Sender>,
}

impl Withdrawer<'_> {
    fn sender(&self) -> Result<&Sender> {
        self.sender.as_ref().map_err(|error| TransferError::Unavailable(error.to_string()))
    }

    async fn send_changes(&self) -> Result<()> {
        let send_change = |change: Change, since: u64| async move {
            let sent = async { Box::pin(self.sender()?.withdraw_change(&change)).await }.await;
            self.job.settle(&change.key, sent, since).await
        };
        self.job.for_each_kept(send_change).await
    }

    /// A change that has failed once is known only by its key.
    async fn send_retries(&self, since: u64) -> Result<()> {
        let store = &self.job.store;
        let retries = self.job.id.keys();
        while retries.exists(store).await? {
            let rows = retries.rows(store, None, PAGE).await?;
            for row in &rows {
                self.send_key(&row.name, Task::Repair, since).await?;
                retries.remove(store, &row.name, Precondition::None).await?;
            }
            if rows.len() < PAGE {
                break;
            }
        }
        Ok(())
    }

    async fn scan(&self, bucket: &Arc<Directory>, since: u64) -> Result<()> {
        let keys = local_keys(&self.job.store, bucket, None, false, |_| true);
        keys.try_for_each_concurrent(CONCURRENT_KEYS, |key| async move {
            self.send_key(&key.name, Task::All, since).await
        })
        .await
    }

    async fn send_key(&self, key: &str, task: Task<'_>, since: u64) -> Result<()> {
        let sent = async { Box::pin(self.sender()?.withdraw_key(key, task)).await }.await;
        self.job.settle(key, sent, since).await
    }
}
