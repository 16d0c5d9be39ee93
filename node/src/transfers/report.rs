//! The state of one bucket's import or replication, and its text.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use crate::text::{age, count, printable};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Import,
    Replication,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Copying,
    Copied,
    Verifying,
    Finished,
    Replicating,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Totals {
    pub versions: u64,
    pub bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub struct Problem {
    key: String,
    reason: String,
}

/// The number of versions by the strongest check that their content has passed.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Checks {
    bytes: u64,
    checksum: u64,
    etag: u64,
    size: u64,
    /// Not checked, because a MinIO target does not list them.
    hidden: u64,
    /// Not read by a deep verification, because the target has denied it.
    denied: u64,
}

/// One walk through a bucket's listing.
#[derive(Serialize, Deserialize)]
pub struct Pass {
    pub number: u64,
    pub done: bool,
    #[serde(flatten)]
    pub seen: Totals,
    pub problem_count: u64,
    problems: Vec<Problem>,
    #[serde(default)]
    deep: bool,
    #[serde(default)]
    checks: Checks,
    /// The versions that are not copied, because that could undo a delete at the destination.
    #[serde(default)]
    left_out_count: u64,
    #[serde(default)]
    left_out: Vec<Problem>,
    /// Whether the source is a MinIO whose drives have not all been scanned.
    #[serde(default)]
    may_hide_keys: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Report {
    pub kind: Kind,
    pub account: String,
    pub bucket: String,
    pub remote: Option<String>,
    pub remote_bucket: String,
    pub state: State,
    /// Why it makes no progress.
    pub error: Option<String>,
    warning: Option<String>,
    /// Whether its rules were stored by a release that did not check who may use the remote.
    #[serde(default)]
    pub unconfirmed: bool,
    /// Whether the import was started together with all other buckets of its remote.
    #[serde(default)]
    pub of_all: bool,
    /// When the oldest scan of the source's drives began, in seconds since 1970.
    oldest_scan: Option<u32>,
    #[serde(default)]
    lacks_hidden_keys: bool,
    pub total: Option<Totals>,
    pub pass: Option<Pass>,
    pub verification: Option<Pass>,
    pub backlog: u64,
    pub oldest_seconds: u64,
    failed: u64,
    pub failures: Vec<Problem>,
}

impl Report {
    pub fn is_caught_up(&self) -> bool {
        self.backlog == 0 && self.pass.as_ref().is_none_or(|pass| pass.done)
    }

    /// Whether every key that is left to send has already failed.
    pub fn has_only_failures(&self) -> bool {
        self.failed > 0 && self.backlog == self.failed && self.pass.as_ref().is_none_or(|pass| pass.done)
    }

    /// The pass whose problems stay until the operator acts. Replication retries those of its own passes.
    pub fn checked_pass(&self) -> Option<&Pass> {
        match self.state {
            State::Finished => None,
            State::Replicating => self.verification.as_ref(),
            _ => self.pass.as_ref(),
        }
    }

    pub fn has_problems(&self) -> bool {
        let differs = self.checked_pass().is_some_and(|pass| pass.problem_count > 0);
        self.state != State::Finished && (self.error.is_some() || self.failed > 0 || differs)
    }

    pub fn may_hide_keys(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.may_hide_keys)
    }

    /// An import reports its verification in place of its copy.
    fn last_verification(&self) -> Option<&Pass> {
        match self.kind {
            Kind::Import => self.pass.as_ref(),
            Kind::Replication => self.verification.as_ref(),
        }
    }

    /// Fails unless the last verification has read both sides.
    pub fn require_deep(&self) -> anyhow::Result<()> {
        ensure!(
            self.last_verification().is_some_and(|pass| pass.deep),
            "{:?} was verified without --deep, by another command or by a node that needs an upgrade",
            self.bucket
        );
        let denied = self.last_verification().map_or(0, |pass| pass.checks.denied);
        ensure!(
            denied == 0,
            "the target refused to read {}. The usual cause is AccessDenied. For --deep, allow the remote's key s3:GetObjectVersion",
            count(denied as usize, "version")
        );
        Ok(())
    }

    /// Whether a scan after the finish has found keys that were not imported.
    pub fn lacks_hidden_keys(&self) -> bool {
        self.lacks_hidden_keys
    }

