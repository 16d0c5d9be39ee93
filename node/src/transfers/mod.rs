//! The client of the server's route for imports and replication.

mod follow;
mod report;

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::Method;
pub use report::{Kind, Problem, Report, State, Totals};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::output::say;
use crate::s3_client::Target;
use crate::text::printable;

/// The options that all of these commands share.
#[derive(Args, Debug)]
pub struct Client {
    /// Storage account, such as `AUTH_test`. Default: the caller's account, or the owner of an existing bucket.
    #[arg(long)]
    account: Option<String>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    target: Target,
}

impl From<Target> for Client {
    fn from(target: Target) -> Client {
        Client { account: None, json: false, target }
    }
}

impl Client {
    /// `request` is a JSON object.
    pub fn call<T: DeserializeOwned>(&self, action: &str, mut request: Value) -> Result<T> {
        if let Some(account) = &self.account {
            request["account"] = json!(account);
        }
        let body =
            self.target.call(Method::POST, "kodiak-transfer", action, request.to_string().into_bytes())?;
        serde_json::from_slice(&body).context("cannot parse the response: use the server's version of kodiak")
    }

    /// The reports of every bucket, or of one, which must then have one.
    pub fn reports(&self, kind: Kind, bucket: Option<&str>) -> Result<Vec<Report>> {
        let request = bucket.map_or(json!({}), |bucket| json!({ "bucket": bucket }));
        let mut reports: Vec<Report> = self.call("status", request)?;
        reports.retain(|report| report.kind == kind);
        if let Some(bucket) = bucket {
            ensure!(!reports.is_empty(), "the bucket {bucket:?} has no {kind}. See `kodiak {kind} status`");
        }
        Ok(reports)
    }

    /// Prints the reports, and fails if any has a problem.
    pub fn show(&self, reports: &[Report], remedy: &str) -> Result<()> {
        if self.json {
            say!("{}", serde_json::to_string_pretty(reports)?);
        } else {
            reports.iter().for_each(|report| say!("{report}"));
        }
        let failed: Vec<_> =
            reports.iter().filter(|it| it.has_problems()).map(|it| printable(&it.bucket)).collect();
        ensure!(failed.is_empty(), "problems in {}. {remedy}", failed.join(", "));
        Ok(())
    }

    /// Prints a line unless the output is JSON.
    pub fn advise(&self, text: &str) {
        if !self.json {
            say!("{text}");
        }
    }
}
