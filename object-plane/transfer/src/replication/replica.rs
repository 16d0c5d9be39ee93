//! The receiving side: a read-only bucket to which a source can add versions, but from which it can remove none.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath};
use kodiak_store::store::quota::Growth;
use kodiak_store::store::transfer::{
    Incoming, Offer, Outcome, REPLICA, REVISION, ROLE, SENDER, entry_name, is_importing, is_replica, set,
};
use kodiak_store::store::{Actor, ByteStream, StoreError, WriteError};

use super::pairing::{IDENTITY, Peer, identity};
use super::require_versioning;
use crate::{Transfers, names};

const PROMOTED: &str = "promoted";

/// A text that changes whenever a bucket of this name becomes a replica.
pub(super) fn incarnation(replica: &Directory) -> String {
    replica.headers.get(ROLE).map(|role| entry_name(role.timestamp)).unwrap_or_default()
}

fn not_a_replica(bucket: &Directory) -> StoreError {
    let name = names(bucket).1;
    StoreError::Refused(match bucket.header(ROLE) {
        Some(_) => "The target bucket has been promoted and takes no more changes. After a failover, run \
                    `kodiak replication demote` at the site that clients no longer use."
            .into(),
        None => format!(
            "The target bucket is in use and not a replica. To make it a read-only replica, run \
             `kodiak replication demote {name}` at its site."
        ),
    })
}

impl Transfers {
    pub async fn set_replica(&self, bucket: &Directory, replica: bool) -> Result<(), StoreError> {
        let (account, name) = names(bucket);
        if !replica && bucket.header(ROLE).is_none() {
            return Err(StoreError::Refused(format!("The bucket {name} is not a replica.")));
        }
        if replica {
            self.require_fit_for_replica(bucket).await?;
        }
        let role = if replica { REPLICA } else { PROMOTED };
        self.store
            .update_container(
                account,
                name,
                vec![(ROLE.into(), role.into()), (IDENTITY.into(), identity(bucket))],
            )
            .await
    }

    async fn require_fit_for_replica(&self, bucket: &Directory) -> Result<(), StoreError> {
        require_versioning(bucket)?;
        if is_importing(bucket) {
            let name = names(bucket).1;
            return Err(StoreError::Refused(format!("Finish the import of the bucket {name} first.")));
        }
        self.store.require_current_level("replication").await
    }

    /// Fails where [`Transfers::attach_replica`] would, and changes nothing.
    pub async fn check_replica(&self, bucket: &Directory, peer: Peer<'_>) -> Result<(), StoreError> {
        if bucket.header(ROLE).is_none() && self.is_empty_bucket(bucket).await? {
            return self.require_fit_for_replica(bucket).await;
        }
        self.replica_record(bucket, peer).await.map(drop)
    }

    /// Makes an unused bucket a replica. Returns its `incarnation`.
    pub async fn attach_replica(&self, bucket: &Directory, peer: Peer<'_>) -> Result<String, StoreError> {
        if bucket.header(ROLE).is_none() && self.is_empty_bucket(bucket).await? {
            self.set_replica(bucket, true).await?;
        }
        self.record_first_source(bucket, peer).await?;
        Ok(incarnation(&*self.replica_record(bucket, peer).await?))
    }

    /// The bucket's current record, if it is a replica that takes changes from this peer.
    pub(super) async fn replica_record(
        &self,
        bucket: &Directory,
        peer: Peer<'_>,
    ) -> Result<Arc<Directory>, StoreError> {
        let (account, name) = names(bucket);
        let now = self.store.container_record(account, name).await?;
        peer.check(&now)?;
        if is_replica(&now) && now.policy == bucket.policy { Ok(now) } else { Err(not_a_replica(&now)) }
    }

    /// Applies an offer that the handler has authorized.
    pub async fn receive(
        &self,
        actor: &dyn Actor,
        peer: Peer<'_>,
        bucket: &Directory,
        mut offer: Offer,
        content: Option<ByteStream>,
    ) -> Result<Outcome, WriteError> {
        if !offer.is_comparison {
            self.replica_record(bucket, peer).await?;
        }
        offer.description.protection.restrict_to(bucket);
        offer.check(bucket, self.store.clock().wall_micros()).map_err(WriteError::Invalid)?;
        let ((account, name), description) = (names(bucket), &offer.description);
        let path = ObjectPath::new(account, name, &offer.key);
        let mut incoming = None;
        if let Some(content) = content.filter(|_| !offer.is_comparison) {
            let growth = Growth { bytes: description.size, is_part: false, by_admin: actor.is_admin() };
            if !description.is_marker() && !self.store.fits_quotas(bucket, growth).await? {
                return Err(WriteError::over_quota(bucket));
            }
            let staged = match description.is_marker() {
                true if description.size > 0 => {
                    return Err(WriteError::Invalid("A delete marker has no content.".into()));
                }
                true => None,
                false => Some(self.store.stage_incoming((bucket, &path), description, content, false).await?),
            };
            let version = incoming.insert(Incoming::new(description, REPLICA, offer.id.0, staged));
            set(&mut version.record.headers, REVISION, entry_name(offer.revision));
            description.protection.write_to(&mut version.record);
            if let Some(source) = peer.source {
                set(&mut version.record.headers, SENDER, source);
            }
            if !description.is_marker() {
                self.store.lock_new_version(&path, &mut version.record).await?;
            }
            // The bucket may have been promoted during the upload.
            self.replica_record(bucket, peer).await?;
        }
        let (store, policy) = (self.store.clone(), bucket.policy);
        let apply = async move {
            let added = incoming.as_ref().map(|version| version.record.clone());
            let outcome = store.apply_offer(&path, policy, &offer, incoming).await?;
            if let Some(record) = added {
                store.recheck_written(&path, &record).await?;
            }
            Ok::<_, StoreError>(outcome)
        };
        Ok(self.store.finish_even_if_dropped(apply).await?)
    }
}
