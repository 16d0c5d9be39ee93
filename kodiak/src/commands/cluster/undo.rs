//! `kodiak cluster undo`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::local;
use kodiak_node::object_plane::devices::DeviceChange;
use kodiak_node::output::say;

use super::protect;
use crate::commands::device::change_running;
use crate::commands::node::watch_hint;

pub const EXAMPLES: &str = "Example: kodiak cluster undo --data /srv/kodiak
Use this on a standalone node when `policy add`, `set-replicas` or `device remove` has filled a device.
Steps that have finished stay. Objects whose replicas differ can return 503 until repair has compared them.";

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
    ensure!(
        settings.cluster.folder.is_none(),
        "only a standalone node can take back a step, and this is a cluster. Move data off a full device with \
         `kodiak device set-weight`, or add one with `kodiak device add`"
    );
    ensure!(change_running(&folder, &settings, DeviceChange::Undo)?, local::NOT_RUNNING);

    say!("Took back the unfinished step. Its copies are being deleted.");
    protect::report(&folder)?;
    say!("{}", watch_hint(&folder));
    Ok(())
}
