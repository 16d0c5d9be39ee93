//! The status of imports and replication, as commands and the dashboard show it.

use kodiak_store::store::transfer::optional;
use kodiak_store::store::{BucketSetting, StoreError};
use serde::Serialize;

use super::job::{Active, Ending, Job, State, Total};
use super::pass::{Pass, Problem};
use super::replication::Backlog;
use super::{Import, Transfers};

const UNVERIFIED: &str = "It was ended with --force, so objects can be missing.";

#[derive(Debug, Default, Serialize)]
pub struct Report {
    kind: &'static str,
    account: String,
    bucket: String,
    remote: Option<String>,
    remote_bucket: String,
    state: &'static str,
    error: Option<String>,
    warning: Option<String>,
    unconfirmed: bool,
    /// Whether the import was started together with all other buckets of its remote.
    of_all: bool,
    /// When the oldest of an import's complete scans began, in seconds since 1970.
    oldest_scan: Option<u64>,
    /// Whether a scan after the finish has found keys that were not imported.
    lacks_hidden_keys: bool,
    total: Option<Total>,
    pass: Option<Pass>,
    verification: Option<Pass>,
    backlog: u64,
    oldest_seconds: u64,
    failed: u64,
    failures: Vec<Problem>,
    /// Why copies can be public although their originals became private before the rules ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_public: Option<String>,
}

impl Report {
    /// The source or the target, if it is a bucket of this remote.
    pub fn bucket_at(&self, remote: &str) -> Option<&str> {
        (self.remote.as_deref() == Some(remote)).then_some(self.remote_bucket.as_str())
    }
}

impl Transfers {
    /// See `Store::transfer_status`.
    pub async fn transfer_status(&self) -> Result<serde_json::Value, StoreError> {
        let mut reports = self.transfer_reports(None, None).await?;
        for job in Job::all(&self.store, String::new()).await? {
            let Some((state, _)) = optional(job.read().await)? else { continue };
            if let Some(problem) = state.ending.as_ref().and_then(Ending::problem) {
                reports.push(Report {
                    left_public: Some(problem),
                    ..job.common("replication", "replicating", state)
                });
            }
        }
        Ok(serde_json::json!(reports))
    }

    pub async fn transfer_reports(
        &self,
        account: Option<&str>,
        bucket: Option<&str>,
    ) -> Result<Vec<Report>, StoreError> {
        let prefix = [account, bucket].into_iter().map_while(|name| Some(format!("{}/", name?))).collect();
        let mut reports: Vec<Report> = Vec::new();
        for job in Job::all(&self.store, prefix).await? {
            if bucket.is_none_or(|bucket| bucket == job.names().1)
                && let Some(report) = optional(job.report().await)?
            {
                reports.retain(|old| {
                    (old.kind, &old.account, &old.bucket) != (report.kind, &report.account, &report.bucket)
                });
                reports.push(report);
            }
        }
        Ok(reports)
    }
}

impl Job {
    /// Fails with [`StoreError::NoObject`] for a job that has ended, other than a finished import.
    pub(super) async fn report(&self) -> Result<Report, StoreError> {
        let active = self.active().await?;
        if let Some(Active::Replication(_, replication)) = &active {
            let Backlog { state, changes, oldest_seconds, failed, failures, .. } =
                self.backlog(replication).await?;
            let backlog = changes + failed;
            let warning = replication.warning(&state);
            let unconfirmed = replication.rules.approval.is_none();
            let common = self.common("replication", "replicating", state);
            return Ok(Report { backlog, warning, unconfirmed, oldest_seconds, failed, failures, ..common });
        }
        let (mut state, _) = self.read().await?;
        let stage = match (&active, &state.verification) {
            (None, _) if state.is_finished && self.was_imported().await? => "finished",
            (None, _) => return Err(StoreError::NoObject),
            _ if state.due_pass().is_some() => "copying",
            (_, Some(verification)) if !verification.done || verification.problem_count == 0 => "verifying",
            _ => "copied",
        };
        if let (Some(pass), Some(total)) = (state.pass.as_mut().filter(|pass| !pass.done), state.total) {
            pass.bytes = pass.bytes.max(pass.received.min(total.bytes));
        }
        let warning = (state.is_finished && !state.is_verified()).then(|| UNVERIFIED.to_owned());
        let is_scanned = state.scans.is_some() && state.scan_gap().is_none();
        let oldest_scan = state.oldest_scan().filter(|_| is_scanned).map(|micros| micros / 1_000_000);
        let lacks_hidden_keys = state.lacks_hidden_keys();
        if let Some(verification) = state.verification.take().filter(|_| state.due_pass().is_none()) {
            state.pass = Some(verification);
        }
        if let Some(pass) = &mut state.pass {
            pass.may_hide_keys = lacks_hidden_keys || pass.may_hide_keys && !is_scanned;
            // The total comes from a listing, which lacks the hidden keys.
            if let Some(total) = state.total.as_mut().filter(|total| total.versions < pass.versions) {
                *total = Total { versions: pass.versions, bytes: pass.bytes };
            }
        }
        Ok(Report { warning, oldest_scan, lacks_hidden_keys, ..self.common("import", stage, state) })
    }

    /// False if the bucket has been deleted since.
    async fn was_imported(&self) -> Result<bool, StoreError> {
        let (account, name) = self.names();
        let bucket = self.store.find_bucket(account, name).await?;
        Ok(bucket.is_some_and(|bucket| bucket.headers.contains_key(Import::HEADER)))
    }

    fn common(&self, kind: &'static str, stage: &'static str, state: State) -> Report {
        let (account, bucket) = self.names();
        Report {
            kind,
            account: account.into(),
            bucket: bucket.into(),
            remote: state.address.remote,
            remote_bucket: state.address.bucket,
            state: stage,
            error: state.error.filter(|_| !state.is_finished),
            of_all: state.is_of_all,
            total: state.total,
            pass: state.pass,
            verification: state.verification,
            ..Report::default()
        }
    }
}
