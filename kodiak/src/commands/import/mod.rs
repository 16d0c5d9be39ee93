//! `kodiak import`: moves buckets from another S3 store, or into another storage policy.

mod drive;
mod finish;
mod message_pack;
mod plan;
mod scan;
mod start;
mod users;
mod warnings;
mod xl_meta;

use anyhow::{Result, ensure};
use clap::Subcommand;
use kodiak_node::text::printable;
use kodiak_node::transfers::{Client, Kind, Report, State};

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
    /// Search MinIO's drives for keys that it does not list, and import them.
    Scan(scan::Scan),
    /// Verify every version against the source, and end the import if none differs.
    Finish(finish::Finish),
    /// Import the users, keys, groups and policies of MinIO's IAM export.
    Users(users::Users),
}

/// Runs the command.
pub fn run(command: ImportCommand) -> Result<()> {
    match command {
        ImportCommand::Start(arguments) => start::run(arguments),
        ImportCommand::Status { bucket, wait, client } => {
            conclude(&client, &mut client.reports(Kind::Import, bucket.as_deref())?, wait)
        }
        ImportCommand::Finish(arguments) => finish::run(arguments),
        ImportCommand::Scan(arguments) => scan::run(arguments),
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
    let incomplete: Vec<_> =
        reports.iter().filter(|it| it.lacks_hidden_keys()).map(|it| printable(&it.bucket)).collect();
    ensure!(
        incomplete.is_empty(),
        "a scan after the finish found hidden keys that are missing in {}. Keep the source running, and import it \
         again with `kodiak import start REMOTE/BUCKET --to NEW`",
        incomplete.join(", ")
    );
    client.advise(if reports.is_empty() {
        "No bucket is being imported."
    } else if !reports.iter().all(is_idle) {
        "Keep the source running. Next: `kodiak import status --wait`."
    } else if reports.iter().any(Report::may_hide_keys) {
        "Keep the source running. Next: `kodiak import scan REMOTE DRIVE...`, and then `kodiak import finish`."
    } else if reports.iter().any(|report| report.state == State::Copied) {
        "Keep the source running. Next: `kodiak import finish BUCKET`, or `--all`."
    } else {
        "These buckets no longer use their sources."
    });
    Ok(())
}
