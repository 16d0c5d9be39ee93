//! Imports and bucket replication in `kodiak status`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_proxy::store::Store;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::local::{self, NOT_RUNNING, Request};
use crate::text::{age, count, printable};
use crate::transfers::{Kind, Report, State};

/// The rest of the status must not wait long for a store that is unwell.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The threshold of the alert `KodiakReplicationBehind`.
const MAX_LAG_SECONDS: u64 = 900;

#[derive(Default, Serialize)]
pub struct Transfers {
    unfinished_imports: usize,
    replicated_buckets: usize,
    backlog: u64,
    oldest_seconds: u64,
    /// Why the figures are unknown.
    error: Option<String>,
    #[serde(skip)]
    pub findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Entry {
    #[serde(flatten)]
    report: Report,
    /// Only a replication that has ended has it.
    left_public: Option<String>,
}

impl Transfers {
    /// The node's response to [`Request::Transfers`].
    pub(crate) async fn reports(store: &Arc<Store>) -> Result<Value> {
        let reports = Box::pin(store.transfer_status());
        Ok(tokio::time::timeout(TIMEOUT, reports).await.context("the store has not responded")??)
    }

    pub fn gather(settings: &Settings) -> Transfers {
        let mut all = Transfers::default();
        match local::ask::<Vec<Entry>>(settings, &Request::Transfers).and_then(|it| it.context(NOT_RUNNING)) {
            Ok(entries) => {
                for Entry { report, left_public } in &entries {
                    match left_public {
                        Some(problem) => all.findings.push(ended_finding(report, problem)),
                        None => all.add(report),
                    }
                }
            }
            Err(_) if settings.proxy.remotes.is_empty() => {}
            Err(error) => {
                let message = format!(
                    "The state of imports and replication is unknown ({error}). If the node has not restarted since an upgrade, restart it."
                );
                all.findings.push(Code::STATE_UNKNOWN.finding(message));
                all.error = Some(error.to_string());
            }
        }
        all
    }

    fn add(&mut self, report: &Report) {
        let Report { kind, bucket, .. } = report;
        let mut is_late = false;
        if *kind == Kind::Replication {
            self.replicated_buckets += 1;
            self.backlog += report.backlog;
            self.oldest_seconds = self.oldest_seconds.max(report.oldest_seconds);
            is_late = report.oldest_seconds > MAX_LAG_SECONDS;
        } else if report.state != State::Finished {
            self.unfinished_imports += 1;
        }
        if report.unconfirmed {
            let Report { account, remote_bucket, .. } = report;
            let remote = report.remote.as_deref().unwrap_or("");
            self.findings.push(Code::REPLICATION_UNCONFIRMED.finding(printable(&format!(
                "The replication of {bucket:?} ({account}) to {remote}/{remote_bucket} is unconfirmed. \
                 If it is intended, run `kodiak replication confirm`."
            ))).about(subject(report)));
        }
        if is_late || report.has_problems() {
            let state = if report.has_problems() { "has a problem" } else { "is behind" };
            self.findings.push(
                Code::TRANSFER_FAILING
                    .finding(format!("The {kind} of {bucket:?} {state}. See `kodiak {kind} status`."))
                    .about(subject(report)),
            );
        }
    }

    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let mut lines =
            Vec::from_iter(self.error.iter().map(|error| ("Backlog", format!("unknown: {error}"))));
        if self.replicated_buckets > 0 {
            let (changes, buckets) =
                (count(self.backlog as usize, "change"), count(self.replicated_buckets, "bucket"));
            lines.push((
                "Backlog",
                format!("{changes} to replicate from {buckets}, oldest {}", age(self.oldest_seconds)),
            ));
        }
        if self.unfinished_imports > 0 {
            lines.push((
                "Import",
                format!("{} unfinished: keep the source running", count(self.unfinished_imports, "bucket")),
            ));
        }
        lines
    }
}

fn ended_finding(report: &Report, problem: &str) -> Finding {
    let Report { bucket, remote_bucket, .. } = report;
    let remote = report.remote.as_deref().unwrap_or("");
    Code::TRANSFER_FAILING
        .finding(printable(&format!(
            "The replication of {bucket:?} has ended, but copies of private objects can still be public at \
         {remote}/{remote_bucket}. {problem}"
        )))
        .about(subject(report))
}

fn subject(Report { kind, account, bucket, .. }: &Report) -> String {
    format!("{kind} of {account}/{bucket}")
}
