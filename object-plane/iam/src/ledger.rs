//! What the file of `kodiak apply` owns, and which files and keys are outdated.
//!
//! It is part of the account's IAM records. One compare-and-set therefore revokes a key and bars its return.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ledger {
    /// The highest so far. A rollback does not lower it.
    pub revision: u64,
    /// The digest of the current file.
    pub digest: String,
    /// In a cluster, the digests of the files that were replaced since `revision` last rose. One node has no late
    /// starter, so there an earlier file is an edit that goes back. It keeps only the mark of its last start.
    pub replaced: BTreeSet<String>,
    /// The fingerprints of the key pairs that a file has removed or replaced.
    pub revoked: BTreeSet<u64>,
    /// By unique ID, so that the file does not own a user that was created again by hand.
    pub entities: BTreeMap<String, OwnedEntity>,
    pub keys: BTreeMap<String, OwnedKey>,
    pub buckets: BTreeMap<String, OwnedSettings>,
    /// When a run last wrote each bucket, in microseconds since 1970. It is [`BEING_WRITTEN`] until that run ends.
    #[serde(default)]
    pub written: BTreeMap<String, u64>,
    /// The ID of the run that is changing buckets.
    pub writer: Option<u64>,
    /// Rises with every write, including the writer's heartbeats.
    pub sequence: u64,
}

pub const BEING_WRITTEN: u64 = u64::MAX;

pub type OwnedSettings = BTreeMap<String, Origin>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Origin {
    /// It existed before the file named it, so the file never removes it.
    #[default]
    Adopted,
    Created,
}

impl Origin {
    /// The origin of an item that the file writes. Changing an existing item does not make it the file's to remove.
    pub fn after_write(earlier: Option<Origin>, exists: bool) -> Origin {
        if exists { earlier.unwrap_or_default() } else { Origin::Created }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnedEntity {
    /// The file no longer owns an entity that was renamed by hand.
    pub name: String,
    pub origin: Origin,
    /// By the field of the file, and then by name or unique ID.
    pub parts: BTreeMap<String, BTreeMap<String, Origin>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnedKey {
    pub origin: Origin,
    pub fingerprint: u64,
    /// False only if the file has deactivated the key.
    pub active: bool,
}

impl Ledger {
    /// The file's settings on a bucket. It has created none on a bucket that is newer than its last write.
    pub fn owned_settings(&self, name: &str, bucket: Option<&Directory>) -> OwnedSettings {
        let mut settings = self.buckets.get(name).cloned().unwrap_or_default();
        if bucket.zip(self.written.get(name)).is_some_and(|(bucket, time)| bucket.created.micros() > *time) {
            settings.values_mut().for_each(|origin| *origin = Origin::Adopted);
        }
        settings
    }

    /// The most that the newly revoked key pairs add to the stored size: 20 digits and a comma each.
    pub(crate) fn revoked_bytes_since(&self, earlier: &Ledger) -> u64 {
        21 * self.revoked.len().saturating_sub(earlier.revoked.len()) as u64
    }
}
