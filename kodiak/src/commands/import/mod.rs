//! `kodiak import`: moves buckets from another S3 store, or into another storage policy.

mod plan;
mod start;
mod users;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use kodiak_node::output::complain;
use kodiak_node::transfers::{Client, Kind, Report, State};
use serde_json::json;

const REMEDY: &str = "Fix the cause and run `kodiak import start` again. If `finish` lists only keys that you can give up, add --force";

/// See `kodiak import --help`.
#[derive(Subcommand, Debug)]
pub enum ImportCommand {
    /// Start to import buckets. Clients can use them at once, while the server copies.
    Start(start::Start),
    /// Show the progress of imports. Fails if one has a problem.
    #[command(after_help = "Example: kodiak import status photos --wait")]
    Status {
        /// Default: all buckets.
        bucket: Option<String>,
        /// Wait for the end of the copy or the verification.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Verify every version against the source, and end the import if none differs.
    Finish(Finish),
    /// Import the users, keys, groups and policies of MinIO's IAM export.
    Users(users::Users),
}

/// See `kodiak import finish --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  kodiak import finish photos\n  kodiak import finish --all")]
pub struct Finish {
    /// The bucket in this store.
    #[arg(required_unless_present = "all")]
    bucket: Option<String>,
    /// Finish every import.
    #[arg(long, conflicts_with_all = ["bucket", "force"])]
    all: bool,
    /// End the import at once, unverified. Objects that were not copied stay missing or unreadable.
    #[arg(long)]
    force: bool,
    /// Do not wait for the verification.
    #[arg(long, short)]
    detach: bool,
    #[command(flatten)]
    client: Client,
}

/// Runs the command.
pub fn run(command: ImportCommand) -> Result<()> {
    match command {
        ImportCommand::Start(arguments) => start::run(arguments),
        ImportCommand::Status { bucket, wait, client } => {
            conclude(&client, &mut client.reports(Kind::Import, bucket.as_deref())?, wait)
        }
        ImportCommand::Finish(arguments) => finish(arguments),
        ImportCommand::Users(arguments) => users::run(arguments),
    }
}

fn is_idle(report: &Report) -> bool {
    matches!(report.state, State::Copied | State::Finished)
}

/// Prints the reports and the next step.
fn conclude(client: &Client, reports: &mut [Report], wait: bool) -> Result<()> {
    if wait {
        client.follow(reports, is_idle)?;
    }
    client.show(reports, REMEDY)?;
    client.advise(if reports.is_empty() {
        "No bucket is being imported."
    } else if !reports.iter().all(is_idle) {
        "Keep the source running. Next: `kodiak import status --wait`."
    } else if reports.iter().any(|report| report.state == State::Copied) {
        "Keep the source running. Next: `kodiak import finish BUCKET`, or `--all`."
    } else {
        "These buckets no longer use their sources."
    });
    Ok(())
}

fn finish(Finish { bucket, force, detach, client, .. }: Finish) -> Result<()> {
    let mut reports = client.reports(Kind::Import, bucket.as_deref())?;
    for report in reports.iter_mut().filter(|report| report.state != State::Finished) {
        *report = client
            .call("finish", json!({ "account": report.account, "bucket": report.bucket, "force": force }))?;
    }
    if force {
        complain(format_args!("Warning: objects that were not copied stay missing or unreadable."));
    } else if reports.iter().any(|report| report.state == State::Copying) {
        client.advise("The finish is queued. The verification starts when the copy ends.");
    }
    conclude(&client, &mut reports, !detach)?;
    let is_finished = reports.iter().all(|report| report.state == State::Finished);
    ensure!(detach || is_finished, "the verification was interrupted. Run this command again");
    Ok(())
}
