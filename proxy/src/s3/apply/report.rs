//! The outcome of applying a file.

use std::collections::HashSet;
use std::fmt;

use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::undeclared::ACCOUNT_ACL;
use super::{INVALID, OUTDATED};
use crate::s3::error::S3Error;

/// What a run changed, or would change. It holds no secret.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ApplyReport {
    pub(super) changes: Vec<Change>,
    /// The users, keys and grants that the store has and the file lacks.
    #[serde(default)]
    pub(in crate::s3) undeclared: Vec<String>,
    /// Those of `undeclared` that `--prune` leaves, because the file does not name their bucket.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unprunable: Vec<String>,
    /// The declared keys that stay revoked.
    #[serde(default)]
    pub(in crate::s3) revoked: Vec<String>,
    /// What stays although the file suggests otherwise.
    pub warnings: Vec<String>,
    /// The buckets that need another run. Everything else is applied.
    pub failures: Vec<String>,
    /// The names of those buckets.
    #[serde(skip)]
    pub(super) unfinished: Vec<String>,
    /// The digest of the file.
    #[serde(skip)]
    pub(super) digest: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) action: Action,
    pub(super) item: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) after: Option<String>,
}

impl Change {
    /// The entity or bucket, such as `user app` for `user app: key app`.
    fn subject(&self) -> &str {
        self.item.split_once(": ").map_or(&self.item, |(subject, _)| subject)
    }

    pub(super) fn bucket(&self) -> Option<&str> {
        self.subject().strip_prefix("bucket ")
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::s3) enum Action {
    Create,
    Update,
    Remove,
}

impl ApplyReport {
    /// One line for each change, such as `create user app`.
    pub fn changes(&self) -> impl ExactSizeIterator<Item = String> {
        self.changes
            .iter()
            .map(|change| format!("{} {}", format!("{:?}", change.action).to_lowercase(), change.item))
    }

    /// The users, keys and grants that the store has and the file lacks, such as `user app: policy readwrite`.
    pub fn undeclared(&self) -> &[String] {
        &self.undeclared
    }

    /// Those of [`ApplyReport::undeclared`] that `--prune` leaves, because the file does not name their bucket.
    pub fn unprunable(&self) -> &[String] {
        &self.unprunable
    }

    /// For a dry run, one line for each way in which the store differs from the file.
    pub fn differences(&self) -> Vec<String> {
        let undeclared = self.undeclared.iter().map(|item| format!("{item} is not in the file"));
        let revoked = self.revoked.iter().map(|key| format!("{key} was revoked by hand"));
        self.changes().map(|change| format!("it would {change}")).chain(undeclared).chain(revoked).collect()
    }

    /// False if the changes only create entities and buckets. An addition to an existing one can be a `Deny`.
    pub fn may_revoke(&self) -> bool {
        let created = self.changes.iter().filter(|change| matches!(change.action, Action::Create));
        let created: HashSet<&str> = created.map(|change| change.item.as_str()).collect();
        self.changes
            .iter()
            .any(|change| !matches!(change.action, Action::Create) || !created.contains(change.subject()))
    }

    pub(super) fn changes_account(&self) -> bool {
        self.changes.iter().any(|change| change.item == ACCOUNT_ACL)
    }

    pub(in crate::s3) fn add(&mut self, action: Action, item: String) {
        self.changes.push(Change { action, item, before: None, after: None });
    }

    pub(in crate::s3) fn set(&mut self, item: String, before: Option<String>, after: String) {
        let action = if before.is_some() { Action::Update } else { Action::Create };
        self.changes.push(Change { action, item, before, after: Some(after) });
    }

    pub(super) fn fail(&mut self, bucket: &str, why: &str) {
        self.failures.push(format!("bucket {bucket}: {why}"));
        self.unfinished.push(bucket.to_owned());
    }

    pub(in crate::s3) fn keep_adopted(&mut self, item: &str) {
        self.warnings.push(format!("{item} stays, because the file did not create it. Remove it by hand."));
    }
}

/// The changes, with the old and new value of each update.
impl fmt::Display for ApplyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (line, change) in self.changes().zip(&self.changes) {
            writeln!(f, "{line}")?;
            if let (Some(before), Some(after)) = (&change.before, &change.after) {
                writeln!(f, "  - {before}\n  + {after}")?;
            }
        }
        Ok(())
    }
}

/// Why a file was not applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// The file has a mistake. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// A later file or secret has replaced this one. Nothing was changed.
    #[error("{0}")]
    Outdated(String),
    /// Another attempt may succeed soon.
    #[error("{0}")]
    Unavailable(String),
    /// The store needs an operator, for example because it is full.
    #[error("{0}")]
    Refused(String),
}

impl ApplyError {
    pub(super) fn of(error: S3Error) -> ApplyError {
        let message = error.message().to_owned();
        match error.code {
            INVALID => ApplyError::Invalid(message),
            OUTDATED => ApplyError::Outdated(message),
            _ if error.status == StatusCode::SERVICE_UNAVAILABLE => ApplyError::Unavailable(message),
            _ => ApplyError::Refused(message),
        }
    }
}
