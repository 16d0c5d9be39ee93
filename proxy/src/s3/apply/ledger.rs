//! What the file owns, and which files and keys are outdated.
//!
//! It is part of the account's IAM records. One compare-and-set therefore revokes a key and bars its return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use http::StatusCode;
use kodiak_storage_api::Directory;
use serde::{Deserialize, Serialize};

use super::run::Trigger;
use super::{Declaration, OUTDATED, Result};
use crate::s3::error::S3Error;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct Ledger {
    /// The highest so far. A rollback does not lower it.
    pub(super) revision: u64,
    /// The digest of the current file.
    pub(in crate::s3) digest: String,
    /// In a cluster, the digests of the files that were replaced since `revision` last rose. One node has no late
    /// starter, so there an earlier file is an edit that goes back. It keeps only the [`start_mark`] of its last start.
    replaced: BTreeSet<String>,
    /// The fingerprints of the key pairs that a file has removed or replaced.
    pub(in crate::s3) revoked: BTreeSet<u64>,
    /// By unique ID, so that the file does not own a user that was created again by hand.
    pub(in crate::s3) entities: BTreeMap<String, OwnedEntity>,
    pub(in crate::s3) keys: BTreeMap<String, OwnedKey>,
    pub(super) buckets: BTreeMap<String, OwnedSettings>,
    /// When a run last wrote each bucket, in microseconds since 1970. It is [`BEING_WRITTEN`] until that run ends.
    #[serde(default)]
    pub(super) written: BTreeMap<String, u64>,
    /// The ID of the run that is changing buckets.
    pub(super) writer: Option<u64>,
    /// Rises with every write, including the writer's heartbeats.
    pub(super) sequence: u64,
}

pub(super) const BEING_WRITTEN: u64 = u64::MAX;

pub(super) type OwnedSettings = BTreeMap<String, Origin>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::s3) enum Origin {
    /// It existed before the file named it, so the file never removes it.
    #[default]
    Adopted,
    Created,
}

impl Origin {
    /// The origin of an item that the file writes. Changing an existing item does not make it the file's to remove.
    pub(in crate::s3) fn after_write(earlier: Option<Origin>, exists: bool) -> Origin {
        if exists { earlier.unwrap_or_default() } else { Origin::Created }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct OwnedEntity {
    /// The file no longer owns an entity that was renamed by hand.
    pub(in crate::s3) name: String,
    pub(in crate::s3) origin: Origin,
    /// By the field of the file, and then by name or unique ID.
    pub(in crate::s3) parts: BTreeMap<String, BTreeMap<String, Origin>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct OwnedKey {
    pub(in crate::s3) origin: Origin,
    pub(in crate::s3) fingerprint: u64,
    /// False only if the file has deactivated the key.
    pub(in crate::s3) active: bool,
}

pub(in crate::s3) fn outdated(why: &str) -> S3Error {
    let message = format!("{why}, or go back on purpose with `kodiak apply --rollback`.");
    S3Error::new(StatusCode::CONFLICT, OUTDATED, message)
}

impl Ledger {
    /// The file's settings on a bucket. It has created none on a bucket that is newer than its last write.
    pub(super) fn owned_settings(&self, name: &str, bucket: Option<&Directory>) -> OwnedSettings {
        let mut settings = self.buckets.get(name).cloned().unwrap_or_default();
        if bucket.zip(self.written.get(name)).is_some_and(|(bucket, time)| bucket.created.micros() > *time) {
            settings.values_mut().for_each(|origin| *origin = Origin::Adopted);
        }
        settings
    }

    /// The most that the newly revoked key pairs add to the stored size: 20 digits and a comma each.
    pub(in crate::s3) fn revoked_bytes_since(&self, earlier: &Ledger) -> u64 {
        21 * self.revoked.len().saturating_sub(earlier.revoked.len()) as u64
    }

    /// The ledger with `file` as the current one. Fails if the file is outdated.
    pub(super) fn advance(
        &self,
        file: &Declaration,
        trigger: Trigger<'_>,
        has_one_node: bool,
    ) -> Result<Ledger> {
        let revision = file.revision()?;
        let digest = file.digest();
        let mark = (has_one_node && trigger != Trigger::Command).then(|| start_mark(file));
        if digest != self.digest && !file.rollback {
            let highest = self.revision;
            let is_explicit = has_one_node && trigger == Trigger::Command;
            if revision < highest {
                return Err(outdated(&format!(
                    "The store has applied a later file, with revision {highest}. This file has revision {revision}. Set a revision above {highest}"
                )));
            }
            if !is_explicit && self.replaced.contains(&digest) {
                return Err(outdated(&format!(
                    "A later file with the same revision has replaced this one. Set a revision above {highest}"
                )));
            }
            if mark.as_ref().is_some_and(|mark| self.replaced.contains(mark)) {
                return Err(outdated(
                    "`kodiak apply` has applied a later file, and this one is unchanged since the last start. Update it",
                ));
            }
        }

        let mut next = Ledger { revision: revision.max(self.revision), digest, ..self.clone() };
        if let Some(mark) = mark {
            next.replaced = BTreeSet::from([mark]);
        } else if !has_one_node && revision > self.revision {
            next.replaced.clear();
        } else if !has_one_node && next.digest != self.digest && !self.digest.is_empty() {
            next.replaced.insert(self.digest.clone());
        }
        Ok(next)
    }
}

/// Differs for each edit of a file, even one that restores its earlier content. It is as long as a digest.
fn start_mark(file: &Declaration) -> String {
    let modified = file.modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    let text = format!("{} {}", file.digest(), modified.as_nanos());
    hex::encode(&blake3::hash(text.as_bytes()).as_bytes()[..8])
}
