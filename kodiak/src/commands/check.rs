//! `kodiak check`: lists lost and damaged objects.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use kodiak_node::cleanup::Confirmation;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::health::UnlistedLoss;
use kodiak_node::local::{self, NOT_RUNNING, Request};
use kodiak_node::output::{complain, say};
use kodiak_proxy::store::{Finding, Inspection};
use serde_json::json;

const EXAMPLES: &str = "Examples:
  kodiak check --data /srv/kodiak
  kodiak check --deep --json

Checks the whole store through the running node, and changes no data. Exit codes:
  0  nothing is lost or damaged
  1  the command failed
  2  some copies are damaged, or some objects could not be checked
  3  some objects are lost";

/// See `kodiak check --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Check {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Read every copy of all data. Otherwise only the damage that reads or the auditor have found is seen.
    #[arg(long)]
    deep: bool,
    /// Stop reporting that disks were given up which may have had the last copy of some writes.
    #[arg(long)]
    accept_loss: bool,
    /// Let a stopped cleanup delete the data without an owner that `kodiak status` reports now.
    #[arg(long)]
    confirm_cleanup: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(arguments: Check) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if arguments.accept_loss {
        UnlistedLoss::accept(&settings)?;
    }
    let confirmed = if arguments.confirm_cleanup { confirm_cleanup(&settings)? } else { Vec::new() };
    if arguments.confirm_cleanup && !arguments.json {
        confirmed.iter().for_each(|message| say!("{message}"));
        if confirmed.is_empty() {
            say!("No cleanup is waiting for a confirmation.");
        }
    }
    let unlisted = UnlistedLoss::messages(&settings);

    // The list is printed as it comes, because it has no limit.
    let mut opening = Some("{\"objects\": [");
    let print = |Finding { name, version, lost, reason, .. }| {
        let state = if lost { "lost" } else { "damaged" };
        if arguments.json {
            let entry = json!({ "name": name, "version": version, "state": state, "reason": reason });
            return say!("{}{entry}", opening.take().unwrap_or(","));
        }
        say!("{state:8}{name:?}{}: {reason}", version.map(|id| format!(" version {id}")).unwrap_or_default());
    };
    let result = local::ask_with_findings(&settings, &Request::Check { deep: arguments.deep }, print)?;
    let Inspection { checked, lost, damaged, unknown, .. } = result.context(NOT_RUNNING)?;
    if arguments.json {
        let totals = json!({
            "checked": checked, "lost": lost, "damaged": damaged, "complete": unknown == 0, "unlisted_losses": unlisted,
            "confirmed_cleanups": confirmed,
        });
        say!("{}],{}", opening.unwrap_or_default(), &totals.to_string()[1..]);
    } else {
        let more = if unlisted.is_empty() { "" } else { " named and an unknown number of others" };
        say!("Checked {checked} objects and buckets: {lost}{more} lost, {damaged} damaged.");
        unlisted.iter().for_each(|message| say!("{message}"));
        if unknown > 0 {
            say!(
                "The check is incomplete, because devices are unreachable or being backfilled. See `kodiak status`."
            );
        }
        if lost > 0 {
            say!("Upload each lost object again, or delete it. Create each lost bucket again.");
        }
    }
    match damaged + unknown {
        _ if lost > 0 || !unlisted.is_empty() => std::process::exit(3),
        0 => Ok(()),
        _ => std::process::exit(2),
    }
}

/// Returns a sentence for each cleanup that may continue.
fn confirm_cleanup(settings: &Settings) -> Result<Vec<String>> {
    let nodes: Vec<Confirmation> = local::ask(settings, &Request::ConfirmCleanup)?.context(NOT_RUNNING)?;
    let mut confirmed = Vec::new();
    for Confirmation { node, released } in nodes {
        match released {
            Ok(all) => confirmed.extend(all.iter().map(|what| format!("Confirmed on node {node}: {what}."))),
            Err(error) => complain(format_args!("Warning: cannot confirm on node {node}: {error}.")),
        }
    }
    Ok(confirmed)
}
