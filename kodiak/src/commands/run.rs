//! `kodiak run`: serves a configuration.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use crate::settings::Settings;

/// See `kodiak run --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak run --config /etc/kodiak/kodiak.toml
The proxy and the storage node always run. Each other service runs if the file has its section, such as
[identity] or [image]. SIGTERM or SIGINT stops the server and leaves guests running.
SIGHUP reloads the TLS certificate.
Logs go to standard error. Set KODIAK_LOG to filter them, for example KODIAK_LOG=debug.")]
pub struct Run {
    /// Path to the configuration file.
    #[arg(long, env = "KODIAK_CONFIG")]
    config: PathBuf,
}

/// Serves until it is told to stop.
pub fn run(arguments: Run) -> Result<()> {
    crate::serve::serve(Settings::load(&arguments.config)?, None, |_| Ok(()))
}
