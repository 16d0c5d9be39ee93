//! The client of the server's route for moves between storage policies.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hyper::Method;
use kodiak_proxy::s3::MOVE_ROUTE;
use kodiak_proxy::store::{MovePlan, MoveReport};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::output::with_causes;
use crate::progress::Progress;
use crate::s3_client::Target;
use crate::text::printable;

/// How long the server may be away, as for a restart.
const MAX_OUTAGE: Duration = Duration::from_secs(600);
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

/// A pass also counts the objects that failed to move, so after a failure only the moved ones are certain.
/// A paused move does not report its failures.
fn done_bytes(report: &MoveReport) -> u64 {
    let done = match (&report.error, report.pass) {
        (Some(_), _) => report.moved_bytes,
        (None, _) if report.paused => report.moved_bytes,
        (None, 0 | 1) => report.checked_bytes,
        (None, _) => report.total_bytes,
    };
    done.min(report.total_bytes)
}

/// How far an unfinished move has come, in words.
pub fn progress(report: &MoveReport) -> String {
    if report.pass > 1 && report.error.is_none() && !report.paused {
        return format!("looking for remaining objects, pass {}", report.pass);
    }
    let percent = (u128::from(done_bytes(report)) * 100).checked_div(report.total_bytes.into());
    format!("{}% done{}", percent.unwrap_or(0), if report.paused { ", paused" } else { "" })
}

pub struct Client {
    pub target: Target,
    /// Default: the caller's account, or the owner of the bucket's name.
    pub account: Option<String>,
}

impl Client {
    fn call<T: DeserializeOwned>(&self, action: &str, mut request: Value) -> Result<T> {
        request["account"] = json!(self.account);
        let body = self.target.call(Method::POST, MOVE_ROUTE, action, request.to_string().into_bytes())?;
        serde_json::from_slice(&body).context("cannot parse the response: use the server's version of kodiak")
    }

    /// Lists the whole bucket, and changes nothing.
    pub fn plan(&self, bucket: &str, to: &str) -> Result<MovePlan> {
        let part =
            |after: &Option<String>| self.call("plan", json!({ "bucket": bucket, "to": to, "after": after }));
        let mut plan: MovePlan = part(&None)?;
        while plan.next.is_some() {
            plan.extend(part(&plan.next)?);
        }
        Ok(plan)
    }

    pub fn start(&self, bucket: &str, to: &str, rate: Option<u64>) -> Result<MoveReport> {
        self.call("start", json!({ "bucket": bucket, "to": to, "rate": rate }))
    }

    pub fn set_paused(&self, bucket: &str, is_paused: bool) -> Result<MoveReport> {
        self.call(if is_paused { "pause" } else { "resume" }, json!({ "bucket": bucket }))
    }

    /// The account and the name of each container with images, volumes, backups or the audit trail.
    pub fn internal_containers(&self) -> Result<Vec<(String, String)>> {
        self.call("internal", json!({}))
    }

    /// The last move of one bucket, or all unfinished ones.
    pub fn reports(&self, bucket: Option<&str>) -> Result<Vec<MoveReport>> {
        self.call("status", json!({ "bucket": bucket }))
    }

    /// Waits until a move ends or is paused, and shows its progress and its errors on standard error.
    pub fn follow(&self, mut report: MoveReport) -> Result<MoveReport> {
        let bar = Progress::new("Moving MiB", report.total_bytes / MIB);
        let begun = Instant::now();
        let mut last_response = begun;
        let mut shown = None;
        while !report.finished {
            if report.paused {
                return Ok(report);
            }
            bar.set(done_bytes(&report) / MIB, report.total_bytes / MIB);
            std::thread::sleep((begun.elapsed() / 10).clamp(MIN_INTERVAL, MAX_INTERVAL));

            let obstacle = match self.reports(Some(&report.bucket)) {
                Ok(mut reports) => {
                    let fresh = reports.pop().context("the bucket was deleted during the move")?;
                    ensure!(fresh.to == report.to, "another command now moves the bucket to {}", fresh.to);
                    last_response = Instant::now();
                    report = fresh;
                    report.error.clone()
                }
                Err(error) if with_causes(&error).contains("NoSuchBucket") => return Err(error),
                Err(error) if last_response.elapsed() < MAX_OUTAGE => Some(with_causes(&error)),
                Err(error) => {
                    return Err(error.context("stopped waiting. The move resumes when the server is back"));
                }
            };
            // Each object's error names its key, so only the first one is shown.
            if let Some(text) = obstacle.as_ref().filter(|_| shown.is_none()) {
                bar.note(&format!("Will retry: {}", printable(text)));
            }
            shown = obstacle;
        }
        bar.finish();
        Ok(report)
    }
}