    fn headline(&self) -> String {
        let Report { bucket, account, remote_bucket, .. } = self;
        let remote = self.remote.as_ref().map(|remote| format!("{remote}/")).unwrap_or_default();
        let seen = self.pass.as_ref().map(|pass| pass.seen).unwrap_or_default();
        let total = self.total.map(|total| format!(" of {total}")).unwrap_or_default();
        let state = match self.state {
            State::Copying => format!("copying, {seen}{total}"),
            State::Verifying => format!("verifying, {seen}{total}"),
            State::Copied => format!("copied, {seen}"),
            State::Finished if self.may_hide_keys() => "finished for the listed keys only".to_owned(),
            State::Finished => "finished".to_owned(),
            State::Replicating if self.is_caught_up() => "caught up".to_owned(),
            State::Replicating => {
                let pass = self.pass.as_ref().filter(|pass| !pass.done);
                let pass = pass.map(|_| format!("; comparing all keys, {seen} so far")).unwrap_or_default();
                format!("backlog {}, oldest {}{pass}", self.backlog, age(self.oldest_seconds))
            }
        };
        let direction = if self.kind == Kind::Import { "from" } else { "to" };
        printable(&format!("{bucket} ({account}) {direction} {remote}{remote_bucket}: {state}"))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Kind::Import { "import" } else { "replication" })
    }
}

impl std::iter::Sum for Totals {
    fn sum<I: Iterator<Item = Totals>>(parts: I) -> Totals {
        parts.fold(Totals::default(), |all, part| Totals {
            versions: all.versions.saturating_add(part.versions),
            bytes: all.bytes.saturating_add(part.bytes),
        })
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", count(self.versions as usize, "version"), ByteSize(self.bytes))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A problem of the whole bucket has no key.
        if !self.key.is_empty() {
            write!(f, "{:?}: ", self.key)?;
        }
        f.write_str(&printable(&self.reason))
    }
}

fn list_checks(f: &mut fmt::Formatter<'_>, checks: &Checks) -> fmt::Result {
    let kinds = [
        (checks.bytes, "by reading both sides"),
        (checks.checksum, "by checksum"),
        (checks.etag, "by ETag"),
        (checks.size, "by size only"),
    ];
    let used: Vec<_> = kinds
        .iter()
        .filter(|(versions, _)| *versions > 0)
        .map(|(versions, how)| format!("{versions} {how}"))
        .collect();
    if !used.is_empty() {
        write!(f, "\n  Content checked: {}", used.join(", "))?;
    }
    if checks.hidden > 0 {
        write!(
            f,
            "\n  Not checked: {} of keys that MinIO hides",
            count(checks.hidden as usize, "older version")
        )?;
    }
    Ok(())
}

fn list(f: &mut fmt::Formatter<'_>, problems: &[Problem], total: u64) -> fmt::Result {
    problems.iter().try_for_each(|problem| write!(f, "\n  {problem}"))?;
    match total.saturating_sub(problems.len() as u64) {
        0 => Ok(()),
        more => write!(f, "\n  {more} more: see the server's log."),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline())?;
        for (label, text) in [("Error", &self.error), ("Warning", &self.warning)] {
            text.iter().try_for_each(|text| write!(f, "\n  {label}: {}", printable(text)))?;
        }
        list(f, &self.failures, self.failed)?;
        if let Some(Pass { done, seen, problem_count, .. }) = &self.verification {
            let which = if *done { "Last" } else { "Running" };
            write!(f, "\n  {which} verification: {seen}, {}", count(*problem_count as usize, "difference"))?;
        }
        let Some(pass) = self.last_verification() else { return Ok(()) };
        list_checks(f, &pass.checks)?;
        if let Some(seconds) = self.oldest_scan.filter(|_| self.state == State::Finished) {
            let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.into()));
            write!(
                f,
                "\n  Hidden keys: as of the scan at {time}. Scan again if MinIO has had writes since."
            )?;
        }
        if let Some(pass) = self.checked_pass() {
            list(f, &pass.problems, pass.problem_count)?;
        }
        if pass.left_out_count > 0 {
            let versions = count(pass.left_out_count as usize, "version");
            let label = match self.kind {
                Kind::Import => {
                    "Warning: Only at the source, because a client has deleted the hidden key or its version"
                }
                Kind::Replication => "Deleted at the target and not sent back",
            };
            write!(f, "\n  {label}: {versions}")?;
        }
        list(f, &pass.left_out, pass.left_out_count)
    }
}
