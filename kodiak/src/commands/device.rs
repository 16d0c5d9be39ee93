//! `kodiak device`: the devices of a node.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use kodiak_node::command::device;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::object_plane::standalone;
use kodiak_node::output::say;

use crate::invocation::Invocation;

const RESET: &str = "Example: kodiak device reset d5 --data /srv/kodiak
Deletes all data on the device, which is then backfilled from the other replicas. Stop the node first.";

/// See `kodiak device --help`.
#[derive(Subcommand, Debug)]
pub enum DeviceCommand {
    Add(Invocation<device::Add>),
    Replace(Invocation<device::Replace>),
    Remove(Invocation<device::Remove>),
    SetWeight(Invocation<device::SetWeight>),
    /// Erase a device on this node and initialize it as a new disk.
    #[command(after_help = RESET)]
    Reset(Reset),
    Accept(Invocation<device::Accept>),
}

/// See [`DeviceCommand::Reset`].
#[derive(Args, Debug)]
pub struct Reset {
    /// Device name.
    name: String,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Runs the command.
pub fn run(command: DeviceCommand) -> Result<()> {
    match command {
        DeviceCommand::Add(command) => command.run(),
        DeviceCommand::Replace(command) => command.run(),
        DeviceCommand::Remove(command) => command.run(),
        DeviceCommand::SetWeight(command) => command.run(),
        DeviceCommand::Reset(arguments) => reset(arguments),
        DeviceCommand::Accept(command) => command.run(),
    }
}

fn reset(arguments: Reset) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let lock = device::lock_stopped(&folder)?;
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if settings.cluster.folder.is_none() {
        standalone::reset(&settings, &arguments.name)?;
        say!("Initialized {}. The next start backfills it with what the other devices hold.", arguments.name);
        return Ok(());
    }
    let mut disks = standalone::disks(&settings)?;
    let slot = data::slots(&settings).into_iter().find(|slot| slot.device == arguments.name);
    let slot = slot.with_context(|| format!("this node has no device {}", arguments.name))?;
    standalone::check_erasable(&settings, &slot)?;
    disks.reset(&slot)?;
    drop(lock);
    say!("Erased {}. It will be backfilled when the node starts.", slot.device);
    Ok(())
}
