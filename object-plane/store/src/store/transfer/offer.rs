//! The state of a version at a replication source, and how it changes the target's record.

use kodiak_storage_api::{Directory, ObjectRecord, Timestamp, VersionId};
use serde::{Deserialize, Serialize};

use super::{Description, Incoming, ORIGIN, REPLICA, field, set};
use crate::access::{Acl, OBJECT_ACL};
use crate::large;
use crate::store::object_lock::has_object_lock;
use crate::store::{Bypass, LockMode, ObjectLock, Store, is_delete_marker};

/// The header of a version with the [`Offer::revision`] of its metadata.
pub const REVISION: &str = "x-object-sysmeta-transfer-revision";
/// The header of a version with the identity of the bucket that sent it, until a client edits the version.
pub const SENDER: &str = "x-object-sysmeta-transfer-sender";
/// The [`SENDER`] of a version that a client has edited here.
pub const EDITED: &str = "edited";
/// This store's clocks move ahead to a version's id, so a source may lead them only by these microseconds.
const MAX_AHEAD: u64 = 5_000_000;
const MAX_KEY: usize = 1024;
/// Bytes of a version's listing entry.
const MAX_LISTED: usize = 16 << 10;

/// The state of one version at the source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Offer {
    pub key: String,
    pub description: Description,
    pub id: VersionId,
    pub is_null: bool,
    /// Set if it is the current version or the marker that hides the key. The latest such time wins.
    pub current_since: Option<Timestamp>,
    /// When its metadata last changed, at any site.
    pub revision: Timestamp,
    /// Whether the key has had neither a current version nor a delete marker since `current_since`. This one is the newest.
    pub is_hidden: bool,
    /// Changes nothing.
    pub is_comparison: bool,
    /// Only removes the public grants of an existing copy. The description is empty.
    #[serde(default)]
    pub is_withdrawal: bool,
}

/// The target's version after an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Equal,
    Missing,
    OtherContent,
    OtherMetadata,
    NotCurrent,
}

pub fn entry_name(time: Timestamp) -> String {
    hex::encode(time.to_bytes())
}

pub fn parse_entry(name: &str) -> Option<Timestamp> {
    let mut bytes = [0; Timestamp::ENCODED_LEN];
    hex::decode_to_slice(name, &mut bytes).ok().map(|()| Timestamp::from_bytes(bytes))
}

pub fn revision_of(version: &ObjectRecord, id: VersionId) -> Timestamp {
    version.header(REVISION).and_then(parse_entry).unwrap_or(id.0)
}

/// Dates an edit that replication carries, so that an older state from another site cannot undo it.
pub(crate) fn date_edit(old: &ObjectRecord, new: &mut ObjectRecord, now: Timestamp) {
    if Description::of(old).fingerprint() != Description::of(new).fingerprint()
        || old.header(OBJECT_ACL) != new.header(OBJECT_ACL)
    {
        set(&mut new.headers, REVISION, entry_name(now));
        if field(&old.listing, ORIGIN) == Some(REPLICA) {
            set(&mut new.headers, SENDER, EDITED);
        }
    }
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
    pub fn hides(&self) -> bool {
        self.is_hidden || self.description.is_marker() || self.description.expires_at.is_some()
    }

    pub fn check(&self, bucket: &Directory, now: u64) -> Result<(), String> {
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
    pub(crate) fn edit(&self, store: &Store, held: &ObjectRecord) -> Result<Option<ObjectRecord>, Outcome> {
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
