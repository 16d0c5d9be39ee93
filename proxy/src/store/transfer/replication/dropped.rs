//! Keeps the changes that make copies private when their queue entries are dropped.
//!
//! That happens above `max_backlog`, when a bucket or its rules are deleted, and when the rules get another target. A pass
//! makes up for every other change, but it cannot find a version that has been deleted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_storage_api::{Directory, Timestamp};
use tokio::time::sleep;

use super::feed::{CHANGES, entry_time};
use super::queue::Cursor;
use super::sender::{Sender, Task};
use super::{Approval, Change, Link, Replication, Rules, identity};
use crate::store::transfer::job::Job;
use crate::store::transfer::remote::Result;
use crate::store::transfer::table::{JobId, PAGE};
use crate::store::transfer::{TransferError, decode, encode};
use crate::store::{NewObject, Precondition, StoreError};

type Stored<T> = std::result::Result<T, StoreError>;

/// How long after a change a job without rules still tries to send it. Its target may be gone for good.
const GIVE_UP: Duration = Duration::from_secs(30 * 24 * 3600);
const RETRY: Duration = Duration::from_secs(5);

impl Job {
    /// Call it before the queue entry `name` is removed.
    pub(super) async fn keep_withdrawals(&self, name: &str, mut changes: Vec<Change>) -> Stored<()> {
        changes.retain(|change| !change.withdrawn.is_empty());
        if changes.is_empty() {
            return Ok(());
        }

        let table = self.id.withdrawals();
        let entry = NewObject { headers: vec![(CHANGES.into(), encode(&changes)?)], ..NewObject::reserved() };
        table.create(&self.store).await?;
        table.put(&self.store, name, entry, Bytes::new(), Precondition::None).await
    }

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

    /// The names of the oldest kept entries.
    async fn kept_entries(&self, after: Option<String>) -> Stored<Vec<String>> {
        let table = self.id.withdrawals();
        if !table.exists(&self.store).await? {
            return Ok(Vec::new());
        }
        let rows = table.rows(&self.store, after, PAGE).await?;
        Ok(rows.into_iter().map(|row| row.name).collect())
    }

    /// Removes each kept entry once `send` has succeeded for all its changes.
    async fn for_each_kept<F>(&self, send: impl Fn(Change, u64) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let table = self.id.withdrawals();
        let mut names = self.kept_entries(None).await?;
        while let Some(last) = names.last().cloned() {
            for name in names {
                let Some(entry) = table.get(&self.store, &name).await? else { continue };
                let changes: Vec<Change> = decode(entry.header(CHANGES).unwrap_or("").as_bytes())?;
                for change in changes {
                    send(change, entry_time(&name)).await?;
                }
                table.remove(&self.store, &name, Precondition::None).await?;
            }
            names = self.kept_entries(Some(last)).await?;
        }
        Ok(())
    }
}

impl Sender {
    pub(super) async fn send_kept_withdrawals(&self) -> Result<()> {
        let send = |change: Change, since| async move {
            if self.replication.rules.is_kodiak {
                // The pass sends the ACLs of the versions that a rule selects.
                Box::pin(self.withdraw(&change)).await
            } else {
                Box::pin(self.send_key(&change.key, Task::Change(&change), since)).await
            }
        };
        self.job.for_each_kept(send).await
    }

    /// A sender that selects no version, so it can only make copies private.
    fn without_rules(job: &Job, bucket: Arc<Directory>, source: String, rules: Rules) -> Result<Sender> {
        let link = Link { source, claims_target: false, ..Link::of(&bucket, &rules) };
        // A version that was queued stays selected by its job's id.
        let other_job = JobId { id: "ended".into(), policy: job.id.policy };
        Ok(Sender {
            target: job.store.open_target(&bucket, &rules, link)?,
            target_identity: Default::default(),
            job: job.clone(),
            bucket,
            replication: Arc::new(Replication { rules, job: other_job, revision: 0 }),
            slots: Arc::default(),
            busy: Default::default(),
        })
    }

    /// Unlike [`Sender::withdraw`], it never attaches, which could make the target a replica again.
    async fn withdraw_without_rules(&self, change: &Change) -> Result<()> {
        if !self.replication.rules.is_kodiak {
            return self.sync(&change.key, Task::Change(change)).await;
        }
        for &id in &change.withdrawn {
            if self.needs_withdrawal(&change.key, id).await? {
                self.offer_withdrawal(&change.key, id).await?;
            }
        }
        Ok(())
    }
}

/// Sends the withdrawals that a job had not sent when its rules ended. A job of another kind has none.
pub(in crate::store::transfer) async fn finish_withdrawals(job: &Job) -> Stored<()> {
    let (state, _) = job.read().await?;
    let Some(is_kodiak) = state.target_is_kodiak else { return Ok(()) };
    let (account, name) = job.names();
    // Another bucket may have been created with the same name.
    let bucket =
        job.store.find_bucket(account, name).await?.filter(|it| identity(it) == state.source_identity);

    if job.id.queue().exists(&job.store).await? {
        let mut cursor = Cursor::new(job.id.queue(), &state);
        match &bucket {
            Some(bucket) => while Box::pin(job.drop_entries(bucket.policy, &mut cursor)).await? {},
            None => Box::pin(job.drop_decided_entries(&mut cursor)).await?,
        }
    }

    let rules = Rules {
        target: state.address,
        is_kodiak,
        rules: Vec::new(),
        document: String::new(),
        approval: Some(Approval::default()),
    };
    let bucket = bucket.unwrap_or_else(|| job.empty_bucket());
    let sender = Sender::without_rules(job, bucket, state.source_identity, rules);
    let send = |change: Change, since: u64| {
        let sender = &sender;
        async move {
            let sent = match sender {
                Ok(sender) => Box::pin(sender.withdraw_without_rules(&change)).await,
                Err(error) => Err(TransferError::Unavailable(error.to_string())),
            };
            let age = Duration::from_micros(job.store.clock.wall_micros().saturating_sub(since));
            match sent {
                Err(error) if matches!(error, TransferError::Rejected(_)) || age > GIVE_UP => {
                    tracing::warn!(bucket = job.bucket, key = ?change.key, %error, "failed to make a copy private");
                    Ok(())
                }
                sent => sent,
            }
        }
    };
    if let Err(error) = job.for_each_kept(send).await {
        // The caller starts again, with the remotes that are configured then.
        sleep(RETRY).await;
        return Err(StoreError::Unavailable(error.to_string()));
    }
    Ok(())
}
