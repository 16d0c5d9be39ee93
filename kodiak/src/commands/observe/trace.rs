//! `kodiak trace`: requests as they end, the slowest recent ones, or the latest failures.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use kodiak_node::output::{complain, say};
use kodiak_node::s3_client::{Connection, TIMEOUT, Target};
use kodiak_proxy::observe::{self, NodeState, StatusRange, TRACE_ROUTE, printable};
use serde_json::{Value, json};

use super::{INVALID_RESPONSE, ask, print_json};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Follows a poll that returned at least [`BUSY_REQUESTS`], so that the nodes' buffers do not overflow.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(40);
const BUSY_REQUESTS: usize = 200;
const RECORDED_SHOWN: usize = 20;

/// See `kodiak trace --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  kodiak trace --bucket photos --status 401,403
  kodiak trace --slower-than 500ms --for 10m --json > slow.jsonl
  kodiak trace --slowest
  kodiak trace --failed --bucket photos")]
pub struct Trace {
    /// Only requests for buckets of this name.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    bucket: Option<String>,
    /// Only requests for objects whose key starts with this.
    #[arg(long, value_name = "PREFIX")]
    key: Option<String>,
    /// Only requests for this account and its buckets, such as `AUTH_kodiak`.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    account: Option<String>,
    /// Only requests of this caller, as a line names it.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Only these statuses or classes, such as `403,5xx`.
    #[arg(long, value_delimiter = ',')]
    status: Vec<StatusRange>,
    /// Only requests that took at least this long, such as `250ms`.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    slower_than: Option<Duration>,
    /// Print the slowest requests of the last hour instead, and end.
    #[arg(long)]
    slowest: bool,
    /// Print the latest requests that were denied or had a server error instead, and end.
    #[arg(long, conflicts_with_all = ["slowest", "duration"])]
    failed: bool,
    /// End after this many requests. Default: 20 with `--slowest` or `--failed`, and otherwise no limit.
    #[arg(long)]
    count: Option<NonZeroUsize>,
    /// End after this time, such as `30s`.
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration, conflicts_with = "slowest")]
    duration: Option<Duration>,
    /// Print one JSON object on each line, with all fields.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Runs the command.
pub fn run(options: Trace) -> Result<()> {
    let mut reader = Reader { server: options.target.connect(TIMEOUT)?, nodes: HashMap::new(), options };
    let count = reader.options.count.map_or(RECORDED_SHOWN, NonZeroUsize::get);
    let (source, if_empty) = if reader.options.slowest {
        (json!({ "slowest": count }), "None of the slowest requests of the last hour matches.")
    } else if reader.options.failed {
        (json!({ "failed": count }), "None of the latest denied and failed requests matches.")
    } else {
        return reader.follow();
    };

    let body = reader.fetch(source)?;
    let trace = parse(&body)?;
    if trace.requests.is_empty() {
        complain(format_args!("{if_empty}"));
    }
    reader.print(trace)
}

fn parse(body: &[u8]) -> Result<observe::Trace<'_>> {
    observe::Trace::parse(body).context(INVALID_RESPONSE)
}

struct Reader {
    options: Trace,
    server: Connection,
    /// Each node at the previous poll.
    nodes: HashMap<String, NodeState>,
}

impl Reader {
    fn follow(&mut self) -> Result<()> {
        let id: u64 = rand::random();
        let live = |last: bool| json!({ "live": { "id": id, "last": last } });

        let body = self.fetch(live(false))?;
        let first = parse(&body)?;
        let traced = first.nodes.iter().filter(|node| node.problem.is_none()).count();
        complain(format_args!(
            "Tracing {traced} of {} nodes. Times are UTC. Press Ctrl-C to stop.",
            first.nodes.len()
        ));
        self.print(first)?;

        let begun = Instant::now();
        let mut polled = begun;
        let mut interval = POLL_INTERVAL;
        let mut left = self.options.count.map_or(usize::MAX, NonZeroUsize::get);
        while left > 0 {
            std::thread::sleep(interval.saturating_sub(polled.elapsed()));
            polled = Instant::now();
            let is_last = self.options.duration.is_some_and(|duration| polled - begun >= duration);

            let body = self.fetch(live(is_last))?;
            let mut trace = parse(&body)?;
            interval = if trace.requests.len() < BUSY_REQUESTS { POLL_INTERVAL } else { BUSY_POLL_INTERVAL };
            trace.requests.truncate(left);
            left -= trace.requests.len();
            self.print(trace)?;
            if is_last {
                return Ok(());
            }
        }
        self.fetch(live(true)).map(drop)
    }

    fn fetch(&self, source: Value) -> Result<Vec<u8>> {
        let Trace { account, bucket, key, user, status, slower_than, .. } = &self.options;
        let filter = json!({
            "account": account,
            "bucket": bucket,
            "key": key,
            "user": user,
            "status": status,
            "slower_than_us": u64::try_from(slower_than.unwrap_or_default().as_micros()).unwrap_or(u64::MAX),
        });
        ask(&self.server, TRACE_ROUTE, &json!({ "source": source, "filter": filter }))
    }

    /// Notices go to standard output too, so that a saved trace shows its gaps.
    fn print(&mut self, trace: observe::Trace<'_>) -> Result<()> {
        let lines = if self.options.json { trace.json_lines() } else { trace.text_lines() };
        if let Some(lines) = lines.strip_suffix('\n') {
            say!("{lines}");
        }

        for node in trace.nodes {
            if let Some(notice) = change(self.nodes.get(&node.name), &node) {
                self.notify(json!({ "node": node.name, "notice": notice }))?;
            }
            if let Some(dropped @ 1..) = node.dropped {
                let notice = format!(
                    "Node {} dropped {dropped} requests from the trace, because they came faster than they were read. Add a filter.",
                    node.name
                );
                self.notify(json!({ "node": node.name, "notice": notice, "dropped": dropped }))?;
            }
            self.nodes.insert(node.name.clone(), node);
        }
        Ok(())
    }

    fn notify(&self, line: Value) -> Result<()> {
        if self.options.json {
            return print_json(&line);
        }
        say!("{}", printable(line["notice"].as_str().unwrap_or("")));
        Ok(())
    }
}

/// What the operator must know about a node since the previous poll.
fn change(before: Option<&NodeState>, now: &NodeState) -> Option<String> {
    let name = &now.name;
    if let Some(problem) = &now.problem {
        let is_new = before.is_none_or(|before| before.problem.is_none());
        return is_new.then(|| format!("Node {name} is missing: {problem}."));
    }
    let is_continuous = before?.sequence.map(|sequence| sequence + 1) == now.sequence;
    (!is_continuous)
        .then(|| format!("Node {name} is traced again. Some of its earlier requests may be missing."))
}
