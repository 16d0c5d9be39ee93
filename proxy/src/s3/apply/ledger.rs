//! Decides which files are outdated, by the account's [`Ledger`].

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use http::StatusCode;
pub(in crate::s3) use kodiak_iam::ledger::{
    BEING_WRITTEN, Ledger, Origin, OwnedEntity, OwnedKey, OwnedSettings,
};

use super::run::Trigger;
use super::{Declaration, OUTDATED, Result};
use crate::s3::error::S3Error;

pub(in crate::s3) fn outdated(why: &str) -> S3Error {
    let message = format!("{why}, or go back on purpose with `kodiak apply --rollback`.");
    S3Error::new(StatusCode::CONFLICT, OUTDATED, message)
}

/// The ledger with `file` as the current one. Fails if the file is outdated.
pub(super) fn advance(
    ledger: &Ledger,
    file: &Declaration,
    trigger: Trigger<'_>,
    has_one_node: bool,
) -> Result<Ledger> {
    let revision = file.revision()?;
    let digest = file.digest();
    let mark = (has_one_node && trigger != Trigger::Command).then(|| start_mark(file));
    if digest != ledger.digest && !file.rollback {
        let highest = ledger.revision;
        let is_explicit = has_one_node && trigger == Trigger::Command;
        if revision < highest {
            return Err(outdated(&format!(
                "The store has applied a later file, with revision {highest}. This file has revision {revision}. Set a revision above {highest}"
            )));
        }
        if !is_explicit && ledger.replaced.contains(&digest) {
            return Err(outdated(&format!(
                "A later file with the same revision has replaced this one. Set a revision above {highest}"
            )));
        }
        if mark.as_ref().is_some_and(|mark| ledger.replaced.contains(mark)) {
            return Err(outdated(
                "`kodiak apply` has applied a later file, and this one is unchanged since the last start. Update it",
            ));
        }
    }

    let mut next = Ledger { revision: revision.max(ledger.revision), digest, ..ledger.clone() };
    if let Some(mark) = mark {
        next.replaced = BTreeSet::from([mark]);
    } else if !has_one_node && revision > ledger.revision {
        next.replaced.clear();
    } else if !has_one_node && next.digest != ledger.digest && !ledger.digest.is_empty() {
        next.replaced.insert(ledger.digest.clone());
    }
    Ok(next)
}

/// Differs for each edit of a file, even one that restores its earlier content. It is as long as a digest.
fn start_mark(file: &Declaration) -> String {
    let modified = file.modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    let text = format!("{} {}", file.digest(), modified.as_nanos());
    hex::encode(&blake3::hash(text.as_bytes()).as_bytes()[..8])
}
