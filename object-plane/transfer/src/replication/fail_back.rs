//! Keeps a fail-back from returning the versions that the old source has permanently deleted.
//!
//! A version is left out only if it came from the bucket that now lacks it. It stays in this bucket either way.

use kodiak_storage_api::{Directory, ObjectRecord, VersionId};
use kodiak_store::store::StoreError;
use kodiak_store::store::transfer::{
    EDITED, ORIGIN, Offer, REPLICA, ROLE, SENDER, field, is_replica, revision_of,
};

use super::pairing::Peer;
use super::sender::Sender;
use crate::job::State;
use crate::remote::Result;
use crate::{Transfers, names};

/// The identity of the first source that gave one. It stands in for the [`SENDER`] that release 0.3.0 did not record.
const FIRST_SOURCE: &str = "x-container-sysmeta-replica-first-source";
const MAX_NAMED: usize = 10;

/// Whether the target once had a version, as it is now.
enum WasAtTarget {
    Yes,
    No,
    Unknown,
}

impl Transfers {
    /// A promoted bucket records it too, because the failover can precede the upgrade.
    pub(super) async fn record_first_source(
        &self,
        bucket: &Directory,
        peer: Peer<'_>,
    ) -> std::result::Result<(), StoreError> {
        let is_due = bucket.header(ROLE).is_some() && bucket.header(FIRST_SOURCE).is_none();
        let Some(source) = peer.source.filter(|_| is_due && peer.check(bucket).is_ok()) else {
            return Ok(());
        };
        let (account, name) = names(bucket);
        self.store.update_container(account, name, vec![(FIRST_SOURCE.into(), source.into())]).await
    }
}

impl State {
    pub(super) fn sent_back_warning(&self) -> Option<String> {
        let more = if self.sent_back.len() < MAX_NAMED { "" } else { " The server's log names any others." };
        (!self.sent_back.is_empty()).then(|| {
            format!(
                "These versions were sent although the target may have deleted them on purpose: {}.{more} Delete \
                 those that you do not want at both sites.",
                self.sent_back.join(", ")
            )
        })
    }
}

impl Sender {
    /// Whether to leave out a version that the target lacks.
    pub(super) async fn stays_deleted(&self, offer: &Offer, record: &ObjectRecord) -> Result<bool> {
        // Only a bucket that has been a replica can fail back.
        if self.bucket.header(ROLE).is_none() && field(&record.listing, ORIGIN) != Some(REPLICA) {
            return Ok(false);
        }
        match Box::pin(self.was_at_target(offer.id, record)).await? {
            WasAtTarget::Yes => {
                // Only the operator knows whether the target was restored from a backup instead, so the report says so.
                let state = Box::pin(self.job.update(|state| state.has_left_out = !state.refills)).await?;
                Ok(state.has_left_out)
            }
            WasAtTarget::Unknown if !offer.is_comparison => {
                let version = format!("{:?} ({})", offer.key, offer.id);
                tracing::info!(bucket = self.job.bucket, %version, "sending a version that the target may have deleted");
                let name = |state: &mut State| {
                    if !state.refills
                        && state.sent_back.len() < MAX_NAMED
                        && !state.sent_back.contains(&version)
                    {
                        state.sent_back.push(version.clone());
                    }
                };
                Box::pin(self.job.update(name)).await?;
                Ok(false)
            }
            WasAtTarget::Unknown | WasAtTarget::No => Ok(false),
        }
    }

    async fn was_at_target(&self, id: VersionId, record: &ObjectRecord) -> Result<WasAtTarget> {
        let target = self.target_identity.lock().clone();
        match (record.header(SENDER), target.as_deref()) {
            (Some(sender), Some(target)) if sender == target => return Ok(WasAtTarget::Yes),
            (Some(EDITED), _) | (Some(_), Some(_)) => return Ok(WasAtTarget::No),
            _ => {}
        }

        let (account, name) = self.job.names();
        let bucket = self.job.store.container_record(account, name).await?;
        let is_copy = field(&record.listing, ORIGIN) == Some(REPLICA);
        // An original that precedes the promotion can have reached the target in an earlier fail-back.
        let promotion = bucket.headers.get(ROLE).filter(|_| !is_replica(&bucket));
        if !promotion.map_or(is_copy, |role| revision_of(record, id) < role.timestamp) {
            return Ok(WasAtTarget::No);
        }

        let Some(target) = target else { return Ok(WasAtTarget::Unknown) };
        let (state, _) = self.job.read().await?;
        let is_from_target = is_copy && bucket.header(FIRST_SOURCE) == Some(target.as_str());
        Ok(match state.former_source_created {
            None => WasAtTarget::No,
            Some(created) if is_from_target && created <= id.0.micros() => WasAtTarget::Yes,
            Some(_) => WasAtTarget::Unknown,
        })
    }
}
