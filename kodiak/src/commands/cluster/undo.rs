//! `kodiak cluster undo`.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local;
use kodiak_node::local::DeviceChange;
use kodiak_node::operator::Operator;
use kodiak_node::output::say;

use super::protect;
use crate::commands::device::change_running;
use crate::commands::node::watch_hint;

pub const EXAMPLES: &str = "Example: kodiak cluster undo --data /srv/kodiak
Use this when `policy add`, `set-replicas` or `bucket move` has filled a device with more replicas. On a standalone
node it also takes back `device remove`. Steps that have finished stay, and every node and device must be working.
Requests can return 503 until repair has compared the remaining replicas. In a cluster, that can affect all requests.";

/// See [`super::ClusterCommand::Undo`].
#[derive(Args, Debug)]
pub struct Undo {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

pub fn run(arguments: Undo) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if settings.cluster.folder.is_some() {
        return undo_in_cluster(&folder);
    }
    ensure!(change_running(&folder, &settings, DeviceChange::Undo)?, local::NOT_RUNNING);

    say!("Took back the unfinished step. Its copies are being deleted.");
    protect::report(&folder)?;
    say!("{}", watch_hint(&folder));
    Ok(())
}

fn undo_in_cluster(folder: &Path) -> Result<()> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let before = operator.map().clone();
    operator.undo_raise()?;
    let after = operator.map();

    say!("Took back the unfinished step. Its copies are being deleted.");
    for ((name, _, old), (_, _, new)) in before.rings().zip(after.rings()) {
        if new < old {
            say!("  {name} ring: {old} -> {new} replicas");
        }
    }
    if after.cuts() != before.cuts() {
        say!("Requests can return 503 until repair has compared the remaining replicas. Keep every node up.");
    }
    protect::report(folder)
}
