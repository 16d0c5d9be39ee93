//! `kodiak config` without a subcommand, and `kodiak config reload`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local::{self, Request};
use kodiak_node::output::{complain, say};
use kodiak_node::reload::Changes;
use serde_json::json;

/// The options of both.
#[derive(Args, Debug)]
pub struct Options {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// The configuration file of `kodiak run`, in place of a data directory.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Options {
    fn load(&self) -> Result<Settings> {
        let folder = self.data.clone().unwrap_or_else(data::default_folder);
        Settings::load(&self.config.clone().unwrap_or_else(|| folder.join(data::CONFIG)))
    }
}

fn ask(settings: &Settings, request: &Request) -> Result<Option<Changes>> {
    let Some(mut changes) = local::ask::<Changes>(settings, request)? else { return Ok(None) };
    changes.restart.extend(settings.layers.new_variables());
    Ok(Some(changes))
}

pub fn show(options: &Options) -> Result<()> {
    let settings = options.load()?;
    let mut rows = settings.layers.rows()?;
    let changes = ask(&settings, &Request::PendingSettings).unwrap_or_else(|error| {
        complain(format_args!("Warning: the running node may use other values: {error:#}"));
        None
    });
    let Changes { reload, restart, process } = changes.unwrap_or_default();
    for row in &mut rows {
        if let Some(actual) = process.iter().find(|actual| actual.key == row.key) {
            row.clone_from(actual);
        }
    }

    if options.json {
        say!("{:#}", json!({ "settings": rows, "needs_reload": reload, "needs_restart": restart }));
        return Ok(());
    }
    for row in rows {
        say!("{:<60}  # {}", format!("{} = {}", row.key, row.value), row.source);
    }
    list("# Run `kodiak config reload` to apply", &reload);
    list("# Restart the node to apply", &restart);
    Ok(())
}

pub fn reload(options: &Options) -> Result<()> {
    let request = || ask(&options.load()?, &Request::Reload)?.context(local::NOT_RUNNING);
    let Changes { reload, restart, .. } = request().context("nothing was reloaded")?;
    if options.json {
        say!("{:#}", json!({ "reloaded": reload, "needs_restart": restart }));
    } else if reload.is_empty() && restart.is_empty() {
        say!("No setting has changed.");
    } else {
        list("Reloaded", &reload);
        list("Restart the node to apply", &restart);
    }
    Ok(())
}

fn list(heading: &str, keys: &[String]) {
    if !keys.is_empty() {
        say!("{heading}: {}", keys.join(", "));
    }
}
