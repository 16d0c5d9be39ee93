//! The dry run of an import.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kodiak_node::output::{complain, say, with_causes};
use kodiak_node::text::printable;
use kodiak_node::transfers::{Client, Problem, Totals};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::start::Job;
use super::warnings::Warnings;

/// Further unreadable versions of a bucket are only counted.
const MAX_NAMED: usize = 10_000;
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// One page of the source, or the sum of all pages.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Plan {
    bucket: String,
    #[serde(flatten)]
    totals: Totals,
    settings: Vec<String>,
    warnings: Vec<String>,
    errors: Vec<String>,
    unreadable: Vec<Problem>,
    unreadable_count: usize,
    #[serde(skip_serializing)]
    token: Option<String>,
}

impl Plan {
    fn read(&mut self, client: &Client, job: &Job) -> Result<()> {
        let (mut request, mut last_line) = (json!(job), Instant::now());
        loop {
            let page: Plan = client.call("plan", request.clone())?;
            self.totals = [self.totals, page.totals].into_iter().sum();
            self.settings.extend(page.settings);
            self.warnings.extend(page.warnings);
            self.errors.extend(page.errors);
            self.unreadable_count += page.unreadable.len();
            self.unreadable.extend(page.unreadable);
            self.unreadable.truncate(MAX_NAMED);
            let Some(token) = page.token else { return Ok(()) };
            request["token"] = json!(token);
            if last_line.elapsed() >= LINE_INTERVAL {
                complain(format_args!("{}: {} so far", printable(&self.bucket), self.totals));
                last_line = Instant::now();
            }
        }
    }

    fn print(&self) {
        say!("{}: {}", printable(&self.bucket), self.totals);
        if !self.settings.is_empty() {
            say!("  Settings: {}", self.settings.join(", "));
        }
        self.errors.iter().for_each(|text| say!("  Error: {}", printable(text)));
        self.unreadable.iter().for_each(|problem| say!("  Cannot copy {problem}"));
        if self.unreadable_count > MAX_NAMED {
            say!("  Cannot copy {} more.", self.unreadable_count - MAX_NAMED);
        }
    }
}

pub(super) fn run(client: &Client, jobs: &[Job]) -> Result<()> {
    let (mut plans, mut failed) = (Vec::new(), Vec::new());
    let mut warnings = Warnings::default();
    for job in jobs {
        let mut plan = Plan { bucket: job.bucket.clone(), ..Plan::default() };
        if let Err(error) = plan.read(client, job) {
            plan.errors.push(with_causes(&error));
        }
        if !plan.errors.is_empty() || plan.unreadable_count > 0 {
            failed.push(printable(&job.bucket));
        }
        warnings.add(&job.bucket, &plan.warnings);
        if client.json { plans.push(plan) } else { plan.print() }
    }
    warnings.lines().for_each(|line| client.advise(&line));
    if client.json {
        say!("{}", serde_json::to_string_pretty(&plans)?);
    }
    ensure!(failed.is_empty(), "cannot import all of {}. Nothing was changed", failed.join(", "));
    client
        .advise("Nothing was changed. Next: stop all writes to the source, and run this without --dry-run.");
    Ok(())
}
