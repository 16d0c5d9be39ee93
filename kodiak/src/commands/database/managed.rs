//! The commands of the managed database.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_node::config::data;
use kodiak_node::control_plane::managed::adoption::{self, Outcome};
use kodiak_node::control_plane::managed::recovery::Recovery;
use kodiak_node::control_plane::managed::{restore, upgrade};
use kodiak_node::output::say;
use kodiak_node::text::age;
use kodiak_service::db::transfer::Nul;

use super::{Node, Stopped};
use crate::commands::node::abandon;

pub const RECOVER: &str = "Examples:
  kodiak database recover            says what would happen, and what may be lost
  kodiak database recover --force
Run it on a remaining member of the database, while its node runs. Members that are down leave the cluster for good.
If they are merely cut off, the cloud splits in two. One lost machine of three needs no recovery.";
pub const RESTORE: &str = "Examples:
  kodiak database restore
  kodiak database restore --copy 2026-12-17T06:00:00.000000Z
Changes since the backup are lost, and all identity tokens end. Run it on a member of the database, while the other
nodes run.";
pub const UPGRADE: &str = "Example: kodiak database upgrade
Run it on the node that has the primary, after every member has the new version. The APIs and the volumes pause until
the data is converted and a standby has copied it. S3 and Swift continue for the users of kodiak.toml.";

/// See [`super::DatabaseCommand::Recover`].
#[derive(Args, Debug)]
pub struct Recover {
    /// Confirm that the members that are down will never run again. Without this, the command only checks.
    #[arg(long)]
    force: bool,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// See [`super::DatabaseCommand::Restore`].
#[derive(Args, Debug)]
pub struct Restore {
    /// Timestamp of the backup to restore. Default: the latest.
    #[arg(long, value_name = "TIME")]
    copy: Option<String>,
    /// External store that holds the backup, as in [chunks.store.NAME]. Default: the cloud's own object store.
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// See [`super::DatabaseCommand::Upgrade`].
#[derive(Args, Debug)]
pub struct Upgrade {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

pub(super) fn migrate(node: &Stopped, nul: Nul) -> Result<()> {
    match adoption::run(&node.config, &node.settings, nul)? {
        Outcome::AlreadyManaged => say!("This node already uses the managed database."),
        Outcome::Followed(first) => {
            say!("This node now uses the managed database, to which {first} has copied the data.")
        }
        Outcome::Copied(moved) => {
            say!("Copied and verified {} rows in {} tables.", moved.rows, moved.tables);
            say!(
                "This node now uses the managed database. An SQLite copy is kept as {}.",
                moved.kept.display()
            );
        }
    }
    Ok(())
}

pub fn recover(arguments: Recover) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let recovery = Recovery::prepare(&folder)?;
    say!("{}", possible_loss(recovery.synchronized));
    if !recovery.lost.is_empty() {
        say!(
            "{} will leave the cluster. Objects that no other node has are lost.",
            recovery.lost.join(" and ")
        );
    }
    say!("All identity tokens will end.");
    ensure!(arguments.force, "nothing was changed. To go ahead, repeat the command with --force");

    recovery.run(|lost| abandon::remove_lost(&folder, lost))?;
    say!("The database runs again. Check `kodiak status`, and add machines with `kodiak setup`.");
    Ok(())
}

fn possible_loss(synchronized: Option<SystemTime>) -> String {
    let Some(time) = synchronized else {
        return "This node's copy was never known to be current, so any change may be lost.".to_owned();
    };
    format!(
        "This node last confirmed that it had every commit {} ago. If the other members went on without it, their \
         changes since then are lost: users, servers, images and writes to volumes. If they failed then, none is.",
        age(time.elapsed().unwrap_or_default().as_secs())
    )
}

pub fn restore(arguments: Restore) -> Result<()> {
    let node = Node { data: arguments.data, config: None }.lock()?;
    let folder = node.config.parent().unwrap_or(Path::new("/"));
    let restored = restore::run(folder, &node.settings, arguments.copy, arguments.from)?;
    say!("Restored backup {restored}. All identity tokens have ended.");
    say!("Start this node, and restart any others.");
    Ok(())
}

pub fn upgrade(arguments: Upgrade) -> Result<()> {
    let Some(upgrade) = upgrade::Upgrade::prepare(&arguments.data.unwrap_or_else(data::default_folder))?
    else {
        say!("The database is on the newest PostgreSQL that this machine has.");
        return Ok(());
    };
    say!("Upgrading the database from PostgreSQL {} to {}. The APIs pause now.", upgrade.from, upgrade.to);
    upgrade.run()?;
    say!(
        "The database is on PostgreSQL {}. Remove the old packages when `kodiak status` is healthy.",
        upgrade.to
    );
    Ok(())
}
