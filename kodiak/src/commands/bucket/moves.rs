//! `kodiak bucket move`.

use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use clap::{ArgGroup, Args};
use kodiak_node::command::cluster::prepare_move::PrepareMove;
use kodiak_node::command::{Request, client};
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::running;
use kodiak_node::destination::{Destination, folder_of};
use kodiak_node::local::NOT_RUNNING;
use kodiak_node::moves::{Client, progress};
use kodiak_node::output::{complain, say};
use kodiak_node::s3_client::Target;
use kodiak_node::text::{count, printable};
use kodiak_proxy::store::{Amount, MovePlan, MoveReport};
use serde_json::{Value, json};

use crate::invocation::Printer;

const EXAMPLES: &str = "Examples:
  kodiak bucket move photos --to cold --dry-run      what would move, and whether it fits
  kodiak bucket move photos --to cold --rate 200MiB
  kodiak bucket move photos --pause
  kodiak bucket move --internal --to cold            images, volumes, backups and the audit trail
  kodiak bucket move photos                          how far its move has come
  kodiak bucket move                                 all unfinished moves
Clients keep working meanwhile. The move continues if you interrupt the command, and after a crash.
Run the command again to wait for it or to change its rate. To undo a move, move the bucket back.";

/// clap does not enforce `requires = "to"` beside an option that conflicts with `--to`.
const FOR_STARTING: [&str; 5] = ["to", "rate", "dry_run", "detach", "force"];

/// See `kodiak bucket move --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("source").multiple(true))]
pub struct Move {
    /// The bucket or Swift container.
    #[arg(group = "source")]
    bucket: Option<String>,
    /// Move the containers of the images, volumes, backups and the audit trail, or only the one that is named.
    #[arg(long, group = "source", conflicts_with = "account")]
    internal: bool,
    /// Its new storage policy, from `kodiak cluster policy list`. Without it, the command only reports.
    #[arg(long, value_name = "POLICY", requires = "source")]
    to: Option<String>,
    /// Move at most this much each second, such as 200MiB. Default: `storage.repair.rate`.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate, requires = "to")]
    rate: Option<ByteSize>,
    /// Change nothing. Say what would move, and which replicas would be added first.
    #[arg(long, requires = "to", conflicts_with = "detach")]
    dry_run: bool,
    /// Do not wait for the objects to move.
    #[arg(long, short, requires = "to")]
    detach: bool,
    /// Stop copying until --resume. New objects still go to the new policy.
    #[arg(long, requires = "source", conflicts_with = "resume", conflicts_with_all = FOR_STARTING)]
    pause: bool,
    /// Continue a paused move.
    #[arg(long, requires = "source", conflicts_with_all = FOR_STARTING)]
    resume: bool,
    /// Start even if the data may not fit, or if a failed disk or node keeps that from being checked.
    #[arg(long, requires = "to")]
    force: bool,
    /// Storage account, such as `AUTH_test`. Default: the administrator's, or the owner of the bucket's name.
    #[arg(long)]
    account: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_rate(text: &str) -> Result<ByteSize, String> {
    let rate: ByteSize = text.strip_suffix("/s").unwrap_or(text).parse()?;
    if rate < ByteSize::kib(64) { Err("the rate must be at least 64KiB".into()) } else { Ok(rate) }
}

pub fn run(arguments: Move) -> Result<()> {
    let destination = arguments.target.choice.resolve()?;
    if let Destination::Local(config) = &destination {
        let endpoints = running::endpoints(folder_of(config)).context(NOT_RUNNING)?;
        ensure!(
            endpoints.s3.is_some(),
            "this node does not have the proxy role. Run the command on one that has"
        );
    }
    let client = |account| Client { target: arguments.target.clone(), account };
    let buckets = match (arguments.internal, &arguments.bucket) {
        (true, name) => internal_containers(&client(None), name.as_deref())?,
        (false, Some(name)) => vec![(arguments.account.clone(), name.clone())],
        (false, None) => return report(&arguments, &client(arguments.account.clone()).reports(None)?),
    };

    let Some(to) = &arguments.to else {
        let mut reports = Vec::new();
        for (account, bucket) in buckets {
            reports.extend(pause_or_read(&arguments, &client(account), &bucket)?);
        }
        return report(&arguments, &reports);
    };
    let mut results = Vec::new();
    for (account, bucket) in buckets {
        results.push(move_bucket(&arguments, &destination, &client(account), &bucket, to)?);
    }
    if arguments.dry_run {
        arguments.tell("This was a dry run. Nothing has changed.");
    }
    if arguments.json {
        let result = if arguments.internal { Value::from(results) } else { results.remove(0) };
        say!("{}", serde_json::to_string_pretty(&result)?);
    }
    Ok(())
}

/// The account and the name of each internal container, or only of the one with this `name`.
fn internal_containers(client: &Client, name: Option<&str>) -> Result<Vec<(Option<String>, String)>> {
    let mut containers = client.internal_containers()?;
    ensure!(!containers.is_empty(), "the store holds no images, volumes, backups or audit trail yet");
    let names = Vec::from_iter(containers.iter().map(|(_, name)| name.as_str())).join(", ");
    containers.retain(|(_, own)| name.is_none_or(|name| name == own));
    ensure!(!containers.is_empty(), "there is no such internal container. Use one of: {names}");
    Ok(containers.into_iter().map(|(account, name)| (Some(account), name)).collect())
}

fn pause_or_read(arguments: &Move, client: &Client, bucket: &str) -> Result<Vec<MoveReport>> {
    let reports = client.reports(Some(bucket))?;
    let is_skipped = arguments.bucket.is_none() && reports.iter().all(|report| report.finished);
    if (arguments.pause || arguments.resume) && !is_skipped {
        return Ok(vec![client.set_paused(bucket, arguments.pause)?]);
    }
    Ok(reports)
}

/// Returns the plan of a dry run, or else the report, as JSON.
fn move_bucket(
    arguments: &Move,
    destination: &Destination,
    client: &Client,
    bucket: &str,
    to: &str,
) -> Result<Value> {
    // Waiting for a move, or changing its rate, needs no checks, and must work while a node is down.
    let reports = if arguments.dry_run { Vec::new() } else { client.reports(Some(bucket))? };
    let is_running = |policy: &str| {
        reports.iter().any(|report| !report.finished && report.to.eq_ignore_ascii_case(policy))
    };
    let mut remaining = Vec::new();
    if !is_running(to) {
        // If `to` is a storage class, such as STANDARD, only the plan names its policy.
        let plan = client.plan(bucket, to)?;
        if !is_running(&plan.to) {
            prepare(arguments, destination, &plan)?;
        }
        if arguments.dry_run {
            return Ok(json!(plan));
        }
        remaining = describe_segments(&plan);
    }

    let report = start(arguments, client, bucket, to)?;
    if !arguments.json {
        say!("{}", describe_report(&report));
    }
    remaining.iter().for_each(|line| arguments.tell(line));
    Ok(json!(report))
}

impl Move {
    /// With --json, standard output holds only the result.
    fn tell(&self, line: &str) {
        if self.json { complain(format_args!("{line}")) } else { say!("{line}") }
    }
}

fn prepare(arguments: &Move, destination: &Destination, plan: &MovePlan) -> Result<()> {
    describe_plan(plan).iter().for_each(|line| arguments.tell(line));
    let leaving = plan.moves.iter().map(|(policy, amount)| format!("{policy}={}", amount.bytes));
    let request = Request::new::<PrepareMove>(json!({
        "record_policy": plan.record_policy, "to": plan.to, "leaving": Vec::from_iter(leaving),
        "from_records": plan.leaves_records.bytes, "target_is_unused": !plan.uses_target,
        "segments": Vec::from_iter(plan.weaker_segments.values()),
        "rate": arguments.rate.map(|rate| rate.as_u64()), "dry_run": arguments.dry_run, "force": arguments.force,
    }));
    client::run(destination, &request, Rc::new(Printer::new(arguments.json)))?;

    if arguments.dry_run {
        describe_segments(plan).iter().for_each(|line| arguments.tell(line));
    }
    Ok(())
}

fn start(arguments: &Move, client: &Client, bucket: &str, to: &str) -> Result<MoveReport> {
    let report = client.start(bucket, to, arguments.rate.map(|rate| rate.as_u64()))?;
    if !report.finished {
        arguments.tell(&format!(
            "New objects now go to {}. The others move at up to {} a second.",
            report.to,
            ByteSize(report.rate)
        ));
    }
    if arguments.detach { Ok(report) } else { client.follow(report) }
}

fn report(arguments: &Move, reports: &[MoveReport]) -> Result<()> {
    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&reports)?);
    } else if reports.is_empty() {
        say!(
            "{} is moving. Start a move with --to POLICY.",
            if arguments.bucket.is_some() { "Nothing in this bucket" } else { "No bucket" }
        );
    } else {
        reports.iter().for_each(|report| say!("{}", describe_report(report)));
    }

    ensure!(
        reports.iter().all(|report| report.error.is_none()),
        "a move has errors. See `kodiak status` for their cause"
    );
    Ok(())
}

