//! `kodiak replication`: the operator's side of bucket replication. Rules are set through the S3 API.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Subcommand;
use kodiak_node::output::{complain, say};
use kodiak_node::text::printable;
use kodiak_node::transfers::{Client, Kind, Report};
use serde::de::IgnoredAny;
use serde_json::json;

const RETRY_WAIT: Duration = Duration::from_secs(45);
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
        /// Wait until the target has caught up. Fails once only failed keys have been left for 45 seconds.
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
        /// Also read every version on both sides, and compare the bytes.
        #[arg(long)]
        deep: bool,
        #[command(flatten)]
        client: Client,
    },
    /// Confirm a bucket's rules, and choose what its copies may lose. Run it at the source.
    #[command(after_help = "Example: kodiak replication confirm photos --allow-loss acl")]
    Confirm {
        /// The source bucket.
        bucket: String,
        /// Also send objects whose ACL or encryption the target cannot keep. Replaces the earlier choice.
        #[arg(long, value_name = "WHAT", value_delimiter = ',', value_parser = ["acl", "encryption"])]
        allow_loss: Vec<String>,
        #[command(flatten)]
        client: Client,
    },
    /// After a failover, also send back the versions that the old source has deleted or lost.
    #[command(after_help = "Example: kodiak replication refill photos")]
    Refill {
        /// The promoted bucket, which replicates to its old source.
        bucket: String,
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
    /// Make a versioned bucket a read-only replica, or free a replica for another source. It still sends its own backlog.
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
            if let Some(bucket) = &bucket
                && client.call::<bool>("is-replica", json!({ "bucket": bucket }))?
            {
                client.advise(&format!(
                    "{bucket} is a read-only replica. Its source shows what has yet to arrive."
                ));
                let own: Vec<Report> = client.call("status", json!({ "bucket": bucket }))?;
                if own.iter().all(|report| report.kind != Kind::Replication) {
                    ensure!(!wait, "a replica cannot tell when it has caught up. Use --wait at its source");
                    return client.show(&[], REMEDY);
                }
            }
            let mut reports = client.reports(Kind::Replication, bucket.as_deref())?;
            if reports.is_empty() {
                client.advise("No bucket has replication rules.");
            }
            if wait {
                catch_up(&client, &mut reports)?;
            }
            client.show(&reports, REMEDY)
        }
        ReplicationCommand::Verify { bucket, repair, deep, client } => {
            let mut request = json!({ "bucket": bucket, "repair": repair });
            // An older server refuses the field.
            if deep {
                request["deep"] = json!(true);
            }
            let mut reports: [Report; 1] = [client.call("verify", request)?];
            client
                .follow(&mut reports, |report| report.verification.as_ref().is_some_and(|pass| pass.done))?;
            client.show(&reports, REMEDY)?;
            if deep { reports[0].require_deep() } else { Ok(()) }
        }
        ReplicationCommand::Confirm { bucket, allow_loss, client } => confirm(&client, &bucket, &allow_loss),
        ReplicationCommand::Refill { bucket, client } => {
            let mut reports: [Report; 1] = [client.call("refill", json!({ "bucket": bucket }))?];
            catch_up(&client, &mut reports)?;
            client.show(&reports, REMEDY)
        }
        ReplicationCommand::Promote { bucket, client } => set_replica(&client, &bucket, false),
        ReplicationCommand::Demote { bucket, client } => set_replica(&client, &bucket, true),
    }
}

fn confirm(client: &Client, bucket: &str, allow_loss: &[String]) -> Result<()> {
    let report: Report = client.call("confirm", json!({ "bucket": bucket, "allow_loss": allow_loss }))?;
    if client.json {
        say!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }

    let target = format!("{}/{}", report.remote.unwrap_or_default(), report.remote_bucket);
    let losses = if allow_loss.is_empty() { "none".to_owned() } else { allow_loss.join(", ") };
    say!("Confirmed the replication of {bucket} to {}. Allowed losses: {losses}.", printable(&target));
    Ok(())
}

/// Waits for the backlog to drain, or for the retries of the last keys to stay unsuccessful.
fn catch_up(client: &Client, reports: &mut [Report]) -> Result<()> {
    let is_done = |report: &Report| report.is_caught_up() && report.error.is_none();
    let (mut shown, mut last_busy) = (BTreeSet::<String>::new(), Instant::now());
    client.follow_until(reports, |reports| {
        let mut failures = BTreeSet::<String>::new();
        for report in reports {
            let bucket = printable(&report.bucket);
            failures.extend(report.failures.iter().map(|failure| format!("{bucket}: {failure}")));
        }
        failures.difference(&shown).for_each(|failure| complain(format_args!("Failed: {failure}")));
        shown = failures;
        if !reports.iter().all(|report| is_done(report) || report.has_only_failures()) {
            last_busy = Instant::now();
        }
        reports.iter().all(is_done) || last_busy.elapsed() >= RETRY_WAIT
    })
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
