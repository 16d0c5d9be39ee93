//! `kodiak bucket rewind`: requests the steps of a point-in-time restore, and prints what they change.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use hyper::Method;
use kodiak_node::config::settings::units;
use kodiak_node::output::{complain, say};
use kodiak_node::s3_client::Target;
use kodiak_proxy::s3::REWIND_ROUTE;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// A step lasts as long as the copy of its largest object.
const STEP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const GAPS: &str = "Warning: a lifecycle rule deletes noncurrent versions here. An object whose version from that time has \
                    expired looks new, and gets a delete marker.";

/// See `kodiak bucket rewind --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  kodiak bucket rewind photos --to 2h
  kodiak bucket rewind photos/2026/ --to 2026-01-31T12:00:00Z --apply
No version is removed. The exit status is 1 if an object is skipped.")]
pub struct Rewind {
    /// The prefix is literal text. End it with a slash to mean a folder.
    #[arg(value_name = "BUCKET[/PREFIX]")]
    path: String,
    /// An RFC 3339 time, a date (at 00:00 UTC), or a duration before now (30m, 2h, 1d).
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: String,
    /// Make the changes.
    #[arg(long)]
    apply: bool,
    /// Only list the changes. This is the default.
    #[arg(long, conflicts_with = "apply")]
    dry_run: bool,
    /// Print a line of JSON for each change, and one with the totals.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Deserialize)]
struct Outcome {
    changes: Vec<Value>,
    unchanged: u64,
    marker: Option<String>,
    started: u64,
    versions_expire: bool,
}

#[derive(Default, Serialize)]
struct Totals {
    to: String,
    dry_run: bool,
    restored: u64,
    bytes: u64,
    deleted: u64,
    skipped: u64,
    unchanged: u64,
    versions_expire: bool,
}

fn parse_time(text: &str) -> Result<String> {
    let absolute = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    let relative = || {
        let ago = units::seconds(text).ok().filter(|_| text.ends_with(char::is_alphabetic))?;
        OffsetDateTime::from_unix_timestamp(OffsetDateTime::now_utc().unix_timestamp().checked_sub(ago)?).ok()
    };
    let time = absolute(text).or_else(|| absolute(&format!("{text}T00:00:00Z"))).or_else(relative);
    let expected =
        "expected a time with its zone, such as 2026-01-31T12:00:00Z, a date, or a duration such as 2h";
    Ok(time.context(expected)?.format(&Rfc3339)?)
}

/// Runs the command.
pub fn run(Rewind { path, to, apply, dry_run, json, target }: Rewind) -> Result<()> {
    let (path, dry_run) = (path.strip_prefix("s3://").unwrap_or(&path), dry_run || !apply);
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let mut step = json!({"bucket": bucket, "prefix": prefix, "to": to, "dry_run": dry_run});
    let mut totals = Totals { to, dry_run, ..Totals::default() };
    loop {
        let request = serde_json::to_vec(&step)?;
        let body = target
            .send_within(STEP_TIMEOUT, |client| client.request(Method::POST, REWIND_ROUTE, "", request));
        let body = body.with_context(|| format!("the rewind of {path} to {} did not finish", totals.to))?;
        let outcome: Outcome =
            serde_json::from_slice(&body).context("unexpected response: upgrade the server")?;
        outcome.changes.iter().for_each(|change| totals.add(change, json));
        totals.unchanged += outcome.unchanged;
        totals.versions_expire |= outcome.versions_expire;
        let Some(marker) = outcome.marker else { return totals.finish(json) };
        step["marker"] = marker.into();
        step["started"] = outcome.started.into();
    }
}

impl Totals {
    fn add(&mut self, change: &Value, json: bool) {
        let [action, key, reason] =
            ["action", "key", "reason"].map(|name| change[name].as_str().unwrap_or(""));
        match action {
            "restore" => self.restored += 1,
            "delete" => self.deleted += 1,
            _ => self.skipped += 1,
        }
        self.bytes += change["bytes"].as_u64().unwrap_or(0);
        match json {
            true => say!("{change}"),
            false => say!("{}", format!("{action:7}  {key:?}  {reason}").trim_end()),
        }
    }

    fn finish(&self, json: bool) -> Result<()> {
        let Totals { to, restored, deleted, skipped, unchanged, .. } = self;
        let size = ByteSize(self.bytes);
        if json {
            say!("{}", serde_json::to_string(self)?);
        } else if self.dry_run {
            say!("Dry run: {restored} to restore ({size}), {deleted} to delete, {unchanged} unchanged.");
            if restored + deleted > 0 {
                say!("To make these changes, repeat with --to {to} --apply");
            }
        } else {
            say!("Rewound to {to}: {restored} restored ({size}), {deleted} deleted, {unchanged} unchanged.");
        }
        if self.versions_expire {
            complain(format_args!("{GAPS}"));
        }
        ensure!(*skipped == 0, "{skipped} skipped: see the reasons above");
        Ok(())
    }
}
