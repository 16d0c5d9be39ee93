//! The receiving side: a read-only bucket to which a source can add versions, but from which it can remove none.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, Timestamp, VersionId};
use serde::{Deserialize, Serialize};

use super::fail_back::EDITED;
use super::feed::{entry_name, parse_entry};
use super::pairing::{IDENTITY, Peer, identity};
use super::require_versioning;
use crate::access::{Acl, OBJECT_ACL};
use crate::large;
use crate::store::object_lock::has_object_lock;
use crate::store::quota::Growth;
use crate::store::transfer::description::{field, set};
use crate::store::transfer::incoming::{ORIGIN, REPLICA};
use crate::store::transfer::{Description, Incoming, is_importing, names};
use crate::store::{
    Actor, Bypass, ByteStream, LockMode, ObjectLock, Store, StoreError, WriteError, is_delete_marker,
};

/// [`REPLICA`], or [`PROMOTED`] for a bucket that a source may not make a replica again.
pub(super) const ROLE: &str = "x-container-sysmeta-replica";
const PROMOTED: &str = "promoted";
/// The header of a version with the [`Offer::revision`] of its metadata.
const REVISION: &str = "x-object-sysmeta-transfer-revision";
/// The header of a version with the [`identity`] of the bucket that sent it, until a client edits the version.
pub(super) const SENDER: &str = "x-object-sysmeta-transfer-sender";
const READ_ONLY: &str = "The bucket is a read-only replica. An administrator can make it writable with `kodiak replication promote`.";
/// This store's clocks move ahead to a version's id, so a source may lead them only by these microseconds.
const MAX_AHEAD: u64 = 5_000_000;
const MAX_KEY: usize = 1024;
/// Bytes of a version's listing entry.
const MAX_LISTED: usize = 16 << 10;

/// The state of one version at the source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) key: String,
    pub(crate) description: Description,
    pub(in crate::store) id: VersionId,
    pub(in crate::store) is_null: bool,
    /// Set if it is the current version or the marker that hides the key. The latest such time wins.
    pub(in crate::store) current_since: Option<Timestamp>,
    /// When its metadata last changed, at any site.
    pub(in crate::store) revision: Timestamp,
    /// Whether the key has had neither a current version nor a delete marker since `current_since`. This one is the newest.
    pub(in crate::store) is_hidden: bool,
    /// Changes nothing.
    pub(in crate::store) is_comparison: bool,
    /// Only removes the public grants of an existing copy. The description is empty.
    #[serde(default)]
    pub(crate) is_withdrawal: bool,
}

/// The target's version after an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Equal,
    Missing,
    OtherContent,
    OtherMetadata,
    NotCurrent,
}

pub(super) fn revision_of(version: &ObjectRecord, id: VersionId) -> Timestamp {
    version.header(REVISION).and_then(parse_entry).unwrap_or(id.0)
}

/// Dates an edit that replication carries, so that an older state from another site cannot undo it.
pub(in crate::store) fn date_edit(old: &ObjectRecord, new: &mut ObjectRecord, now: Timestamp) {
    if Description::of(old).fingerprint() != Description::of(new).fingerprint()
        || old.header(OBJECT_ACL) != new.header(OBJECT_ACL)
    {
        set(&mut new.headers, REVISION, entry_name(now));
        if field(&old.listing, ORIGIN) == Some(REPLICA) {
            set(&mut new.headers, SENDER, EDITED);
        }
    }
}

pub(crate) fn is_replica(bucket: &Directory) -> bool {
    bucket.header(ROLE) == Some(REPLICA)
}

/// A text that changes whenever a bucket of this name becomes a replica.
pub(super) fn incarnation(replica: &Directory) -> String {
    replica.headers.get(ROLE).map(|role| entry_name(role.timestamp)).unwrap_or_default()
}

