//! Imports and bucket replication in `kodiak status`.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use crate::config::settings::Settings;
use crate::layout::count;
use crate::s3_client::Target;
use crate::transfers::{Client, Kind, Report, State, age, printable};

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
    pub advice: Vec<String>,
    /// Advice that does not make the store degraded.
    #[serde(skip)]
    pub reminders: Vec<String>,
}

impl Transfers {
    pub fn gather(folder: &Path, settings: &Settings) -> Transfers {
        let mut all = Transfers::default();
        match Client::from(Target::local(folder, TIMEOUT)).call::<Vec<Report>>("status", json!({})) {
            Ok(reports) => reports.iter().for_each(|report| all.add(report)),
            Err(_) if settings.proxy.remotes.is_empty() => {}
            Err(error) => all.error = Some(error.to_string()),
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
            self.reminders.push(printable(&format!(
                "The replication of {bucket:?} ({account}) to {remote}/{remote_bucket} is unconfirmed. \
                 If it is intended, run `kodiak replication confirm`."
            )));
        }
        if is_late || report.has_problems() {
            let state = if report.has_problems() { "has a problem" } else { "is behind" };
            self.advice.push(format!("The {kind} of {bucket:?} {state}. See `kodiak {kind} status`."));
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
