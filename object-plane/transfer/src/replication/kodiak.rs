//! Sends versions to another Kodiak, which takes them in any order and any number of times.

use kodiak_storage_api::VersionId;
use kodiak_store::large;
use kodiak_store::store::is_null;
use kodiak_store::store::transfer::{Offer, Outcome, revision_of};

use super::sender::{FirstFailure, Sender, Source, Task, differs};
use crate::TransferError;
use crate::pass::SMALL;
use crate::remote::Result;

impl Sender {
    pub(super) async fn sync_kodiak(&self, source: &Source<'_>, task: Task<'_>) -> Result<()> {
        let mut failure = FirstFailure::default();
        if let Task::Change(change) = task {
            let current = source.current.filter(|id| !change.is_new && !change.versions.contains(id));
            for id in change.versions.iter().copied().chain(current) {
                failure.note(self.offer(source, id, task).await)?;
            }
            return failure.finish();
        }
        let mut after = None;
        loop {
            let (ids, has_more) = Box::pin(self.job.store.ids_after(&source.state, after)).await?;
            after = ids.last().copied();
            for id in ids {
                failure.note(self.offer(source, id, task).await)?;
            }
            if !has_more {
                return failure.finish();
            }
        }
    }

    async fn offer(&self, source: &Source<'_>, id: VersionId, task: Task<'_>) -> Result<()> {
        let slot = self.slots.take(0).await;
        let Some(record) = self.selected(source, id).await? else {
            return match task {
                Task::Change(_) => Ok(()),
                _ => Box::pin(self.sync_unselected(source, id, task)).await,
            };
        };
        let mut description = self.describe(source, id, &record).await?;
        let is_reference = record.header(large::DYNAMIC).is_some() || large::symlink::is_link(&record);
        if is_reference && self.replication.rules.target.bucket != self.job.names().1 {
            let why = "a symlink or a dynamic manifest needs a target bucket of the same name";
            return Err(TransferError::Rejected(why.into()));
        }
        let is_current = source.current == Some(id);
        if is_current && self.replication.rule(source.name, &record).is_some_and(|rule| rule.delete_markers) {
            description.expires_at = source.state.expiry();
        }
        let size = description.size;
        let is_new = matches!(task, Task::Change(change) if change.is_new);
        let offer = Offer {
            key: source.name.to_owned(),
            description,
            id,
            is_null: is_null(&record),
            current_since: is_current.then(|| source.state.current_since()),
            revision: revision_of(&record, id),
            is_hidden: is_current && source.is_hidden,
            is_comparison: matches!(task, Task::Compare),
            is_withdrawal: false,
        };
        let mut outcome =
            if is_new && size <= SMALL { Outcome::Missing } else { self.target.offer(&offer, None).await? };
        drop(slot);
        if outcome == Outcome::Missing && self.stays_deleted(&offer, &record).await? {
            source.comparison.leave_out(id);
            return Ok(());
        }
        if outcome == Outcome::Missing && !offer.is_comparison {
            let _slot = self.slots.take(size).await;
            let content = self.content(source, id, &record).await?;
            outcome = self.target.offer(&offer, Some(content(0..size))).await?;
        }
        match outcome {
            Outcome::Equal if offer.is_comparison || source.comparison.is_deep => {
                Box::pin(self.check_replica(source, &offer, &record)).await
            }
            Outcome::Equal => Ok(()),
            Outcome::Missing => Err(differs(id, "is missing")),
            Outcome::OtherContent => Err(differs(id, "has other content")),
            Outcome::OtherMetadata => Err(differs(id, "has other metadata, tags, locks or grants")),
            Outcome::NotCurrent => Err(differs(id, "is not the current one")),
        }
    }
}
