//! `kodiak replication`: the operator's side of bucket replication. Rules are set through the S3 API.

use anyhow::Result;
use clap::Subcommand;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::output::say;
use crate::transfers::{Client, Kind, Report};

const REMEDY: &str =
    "Failed keys are retried. `kodiak replication verify BUCKET --repair` sends again what differs";

/// See `kodiak replication --help`.
#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    /// Show each bucket's backlog and the age of its oldest entry. Fails if a bucket has a problem.
    #[command(after_help = "Example: kodiak replication status photos --wait")]
    Status {
        /// Default: all buckets.
        bucket: Option<String>,
        /// Wait until the target has caught up.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Compare a bucket with its target, and name the keys that differ. Run it at the source.
    #[command(after_help = "Example: kodiak replication verify photos --repair")]
    Verify {
        /// The source bucket.
        bucket: String,
        /// Send what the target lacks.
        #[arg(long)]
        repair: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Make a replica writable. It then refuses its source. Run it at the target.
    #[command(after_help = "Example: kodiak replication promote photos")]
    Promote {
        /// The replica.
        bucket: String,
        #[command(flatten)]
        client: Client,
    },
    /// Make a versioned bucket a read-only replica. It still sends its own backlog.
    #[command(after_help = "Example: kodiak replication demote photos")]
    Demote {
        /// The bucket.
        bucket: String,
        #[command(flatten)]
        client: Client,
    },
}

/// Runs the command.
pub fn run(command: ReplicationCommand) -> Result<()> {
    match command {
        ReplicationCommand::Status { bucket, wait, client } => {
            let mut reports = client.reports(Kind::Replication, bucket.as_deref())?;
            if reports.is_empty() {
                client.advise("No bucket has replication rules.");
            }
            if wait {
                client.follow(&mut reports, |report| report.is_caught_up() && report.error.is_none())?;
            }
            client.show(&reports, REMEDY)
        }
        ReplicationCommand::Verify { bucket, repair, client } => {
            let mut reports: [Report; 1] =
                [client.call("verify", json!({ "bucket": bucket, "repair": repair }))?];
            client
                .follow(&mut reports, |report| report.verification.as_ref().is_some_and(|pass| pass.done))?;
            client.show(&reports, REMEDY)
        }
        ReplicationCommand::Promote { bucket, client } => set_replica(&client, &bucket, false),
        ReplicationCommand::Demote { bucket, client } => set_replica(&client, &bucket, true),
    }
}

fn set_replica(client: &Client, bucket: &str, is_replica: bool) -> Result<()> {
    client.call::<IgnoredAny>(if is_replica { "demote" } else { "promote" }, json!({ "bucket": bucket }))?;
    if client.json {
        say!("{}", json!({ "bucket": bucket, "replica": is_replica }));
    } else if is_replica {
        say!("{bucket} is a read-only replica. `kodiak replication promote` makes it writable again.");
    } else {
        say!(
            "{bucket} is writable, and refuses its source. Demote the bucket at the other site before clients can reach it."
        );
    }
    Ok(())
}
