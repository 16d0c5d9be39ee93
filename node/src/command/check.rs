//! `kodiak check`: lists lost and damaged objects.

use anyhow::{Context as _, Result};
use clap::Args;
use kodiak_proxy::store::{Finding, Inspection};
use serde_json::json;

use crate::cleanup::Confirmation;
use crate::command::{Command, Context, Effect, Needs, Outcome};
use crate::config::settings::Settings;
use crate::health::UnlistedLoss;
use crate::local::{self, NOT_RUNNING, Request};
use crate::output::redirect::{self, Event};
use crate::output::{complain, say};

const EXAMPLES: &str = "Examples:
  kodiak check --data /srv/kodiak
  kodiak check --deep --json

Checks the whole store through the running node, and changes no data. Exit codes:
  0  nothing is lost or damaged
  1  the command failed
  2  some copies are damaged, or some objects could not be checked
  3  some objects are lost";

/// Check the stored data, and list lost and damaged objects by name.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Check {
    /// Read every copy of all data. Otherwise only the damage that reads or the auditor have found is seen.
    #[arg(long)]
    deep: bool,
    /// Stop reporting that disks were given up which may have had the last copy of some writes.
    #[arg(long)]
    accept_loss: bool,
    /// Let a stopped cleanup delete the data without an owner that `kodiak status` reports now.
    #[arg(long)]
    confirm_cleanup: bool,
}

impl Command for Check {
    const NAME: &'static str = "check";
    const NEEDS: Needs = Needs::Settings;

    fn effect(&self) -> Effect {
        if self.accept_loss || self.confirm_cleanup { Effect::Changes } else { Effect::Reads }
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        if self.accept_loss {
            UnlistedLoss::accept(&settings)?;
        }
        let confirmed = if self.confirm_cleanup { confirm_cleanup(&settings)? } else { Vec::new() };
        confirmed.iter().for_each(|message| say!("{message}"));
        if self.confirm_cleanup && confirmed.is_empty() {
            say!("No cleanup is waiting for a confirmation.");
        }
        let unlisted = UnlistedLoss::messages(&settings);

        let result = local::ask_with_findings(&settings, &Request::Check { deep: self.deep }, send_finding)?;
        let Inspection { checked, lost, damaged, unknown, .. } = result.context(NOT_RUNNING)?;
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

        let exit_code = match damaged + unknown {
            _ if lost > 0 || !unlisted.is_empty() => 3,
            0 => 0,
            _ => 2,
        };
        let totals = json!({
            "objects": [], "checked": checked, "lost": lost, "damaged": damaged, "complete": unknown == 0,
            "unlisted_losses": unlisted, "confirmed_cleanups": confirmed,
        });
        Outcome::with_code(exit_code, totals)
    }
}

/// The list is sent as it comes, because it has no limit.
fn send_finding(Finding { name, version, lost, reason, .. }: Finding) {
    let state = if lost { "lost" } else { "damaged" };
    let value = json!({ "name": name, "version": version, "state": state, "reason": reason });
    let version = version.map(|id| format!(" version {id}")).unwrap_or_default();
    let text = Some(format!("{state:8}{name:?}{version}: {reason}"));
    redirect::send(|| Event::Item { list: "objects".into(), value, text });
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
