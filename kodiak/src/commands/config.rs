//! `kodiak config`: checks configurations.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;

use crate::output::say;
use crate::serve;
use crate::settings::Settings;

/// See `kodiak config --help`.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Validate a configuration file, its rings, its placement key and its TLS files.
    #[command(after_help = "Example: kodiak config check /etc/kodiak/kodiak.toml")]
    Check {
        /// Path to the configuration file.
        file: PathBuf,
    },
}

/// Runs the command.
pub fn run(command: ConfigCommand) -> Result<()> {
    let ConfigCommand::Check { file } = command;
    let settings = Settings::load(&file)?;
    serve::placement(&settings)?;
    crate::https::check(&settings)?;
    say!("{} is valid.", file.display());
    Ok(())
}
