//! `kodiak status`: the health of the store on one screen.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use kodiak_node::config::layers::salvage;
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, running};
use kodiak_node::health::{Health, MAX_USED_PERCENT, Summary, gather};
use kodiak_node::output::{complain, say, with_causes};

const EXAMPLES: &str = "Examples:
  kodiak status --data /srv/kodiak
  kodiak status --json

Exit codes:
  0  healthy, or unprotected: everything works, but one failed disk would lose data
  1  the command failed
  2  degraded: something is being repaired, or needs attention
  3  critical: some data is unavailable or lost

Each finding names its procedure in the manual. The package installs that in /usr/share/doc/kodiak.";

/// See `kodiak status --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Status {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// A disk that is fuller than this needs attention.
    #[arg(long, value_name = "PERCENT", default_value_t = MAX_USED_PERCENT, value_parser = clap::value_parser!(u64).range(..=100))]
    max_used: u64,
}

/// Runs the command.
pub fn run(arguments: Status) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    kodiak_node::checkpoint::restore::check_complete(&folder)?;
    let (settings, mistake) = load_settings(&folder)?;
    let (placement, nodes) = gather(&folder, &settings)?;
    let mut summary = Summary::assess(&folder, &settings, &placement, &nodes, arguments.max_used)?;
    if let Some(mistake) = mistake {
        summary.add_invalid_settings(&settings.cluster.node, &mistake);
    }

    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&summary)?)
    } else {
        say!("{summary}")
    }
    match summary.health {
        Health::Healthy | Health::Unprotected => Ok(()),
        Health::Degraded => std::process::exit(2),
        Health::Critical => std::process::exit(3),
    }
}

/// A running node serves despite an invalid drop-in file, so that mistake is returned beside the other settings.
fn load_settings(folder: &Path) -> Result<(Settings, Option<String>)> {
    let error = match Settings::load(&folder.join(data::CONFIG)) {
        Ok(settings) => return Ok((settings, None)),
        Err(error) => error,
    };
    let mistake = with_causes(&error);
    let settings = running::endpoints(folder).and_then(|_| salvage::settings(folder)).ok_or(error)?;
    complain(format_args!("Warning: this report is made without the invalid settings: {mistake}"));
    Ok((settings, Some(mistake)))
}
