//! `kodiak audit`: searches and exports the audit trail.

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::Method;
use kodiak_listener::audit::Entry;
use kodiak_node::output::{complain, say};
use kodiak_node::s3_client::Target;
use serde::Deserialize;

const PAGE: usize = 1000;

/// See `kodiak audit --help`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  kodiak audit --sentences web
  kodiak audit action=Login result=denied
  kodiak audit photos since=2030-01-31
  kodiak audit --all --json > audit.jsonl")]
pub struct Audit {
    /// Text to find, or FIELD=VALUE. The fields are `since`, `until`, `service`, `action`, `resource`, `user`,
    /// `account`, `project`, `address`, `result`, `request_id` and `node`.
    #[arg(value_name = "TERM")]
    terms: Vec<String>,
    /// Print at most this many entries.
    #[arg(long, default_value_t = 100, conflicts_with = "all")]
    limit: usize,
    /// Print every matching entry.
    #[arg(long)]
    all: bool,
    /// Say what was done in a sentence, as the dashboard does.
    #[arg(long, conflicts_with = "json")]
    sentences: bool,
    /// Print one JSON object on each line, with all fields.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Deserialize)]
struct Page {
    entries: Vec<Entry>,
    marker: Option<String>,
}

/// Runs the command.
pub fn run(Audit { terms, limit, all, sentences, json, target }: Audit) -> Result<()> {
    ensure!(!terms.iter().any(|term| term.starts_with("limit=")), "use --limit instead of the term limit=");
    let (mut left, mut position) = (if all { usize::MAX } else { limit }, String::new());
    let line = if sentences { sentence_line } else { line };
    while left > 0 {
        let search = format!("{} limit={} {position}", terms.join(" "), left.min(PAGE));
        let body = target.call(Method::GET, kodiak_proxy::audit::ROUTE, &search, Vec::new())?;
        let page: Page =
            serde_json::from_slice(&body).context("cannot parse the audit trail: upgrade the server")?;
        for entry in &page.entries {
            say!("{}", if json { serde_json::to_string(entry)? } else { line(entry) });
        }
        let Some(marker) = page.marker else { return Ok(()) };
        (left, position) = (left.saturating_sub(page.entries.len()), format!("marker={marker}"));
    }
    complain(format_args!("Stopped at the limit of {limit}. --all prints older entries too."));
    Ok(())
}

fn line(
    Entry { time, result, user, user_name, address, service, action, resource, details, .. }: &Entry,
) -> String {
    let user = if user_name.is_empty() { user } else { user_name };
    let [user, address] = [user, address].map(|text| if text.is_empty() { "-" } else { text });
    let name = details.get("name").or(details.get("id")).map_or("", String::as_str);
    format!("{time}  {result:7}  {address:15}  {user:16}  {service} {action} {resource} {name}")
        .trim_end()
        .to_owned()
}

/// The sentence is followed by the values that `service=`, `action=` and `resource=` match.
fn sentence_line(entry: &Entry) -> String {
    let Entry { time, result, address, service, action, resource, details, .. } = entry;
    let address = if address.is_empty() { "-" } else { address };
    let request = format!("{service} {action} {resource}");

    let mut sentence = kodiak_node::audit::sentence(entry);
    let project = details.get("owner_project").map(|name| format!("project {name}"));
    if let Some(project) = project.filter(|project| !sentence.contains(project.as_str())) {
        sentence += &format!(" ({project})");
    }

    format!("{time}  {result:7}  {address:15}  {sentence}  [{}]", request.trim_end())
}
