//! `kodiak key root`: the root key pair and those that it has replaced.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local::{self, Order, Request};
use kodiak_node::output::say;
use kodiak_node::root_key::Summary;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub const HELP: &str = "Examples:
  kodiak key root
  kodiak key root --end-old now
To change the pair, set admin_key.overlap, and restart each node with a new KODIAK_ACCESS_KEY or KODIAK_SECRET_KEY.
See docs/root-key.md.";

/// See `kodiak key root --help`.
#[derive(Args, Debug)]
pub struct Root {
    /// End the old pairs earlier: `now`, after a duration (10m), on a date, or at an RFC 3339 time.
    #[arg(long, value_name = "WHEN", value_parser = parse_end)]
    end_old: Option<u64>,
    /// Make the pair with which this node started the current one, even if it was replaced before.
    #[arg(long)]
    use_configured: bool,
    /// Data directory of a running node. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn parse_end(text: &str) -> Result<u64> {
    if text == "now" {
        return Ok(0);
    }
    Ok(OffsetDateTime::parse(&super::parse_expiry(text)?, &Rfc3339)?.unix_timestamp().try_into()?)
}

pub fn run(Root { end_old, use_configured, data, json }: Root) -> Result<()> {
    let settings = Settings::load(&data.unwrap_or_else(data::default_folder).join(data::CONFIG))?;
    let request = Request::RootKey(Order { use_configured, end_old });
    let summary: Summary = local::ask(&settings, &request)?.context(local::NOT_RUNNING)?;
    if json {
        say!("{}", serde_json::to_string_pretty(&summary)?);
    } else {
        print(&summary);
    }
    ensure!(
        summary.unreached.is_empty() || end_old.is_none() && !use_configured,
        "the change has not reached {} yet. It applies there as soon as they respond",
        summary.unreached.join(", ")
    );
    Ok(())
}

fn print(summary: &Summary) {
    say!("Current pair: {}", summary.access_key);
    for old in &summary.old {
        say!(
            "Old pair:     {}, {} at {}",
            old.access_key,
            if old.has_ended { "ended" } else { "ends" },
            old.ends
        );
    }
    if !summary.is_configured {
        say!(
            "This node is configured with an old pair. Restart it with the current one, or pass --use-configured."
        );
    }
    if !summary.unreached.is_empty() {
        say!("No response from: {}", summary.unreached.join(", "));
    }
}