fn amount(objects: u64, bytes: u64) -> String {
    format!("{} ({})", count(objects as usize, "object"), ByteSize(bytes))
}

fn describe_plan(plan: &MovePlan) -> Vec<String> {
    let MovePlan { bucket, account, current, to, .. } = plan;
    let of = |it: &Amount| amount(it.objects, it.bytes);
    let mut lines = vec![printable(&format!("The bucket {bucket} ({account}) has the policy {current}."))];
    lines.extend(plan.moves.iter().map(|(from, it)| format!("To move from {from} to {to}: {}.", of(it))));
    if plan.moves.is_empty() {
        lines.push(format!("No object has to move to {to}."));
    }
    if plan.stays.objects > 0 {
        lines.push(format!(
            "Nothing to copy, because they are small or in {to} already: {}.",
            of(&plan.stays)
        ));
    }
    if plan.keeps_class.objects > 0 {
        lines.push(format!(
            "Keeping a storage class that is at least as safe as {to}: {}.",
            of(&plan.keeps_class)
        ));
    }
    lines
}

fn describe_segments(plan: &MovePlan) -> Vec<String> {
    let MovePlan { bucket, account, to, .. } = plan;
    let describe = |(container, policy): (&String, &String)| {
        printable(&format!(
            "Warning: large objects of {bucket} have segments in the container {container}, whose policy {policy} survives \
             less than {to}. Move it too: kodiak bucket move {} --to {to} --account {account}",
            shell_word(container)
        ))
    };
    plan.weaker_segments.iter().map(describe).collect()
}

fn describe_report(report: &MoveReport) -> String {
    let MoveReport { bucket, account, to, .. } = report;
    let moved = amount(report.moved_objects, report.moved_bytes);
    let mut text = if report.finished {
        format!("{bucket} ({account}) is in {to}. Moved {moved}.")
    } else {
        format!("{bucket} ({account}) is moving to {to}: {}. Moved {moved} so far.", progress(report))
    };
    if let Some(error) = &report.error {
        text += &format!(" Last error: {error}.");
    }
    printable(&text)
}
