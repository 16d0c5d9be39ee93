//! `kodiak top`: the busiest buckets, keys and callers, and the slowest disks.

use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use kodiak_node::output::{complain, raw_line};
use kodiak_node::s3_client::{TIMEOUT, Target};
use kodiak_proxy::observe::{self, Disk, TOP_ROUTE, Traffic};
use serde_json::json;

use super::{INVALID_RESPONSE, ask, print_json, print_lines, table};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The nodes forget a reader after a minute.
const MAX_INTERVAL: Duration = Duration::from_secs(30);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// See `kodiak top --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  kodiak top
  kodiak top --sort bytes --limit 10
  kodiak top --interval 10s --count 1 --json")]
pub struct Top {
    /// What makes a bucket, key or caller busy.
    #[arg(long, default_value = "requests", value_parser = ["requests", "bytes", "errors"])]
    sort: String,
    /// Rows of each table.
    #[arg(long, default_value = "5")]
    limit: NonZeroUsize,
    /// The time that each update covers, from `1s` to `30s`.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// End after this many updates.
    #[arg(long)]
    count: Option<NonZeroUsize>,
    /// Print each update as one line of JSON, with sums instead of rates.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Runs the command.
pub fn run(Top { sort, limit, interval, count, json, target }: Top) -> Result<()> {
    let shown = humantime::format_duration(interval);
    ensure!(
        (MIN_INTERVAL..=MAX_INTERVAL).contains(&interval),
        "--interval must be from 1s to 30s, not {shown}"
    );

    let server = target.connect(TIMEOUT)?;
    let id: u64 = rand::random();
    let poll = |last: bool| -> Result<observe::Top> {
        let query = json!({ "reader": { "id": id, "last": last }, "limit": limit, "sort": sort });
        serde_json::from_slice(&ask(&server, TOP_ROUTE, &query)?).context(INVALID_RESPONSE)
    };
    poll(false)?;
    complain(format_args!("Measuring every {shown}. Press Ctrl-C to stop."));

    let redraws = count.is_none() && std::io::stdout().is_terminal();
    let count = count.map_or(usize::MAX, NonZeroUsize::get);
    for update in 1..=count {
        std::thread::sleep(interval);
        let top = poll(update == count)?;
        if json {
            print_json(&top)?;
        } else {
            raw_line(if redraws { CLEAR_SCREEN } else { "" });
            print_lines(&screen(&top));
        }
    }
    Ok(())
}

fn screen(top: &observe::Top) -> Vec<String> {
    let mut lines =
        if top.seconds > 0.0 { tables(top) } else { vec!["No node has measured this interval.".into()] };
    // These come last, where a small terminal still shows them.
    for node in &top.nodes {
        lines.extend(node.problem.iter().map(|problem| format!("Node {} is missing: {problem}.", node.name)));
    }
    lines
}

fn tables(top: &observe::Top) -> Vec<String> {
    let rate = |count: u64| format!("{:.1}", count as f64 / top.seconds);
    let speed = |bytes: u64| ByteSize((bytes as f64 / top.seconds) as u64).to_string();
    let cells = |traffic: &Traffic, name: &str| {
        [
            rate(traffic.requests),
            rate(traffic.client_errors),
            rate(traffic.server_errors),
            speed(traffic.received_bytes),
            speed(traffic.sent_bytes),
            mean(traffic.total_us, traffic.requests),
            name.to_owned(),
        ]
    };

    let counted = top.nodes.iter().filter(|node| node.problem.is_none()).count();
    let [requests, client_errors, server_errors, received, sent, ..] = cells(&top.total, "");
    let mut lines = vec![format!(
        "{counted} of {} nodes: {requests} requests/s ({client_errors} 4xx, {server_errors} 5xx), {received}/s in, {sent}/s out",
        top.nodes.len()
    )];

    for (name, busy) in [("BUCKET", &top.buckets), ("KEY", &top.keys), ("CALLER", &top.callers)] {
        let name = if busy.approximate { &format!("{name} (figures may be too low)") } else { name };
        let rows = busy.rows.iter().map(|row| cells(&row.traffic, &row.name));
        lines.push(String::new());
        lines.extend(table(["REQUESTS/S", "4XX/S", "5XX/S", "IN/S", "OUT/S", "MEAN", name], rows));
    }

    let disk = |disk: &Disk| {
        [
            rate(disk.calls),
            rate(disk.failed_calls),
            mean(disk.call_us, disk.calls),
            mean(disk.longest_call_us, disk.calls.min(1)),
            mean(disk.sync_us, disk.syncs),
            format!("{}{}", disk.name, if disk.failed { " (failed)" } else { "" }),
        ]
    };
    lines.push(String::new());
    lines.extend(table(
        ["CALLS/S", "FAILED/S", "MEAN", "LONGEST", "MEAN SYNC", "DISK"],
        top.disks.iter().map(disk),
    ));
    lines
}

fn mean(micros: u64, count: u64) -> String {
    micros.checked_div(count).map_or("-".into(), |mean| format!("{:.1} ms", mean as f64 / 1000.0))
}
