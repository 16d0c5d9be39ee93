//! `kodiak clock`.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local::{self, NOT_RUNNING, Request};
use kodiak_node::output::say;

/// See `kodiak clock --help`.
#[derive(Subcommand, Debug)]
pub enum ClockCommand {
    /// Tell the running node that the system clock is right, so that objects expire and retentions end by it.
    #[command(after_help = "Example: kodiak clock confirm --data /srv/kodiak

Check the time with `date` first. In a cluster, a majority of the nodes overrules this command.")]
    Confirm {
        /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
        #[arg(long, env = "KODIAK_DATA")]
        data: Option<PathBuf>,
    },
}

/// Runs the command.
pub fn run(ClockCommand::Confirm { data }: ClockCommand) -> Result<()> {
    let settings = Settings::load(&data.unwrap_or_else(data::default_folder).join(data::CONFIG))?;
    if let Some(problem) =
        local::ask::<Option<String>>(&settings, &Request::ConfirmClock)?.context(NOT_RUNNING)?
    {
        bail!(problem);
    }
    say!("The clock is confirmed.");
    Ok(())
}
