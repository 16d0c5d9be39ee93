//! `kodiak usage`: the space of each account, bucket, volume, image and backup.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use kodiak_node::s3_client::Target;
use kodiak_proxy::observe::{self, Space, USAGE_ROUTE, UsageRow};
use serde::Serialize;
use serde_json::{Value, json};

use super::{INVALID_RESPONSE, ask, chunks, print_json, print_lines, table};

const TIMEOUT: Duration = Duration::from_secs(300);

/// See `kodiak usage --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  kodiak usage
  kodiak usage --bucket backups
  kodiak usage --limit 10000 --json")]
pub struct Usage {
    /// Only this account, such as `AUTH_kodiak`.
    #[arg(long)]
    account: Option<String>,
    /// Only buckets of this name.
    #[arg(long)]
    bucket: Option<String>,
    /// Name at most this many buckets, and this many volumes, images and backups, the largest first.
    #[arg(long, default_value_t = 50)]
    limit: usize,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    usage: &'a observe::Usage,
    #[serde(skip_serializing_if = "Option::is_none")]
    chunks: Option<Value>,
}

/// Runs the command.
pub fn run(options: Usage) -> Result<()> {
    let server = options.target.connect(TIMEOUT)?;
    let query = json!({
        "account": options.account,
        "bucket": options.bucket,
        "limit": options.limit,
    });
    let usage: observe::Usage =
        serde_json::from_slice(&ask(&server, USAGE_ROUTE, &query)?).context(INVALID_RESPONSE)?;

    // The names come from the database, whose outage must not hide the other figures.
    let owners =
        usage.buckets.iter().any(chunks::holds_chunks).then(|| chunks::fetch(&server, options.limit));

    if options.json {
        let chunks = owners.map(|owners| match owners {
            Ok(owners) => json!(owners),
            Err(error) => json!({ "error": format!("{error:#}") }),
        });
        print_json(&Report { usage: &usage, chunks })?;
    } else {
        let owners = owners.map(|owners| [vec![String::new()], chunks::lines(&owners)].concat());
        print_lines(&[tables(&usage), owners.unwrap_or_default(), notes(&usage)].concat());
    }
    ensure!(
        usage.unreadable_accounts.is_empty(),
        "some accounts could not be read. Run `kodiak status` to see whether nodes or disks are down"
    );
    Ok(())
}

fn tables(usage: &observe::Usage) -> Vec<String> {
    let heading = |name| ["OBJECTS", "SIZE", "OLD VERSIONS", "UNFINISHED UPLOADS", "ON DISK", name];
    let row = |UsageRow { account, bucket, space, .. }: &UsageRow| match bucket {
        Some(bucket) => cells(space, format!("{account}/{bucket}")),
        None => cells(space, account.clone()),
    };
    let total = usage.total.iter().map(|total| cells(total, "Total".into()));

    let mut lines = table(heading("ACCOUNT"), usage.accounts.iter().map(row).chain(total));
    lines.push(String::new());
    lines.extend(table(heading("BUCKET"), usage.buckets.iter().map(row)));
    lines
}

fn cells(space: &Space, name: String) -> [String; 6] {
    let both = |(count, bytes): (u64, u64)| match (count, bytes) {
        (0, 0) => "-".to_owned(),
        _ => format!("{} in {count}", ByteSize(bytes)),
    };
    [
        space.objects.to_string(),
        ByteSize(space.bytes).to_string(),
        space.old_versions.zip(space.old_version_bytes).map_or("?".into(), both),
        both((space.uploads, space.upload_bytes)),
        ByteSize(space.disk_bytes).to_string(),
        name,
    ]
}

fn notes(usage: &observe::Usage) -> Vec<String> {
    let mut notes = Vec::new();
    if usage.omitted_buckets > 0 {
        notes.push(format!(
            "Smaller buckets not shown: {}. Raise --limit to see them.",
            usage.omitted_buckets
        ));
    }
    if usage.accounts.iter().any(|account| account.space.old_versions.is_none()) {
        notes.push(
            "A ? means that a bucket's old versions are not known yet. If it stays, run `kodiak status`."
                .into(),
        );
    }
    for node in &usage.nodes {
        notes.extend(node.problem.iter().map(|problem| format!("Node {}: {problem}.", node.name)));
    }
    if usage.total.is_some() && usage.nodes.iter().any(|node| node.problem.is_some()) {
        notes.push("The figures come from a majority of the replicas, and include every bucket.".into());
    }
    for (account, why) in &usage.unreadable_accounts {
        notes.push(format!("The account {account} is missing: {why}."));
    }

    if !notes.is_empty() {
        notes.insert(0, String::new());
    }
    notes
}
