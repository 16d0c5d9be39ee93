//! `kodiak run`: serves a configuration.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::Args;
use kodiak_node::bootstrap::Bootstrap;
use kodiak_node::config::data;
use kodiak_node::config::running::{self, Registration};
use kodiak_node::config::settings::Settings;

/// See `kodiak run --help`.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak run --config /etc/kodiak/kodiak.toml
`roles` in the file selects what runs: proxy, storage, api and volume (default: all). A service runs if the
file has its section, such as [identity] or [image].
If the file is named kodiak.toml, other commands take its directory as --data. The directory may be read-only.
SIGTERM or SIGINT stops the server and leaves guests running.
SIGHUP reloads the TLS certificate, remotes, issuers, webhooks, rate limits, alerts and the log level.
Logs go to standard error. Set KODIAK_LOG to filter them, for example KODIAK_LOG=debug.")]
pub struct Run {
    /// Path to the configuration file.
    #[arg(long, env = "KODIAK_CONFIG")]
    config: PathBuf,
}

/// Serves until it is told to stop.
pub fn run(arguments: Run) -> Result<()> {
    kodiak_node::config::layers::ignore_saved_environment();
    let mut registrations = Vec::new();
    for folder in data_folders(&arguments.config)? {
        let Some(lock) = running::lock_unless_serving(&folder)? else {
            bail!("another process is using {0}: stop it with `kodiak down --data {0}`", folder.display());
        };
        registrations.push(Registration::new(&folder, lock, &Settings::load(&arguments.config)?));
    }
    // Read under the lock, since its last holder may have changed the file.
    let settings = Settings::load(&arguments.config)?;
    Bootstrap::warn_if_set("with `kodiak run`: use `kodiak up`");
    kodiak_node::serve::serve(settings, None, &Bootstrap::default(), &mut |endpoints| {
        for error in registrations.iter().filter_map(|registration| registration.publish(endpoints).err()) {
            tracing::debug!("{error:#}");
        }
        Ok(())
    })
}

/// The folders by which other commands reach the node that `config` describes. A copy of a `kodiak.toml` has another
/// name or folder, but still refers to the original's placement key and devices.
fn data_folders(config: &Path) -> Result<Vec<PathBuf>> {
    let settings = Settings::load(config)?;
    let own = state_folders(&settings);
    let mut folders = Vec::new();
    for file in [config, settings.cluster.placement_key.as_path()] {
        let Some(folder) = std::path::absolute(file)?.parent().map(data::resolve) else { continue };
        let Ok(other) = Settings::load(&folder.join(data::CONFIG)) else { continue };
        if state_folders(&other).iter().any(|path| own.contains(path)) && !folders.contains(&folder) {
            folders.push(folder);
        }
    }
    Ok(folders)
}

/// The folders that only one process may use at a time.
fn state_folders(settings: &Settings) -> Vec<PathBuf> {
    let devices = settings.storage.devices.iter().map(|device| &device.path);
    devices.chain(&settings.cluster.folder).map(|path| data::resolve(path)).collect()
}
