//! Keeps the changes that make copies private when their queue entries are dropped.
//!
//! That happens above `max_backlog`, when a bucket or its rules are deleted, and when the rules get another target. A pass
//! makes up for every other change, but it cannot find a version that has been deleted.

use bytes::Bytes;
use kodiak_store::store::transfer::Change;
use kodiak_store::store::{NewObject, Precondition, StoreError};

use super::feed::{CHANGES, entry_time};
use super::sender::{Sender, Task};
use crate::job::Job;
use crate::remote::Result;
use crate::table::PAGE;
use crate::{decode, encode};

type Stored<T> = std::result::Result<T, StoreError>;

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
    pub(super) async fn for_each_kept<F>(&self, send: impl Fn(Change, u64) -> F) -> Result<()>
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
}
