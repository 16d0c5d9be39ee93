//! `kodiak key check`: stored policies and keys that have no effect.

use std::time::Duration;

use anyhow::{Context, Result};
use hyper::Method;
use kodiak_node::output::say;
use kodiak_proxy::s3::CHECK_ACCESS_ROUTE;
use serde::{Deserialize, Serialize};

use super::Common;

pub(super) const HELP: &str = "Example: kodiak key check
Checks your account, or every account if you are a reseller administrator. The exit status is 3 if it finds a problem.";
const PROBLEMS_FOUND: i32 = 3;
/// The server reads the policy of every bucket.
const TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Finding {
    account: String,
    subject: String,
    problem: String,
}

pub(super) fn run(common: &Common) -> Result<()> {
    let body = common
        .target
        .send_within(TIMEOUT, |client| client.request(Method::GET, CHECK_ACCESS_ROUTE, "", Vec::new()))?;
    let findings: Vec<Finding> =
        serde_json::from_slice(&body).context("unexpected response: upgrade the server")?;

    if common.json {
        say!("{}", serde_json::to_string_pretty(&findings)?);
    } else {
        for Finding { account, subject, problem } in &findings {
            say!("{account}, {}: {problem}", subject.escape_debug());
        }
        say!("Problems found: {}.", findings.len());
    }
    if !findings.is_empty() {
        std::process::exit(PROBLEMS_FOUND);
    }
    Ok(())
}
