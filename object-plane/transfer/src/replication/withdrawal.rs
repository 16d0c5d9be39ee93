//! Removes the public grants of copies at a Kodiak that get no offer, because their version is deleted or no longer
//! selected.

use kodiak_storage_api::VersionId;
use kodiak_store::access::{Acl, OBJECT_ACL};
use kodiak_store::store::KeyState;
use kodiak_store::store::transfer::{Change, Description, Offer, Outcome, optional, revision_of};
use serde::{Deserialize, Serialize};

use super::Rules;
use super::sender::{Sender, Source, Task, differs};
use crate::TransferError;
use crate::remote::Result;

/// Bounds both lists of [`Withdrawals`].
const MAX_KEPT: usize = 100;
const MAX_NAMED: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Withdrawals {
    /// The prefixes that a rule has covered while the target took ACLs.
    covered: Vec<String>,
    /// The copies that the target has refused to make private.
    refused: Vec<(String, VersionId)>,
    /// Whether some refusals are only in the log.
    has_more: bool,
}

impl Withdrawals {
    pub(super) fn cover(&mut self, rules: &Rules) {
        for rule in &rules.rules {
            if !self.covers(&rule.prefix) {
                self.covered.push(rule.prefix.clone());
            }
        }
        if self.covered.len() > MAX_KEPT {
            self.covered = vec![String::new()];
        }
    }

    fn covers(&self, key: &str) -> bool {
        self.covered.iter().any(|prefix| key.starts_with(prefix.as_str()))
    }

    fn note_refusal(&mut self, key: &str, id: VersionId) {
        let copy = (key.to_owned(), id);
        // The remote's key can be limited to the keys that the rules cover.
        if self.covers(key) && !self.refused.contains(&copy) {
            self.refused.push(copy);
            self.has_more |= self.refused.len() > MAX_KEPT;
            self.refused.truncate(MAX_KEPT);
        }
    }

    pub(super) fn dismiss(&mut self) {
        self.refused.clear();
        self.has_more = false;
    }

    pub(super) fn warning(&self) -> Option<String> {
        let named = self.refused.iter().take(MAX_NAMED);
        let mut copies: Vec<_> = named.map(|(key, id)| format!("{key:?} (version {id})")).collect();
        if self.has_more || self.refused.len() > MAX_NAMED {
            copies.push("those that the server's log names".into());
        }
        (!copies.is_empty()).then(|| {
            format!(
                "The target refused to make these copies private, so they can still be public: {}. Allow the remote's \
                 key s3:ReplicateObject on them, and upgrade all of the target's nodes. Then `kodiak replication \
                 verify --repair` retries the first {MAX_KEPT}. `kodiak replication confirm` dismisses this warning.",
                copies.join(", ")
            )
        })
    }
}

impl Sender {
    pub(super) async fn withdraw(&self, change: &Change) -> Result<()> {
        // During the target's upgrade, only some of its nodes take ACLs.
        let takes_acls = self.target_identity.lock().is_some();
        if takes_acls || Box::pin(self.job.read()).await?.0.withdrawals.covers(&change.key) {
            for &id in &change.withdrawn {
                if !self.withdraw_version(&change.key, id).await? {
                    Box::pin(self.job.update(|state| state.withdrawals.note_refusal(&change.key, id)))
                        .await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn retry_withdrawals(&self) -> Result<()> {
        let refused = Box::pin(self.job.read()).await?.0.withdrawals.refused;
        for copy in refused {
            if self.withdraw_version(&copy.0, copy.1).await? {
                Box::pin(self.job.update(|state| state.withdrawals.refused.retain(|it| *it != copy))).await?;
            }
        }
        Ok(())
    }

    /// Whether a version is private, and may have been public. Only then does the target learn its key.
    pub(super) async fn has_become_private(
        &self,
        key: &str,
        state: &KeyState,
        id: VersionId,
        task: Task<'_>,
    ) -> Result<bool> {
        let record = optional(Box::pin(self.job.store.own_record(state, id)).await)?;
        let Some(record) = record else { return Ok(false) };
        // The queue has sent each edit that was made under rules. Only a verification looks for the others.
        let was_edited = matches!(task, Task::Compare | Task::Repair) && revision_of(&record, id) != id.0;
        let has_public_acl = Acl::own(&record).is_some_and(|acl| acl.is_readable_by_everyone());
        let may_have_been_public = has_public_acl || (was_edited && record.header(OBJECT_ACL).is_some());
        Ok(may_have_been_public && !self.is_public(key, &record).await?)
    }

    /// For a version that no rule selects, but that earlier rules may have copied. The caller holds the key's lock.
    pub(super) async fn sync_unselected(
        &self,
        source: &Source<'_>,
        id: VersionId,
        task: Task<'_>,
    ) -> Result<()> {
        let key = source.name;
        if !self.has_become_private(key, &source.state, id, task).await? {
            return Ok(());
        }
        let is_covered = Box::pin(self.job.read()).await?.0.withdrawals.covers(key);
        if !is_covered && self.target_identity.lock().is_none() {
            return Ok(());
        }

        if matches!(task, Task::Compare) {
            return match self.offer_withdrawal(key, id, task).await {
                Ok(Outcome::OtherMetadata) => Err(differs(id, "is private, but public")),
                Err(TransferError::Rejected(_)) | Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
        }
        if !self.send_withdrawal(key, id).await? {
            Box::pin(self.job.update(|state| state.withdrawals.note_refusal(key, id))).await?;
        }
        Ok(())
    }

    /// Returns false if the target refuses.
    async fn withdraw_version(&self, key: &str, id: VersionId) -> Result<bool> {
        let _turn = self.lock(key).await;
        let _slot = self.slots.take(0).await;
        Ok(!self.needs_withdrawal(key, id).await? || self.send_withdrawal(key, id).await?)
    }

    pub(super) async fn needs_withdrawal(&self, key: &str, id: VersionId) -> Result<bool> {
        let state = self.job.store.own_key(&self.path(key), self.bucket.policy).await?;
        let record = optional(Box::pin(self.job.store.own_record(&state, id)).await)?;
        let Some(record) = record else { return Ok(true) };
        Ok(!self.replication.selects(key, &record) && !self.is_public(key, &record).await?)
    }

    pub(super) async fn offer_withdrawal(&self, key: &str, id: VersionId, task: Task<'_>) -> Result<Outcome> {
        let offer = Offer {
            key: key.to_owned(),
            description: Description::default(),
            id,
            is_null: false,
            current_since: None,
            revision: id.0,
            is_hidden: false,
            is_comparison: matches!(task, Task::Compare),
            is_withdrawal: true,
        };
        self.target.offer(&offer, None).await
    }

    /// Returns false if the target refuses.
    async fn send_withdrawal(&self, key: &str, id: VersionId) -> Result<bool> {
        match self.offer_withdrawal(key, id, Task::All).await {
            Err(TransferError::Rejected(why)) => {
                self.target.attach(true).await?;
                tracing::warn!(bucket = self.job.bucket, ?key, %id, %why, "failed to make a copy private");
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }
}