pub(in crate::store) fn refuse_on_replica(bucket: &Directory) -> Result<(), WriteError> {
    if is_replica(bucket) { Err(WriteError::Denied(READ_ONLY.into())) } else { Ok(()) }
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

/// `None` unless the version is a public copy.
fn without_public_grants(held: &ObjectRecord) -> Option<ObjectRecord> {
    if field(&held.listing, ORIGIN) != Some(REPLICA) || !Acl::own(held)?.is_public() {
        return None;
    }
    let mut record = held.clone();
    set(&mut record.headers, OBJECT_ACL, Acl::without_public(held.header(OBJECT_ACL)?));
    Some(record)
}

impl Offer {
    /// Whether it can leave the key without a current version.
    pub(crate) fn hides(&self) -> bool {
        self.is_hidden || self.description.is_marker() || self.description.expires_at.is_some()
    }

    fn check(&self, bucket: &Directory, now: u64) -> Result<(), String> {
        let Description { etag, content_type, listing, .. } = &self.description;
        let listed = listing.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        if self.key.is_empty()
            || self.key.len() > MAX_KEY
            || self.key.contains('\0')
            || self.id.0 == Timestamp::ZERO
        {
            return Err("The key or the version id is not valid.".into());
        }
        if listed + etag.len() + content_type.len() > MAX_LISTED {
            return Err("The version's metadata is too large.".into());
        }
        if !self.description.protection.is_valid() {
            return Err("The version's owner or encryption options are not valid.".into());
        }
        let times = [Some(self.id.0), self.current_since, Some(self.revision)];
        if times.into_iter().flatten().any(|time| time.micros() > now + MAX_AHEAD) {
            return Err("The version is from the future. Synchronize the clocks of the two sites.".into());
        }
        let lock = ObjectLock::of(&Incoming::new(&self.description, REPLICA, self.id.0, None).record);
        if (lock.retention.is_some() || lock.legal_hold == Some(true)) && !has_object_lock(bucket) {
            return Err("The version is locked. Enable object lock on the target bucket.".into());
        }
        Ok(())
    }

    /// The record that replaces the target's, if it has to change.
    pub(in crate::store) fn edit(
        &self,
        store: &Store,
        held: &ObjectRecord,
    ) -> Result<Option<ObjectRecord>, Outcome> {
        if self.is_withdrawal {
            return match without_public_grants(held) {
                Some(_) if self.is_comparison => Err(Outcome::OtherMetadata),
                private => Ok(private),
            };
        }
        let edited = self.edit_metadata(store, held)?;

        // A copy can lack the ACL of its revision, because an earlier release sent none. An original cannot.
        let revision = revision_of(held, self.id);
        let is_copy = field(&held.listing, ORIGIN) == Some(REPLICA);
        let is_newer = self.revision > revision || self.revision == revision && is_copy;
        if !is_newer || self.description.protection.is_in(held) {
            return Ok(edited);
        }
        if self.is_comparison {
            return Err(Outcome::OtherMetadata);
        }
        let protection = self.description.protection.permitted_for(held);
        if protection.is_in(held) {
            return Ok(edited);
        }
        let mut record = edited.unwrap_or_else(|| held.clone());
        protection.write_to(&mut record);
        Ok(Some(record))
    }

    fn edit_metadata(&self, store: &Store, held: &ObjectRecord) -> Result<Option<ObjectRecord>, Outcome> {
        let mut record = held.clone();
        self.description.write_metadata(&mut record);
        // On the way back, a static large object returns as the whole object that was sent for it.
        let is_same = (held.size, &held.etag) == (self.description.size, &self.description.etag)
            || held.header(large::STATIC).is_some();
        let references = [large::DYNAMIC, large::symlink::TARGET, large::symlink::ACCOUNT];
        if !is_same
            || is_delete_marker(held) != is_delete_marker(&record)
            || references.iter().any(|name| held.header(name) != record.header(name))
        {
            return Err(Outcome::OtherContent);
        }
        let (old, mut lock) = (ObjectLock::of(held), ObjectLock::of(&record));
        if let Some(old) = old.retention {
            let keeps_mode = |mode| {
                mode == LockMode::Compliance || mode == old.mode || old.until / 1000 < store.confirmed_now()
            };
            lock.retention =
                lock.retention.filter(|new| new.until >= old.until && keeps_mode(new.mode)).or(Some(old));
        }
        lock.write_to(&mut record.headers);
        let (before, after) = (Description::of(held), Description::of(&record));
        let (is_equal, revision) = (before.fingerprint() == after.fingerprint(), entry_name(self.revision));
        if self.is_comparison {
            return if is_equal { Ok(None) } else { Err(Outcome::OtherMetadata) };
        }
        // A newer revision is stored even with equal metadata, because an earlier offer may still be on its way.
        if self.revision <= revision_of(held, self.id) && (is_equal || held.header(REVISION).is_some()) {
            return Ok(None);
        }
        // One offer can stand for several changes: a legal hold was lifted, the metadata edited, and the hold set again.
        let mut released = held.clone();
        ObjectLock { legal_hold: None, ..old }.write_to(&mut released.headers);
        if before.fixed_metadata() != after.fixed_metadata()
            && store.require_unlocked(&released, Bypass::None).is_err()
        {
            return Err(Outcome::OtherMetadata);
        }
        set(&mut record.headers, REVISION, revision);
        Ok(Some(record))
    }
}

impl Store {
    pub(crate) async fn set_replica(&self, bucket: &Directory, replica: bool) -> Result<(), StoreError> {
        let (account, name) = names(bucket);
        if !replica && bucket.header(ROLE).is_none() {
            return Err(StoreError::Refused(format!("The bucket {name} is not a replica.")));
        }
        if replica {
            self.require_fit_for_replica(bucket).await?;
        }
        let role = if replica { REPLICA } else { PROMOTED };
        self.update_container(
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
        self.require_current_level("replication").await
    }

    /// Fails where [`Store::attach_replica`] would, and changes nothing.
    pub(crate) async fn check_replica(&self, bucket: &Directory, peer: Peer<'_>) -> Result<(), StoreError> {
        if bucket.header(ROLE).is_none() && self.is_empty_bucket(bucket).await? {
            return self.require_fit_for_replica(bucket).await;
        }
        self.replica_record(bucket, peer).await.map(drop)
    }

    /// Makes an unused bucket a replica. Returns its [`incarnation`].
    pub(crate) async fn attach_replica(
        &self,
        bucket: &Directory,
        peer: Peer<'_>,
    ) -> Result<String, StoreError> {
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
        let now = self.container_record(account, name).await?;
        peer.check(&now)?;
        if is_replica(&now) && now.policy == bucket.policy { Ok(now) } else { Err(not_a_replica(&now)) }
    }

    /// Applies an offer that the handler has authorized.
    pub(crate) async fn receive(
        self: &Arc<Self>,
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
        offer.check(bucket, self.clock.wall_micros()).map_err(WriteError::Invalid)?;
        let ((account, name), description) = (names(bucket), &offer.description);
        let path = ObjectPath::new(account, name, &offer.key);
        let mut incoming = None;
        if let Some(content) = content.filter(|_| !offer.is_comparison) {
            let growth = Growth { bytes: description.size, is_part: false, by_admin: actor.is_admin() };
            if !description.is_marker() && !self.fits_quotas(bucket, growth).await? {
                return Err(WriteError::over_quota(bucket));
            }
            let staged = match description.is_marker() {
                true if description.size > 0 => {
                    return Err(WriteError::Invalid("A delete marker has no content.".into()));
                }
                true => None,
                false => Some(self.stage_incoming((bucket, &path), description, content, false).await?),
            };
            let version = incoming.insert(Incoming::new(description, REPLICA, offer.id.0, staged));
            set(&mut version.record.headers, REVISION, entry_name(offer.revision));
            description.protection.write_to(&mut version.record);
            if let Some(source) = peer.source {
                set(&mut version.record.headers, SENDER, source);
            }
            if !description.is_marker() {
                self.lock_new_version(&path, &mut version.record).await?;
            }
            // The bucket may have been promoted during the upload.
            self.replica_record(bucket, peer).await?;
        }
        let (store, policy) = (self.clone(), bucket.policy);
        let apply = async move {
            let added = incoming.as_ref().map(|version| version.record.clone());
            let outcome = store.apply_offer(&path, policy, &offer, incoming).await?;
            if let Some(record) = added {
                store.recheck_written(&path, &record).await?;
            }
            Ok::<_, StoreError>(outcome)
        };
        Ok(self.finish_even_if_dropped(apply).await?)
    }
}
