//! `kodiak config` without a subcommand, and `kodiak config reload`.

use anyhow::{Context as _, Result};
use clap::Args;
use serde_json::json;

use crate::command::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::config::settings::Settings;
use crate::local::{self, Request};
use crate::output::{complain, say};
use crate::reload::Changes;

const RELOAD: &str = "Example: kodiak config reload
Other changes need a restart, and are listed. If any setting is invalid, nothing changes. Run it for each node.";

/// Show the effective settings and their sources, without secrets.
#[derive(Args, Debug)]
pub struct Show {}

impl Command for Show {
    const NAME: &'static str = "config";
    const NEEDS: Needs = Needs::Settings;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        show(&context.settings()?)
    }
}

/// Apply changed remotes, issuers, webhooks, rate limits, alerts and the log level to the running node.
#[derive(Args, Debug)]
#[command(after_help = RELOAD)]
pub struct Reload {}

impl Command for Reload {
    const NAME: &'static str = "config reload";
    const NEEDS: Needs = Needs::Settings;
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let request = || ask(&context.settings()?, &Request::Reload)?.context(local::NOT_RUNNING);
        let Changes { reload, restart, .. } = request().context("nothing was reloaded")?;
        if reload.is_empty() && restart.is_empty() {
            say!("No setting has changed.");
        }
        list("Reloaded", &reload);
        list("Restart the node to apply", &restart);
        Outcome::of(json!({ "reloaded": reload, "needs_restart": restart }))
    }
}

fn ask(settings: &Settings, request: &Request) -> Result<Option<Changes>> {
    let Some(mut changes) = local::ask::<Changes>(settings, request)? else { return Ok(None) };
    changes.restart.extend(settings.layers.new_variables());
    Ok(Some(changes))
}

fn show(settings: &Settings) -> Result<Outcome> {
    let mut rows = settings.layers.rows()?;
    let changes = ask(settings, &Request::PendingSettings).unwrap_or_else(|error| {
        complain(format_args!("Warning: the running node may use other values: {error:#}"));
        None
    });
    let Changes { reload, restart, process } = changes.unwrap_or_default();
    for row in &mut rows {
        if let Some(actual) = process.iter().find(|actual| actual.key == row.key) {
            row.clone_from(actual);
        }
    }

    for row in &rows {
        say!("{:<60}  # {}", format!("{} = {}", row.key, row.value), row.source);
    }
    let shared = settings.layers.shared();
    list("# Shared, but overridden on this node", &Vec::from_iter(shared.overridden.keys().cloned()));
    list("# Shared, but invalid on this node", &Vec::from_iter(shared.invalid.keys().cloned()));
    shared.damage.iter().for_each(|damage| complain(format_args!("Warning: {damage}.")));
    list("# Run `kodiak config reload` to apply", &reload);
    list("# Restart the node to apply", &restart);
    Outcome::of(json!({ "settings": rows, "needs_reload": reload, "needs_restart": restart }))
}

fn list(heading: &str, keys: &[String]) {
    if !keys.is_empty() {
        say!("{heading}: {}", keys.join(", "));
    }
}
