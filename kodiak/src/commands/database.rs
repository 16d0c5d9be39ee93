//! `kodiak database`: maintenance of the control plane database.

mod managed;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use kodiak_auth::Secret;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::migration::Migration;
use kodiak_node::control_plane::{binding, control};
use kodiak_node::object_plane::open;
use kodiak_node::output::say;
use kodiak_node::{database, operator};
use kodiak_service::db::transfer::Nul;

/// See `kodiak database --help`.
#[derive(Subcommand, Debug)]
pub enum DatabaseCommand {
    /// Copy the SQLite database to PostgreSQL, verify the copy and set database.url. Stop Kodiak first.
    #[command(after_help = "Examples:
  KODIAK_DATABASE='postgres://kodiak:PASSWORD@db.example.net/kodiak' kodiak database migrate --data /srv/kodiak
  kodiak database migrate --data /srv/kodiak --to 'postgres://kodiak@localhost/kodiak?host=/run/postgresql'
  kodiak database migrate --data /srv/kodiak --to managed
With `managed`, the source can also be an external PostgreSQL. Stop every node, and run the command on each.
If the command is interrupted, run it again. The SQLite file is kept as control.db.migrated.")]
    Migrate {
        #[command(flatten)]
        node: Node,
        /// URL of an empty PostgreSQL database, or `managed`. Prefer the variable: other users can see a command line.
        #[arg(long, value_name = "URL", env = "KODIAK_DATABASE", hide_env_values = true)]
        to: String,
        /// Replace NUL characters in text, which PostgreSQL cannot store, with U+FFFD. Default: fail and name the row.
        #[arg(long)]
        replace_nul: bool,
    },
    /// Bring the managed database back from this node's copy, after the loss of too many machines.
    #[command(after_help = managed::RECOVER)]
    Recover(managed::Recover),
    /// Create the managed database again from a backup, when no node has a copy. Stop this node first.
    #[command(after_help = managed::RESTORE)]
    Restore(managed::Restore),
    /// Move the managed database to the newest installed version of PostgreSQL.
    #[command(after_help = managed::UPGRADE)]
    Upgrade(managed::Upgrade),
    /// Accept the configured database although it is empty, an older copy or not this cloud's. Stop Kodiak first.
    #[command(after_help = "Example: kodiak database adopt --data /srv/kodiak
The users, images, volumes and backups that only the previous database has become inaccessible, but nothing is deleted.
To go back, configure the previous database and adopt it. In a cluster, run this on every node.")]
    Adopt {
        #[command(flatten)]
        node: Node,
    },
    /// Count or delete chunks in the object store that the database does not list. Stop this node first.
    #[command(after_help = "Examples:
  kodiak database prune --data /srv/kodiak
  kodiak database prune --data /srv/kodiak --delete
Such chunks remain after a restore of an older database backup. Newer backups of the database may need them.")]
    Prune {
        #[command(flatten)]
        node: Node,
        /// Delete the chunks. Default: only count them.
        #[arg(long)]
        delete: bool,
    },
}

/// Selects the node.
#[derive(Args, Debug)]
pub struct Node {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Path to the configuration file. Default: kodiak.toml in the data directory.
    #[arg(long)]
    config: Option<PathBuf>,
}

/// A node that cannot start while this value exists.
struct Stopped {
    config: PathBuf,
    settings: Settings,
    _lock: data::Lock,
}

impl Node {
    fn lock(self) -> Result<Stopped> {
        let default = || self.data.unwrap_or_else(data::default_folder).join(data::CONFIG);
        let config = std::path::absolute(self.config.unwrap_or_else(default))?;
        let settings = Settings::load(&config)?;
        let folder = config.parent().unwrap_or(Path::new("/"));
        let running = || format!("the store in {} is running: run `kodiak down` first", folder.display());
        let lock = data::lock(folder)?.with_context(running)?;
        Ok(Stopped { config, settings, _lock: lock })
    }
}

/// Runs the command.
pub fn run(command: DatabaseCommand) -> Result<()> {
    match command {
        DatabaseCommand::Migrate { node, to, replace_nul } => {
            let nul = if replace_nul { Nul::Replace } else { Nul::Refuse };
            match to.as_str() {
                kodiak_node::config::managed::URL => managed::migrate(&node.lock()?, nul),
                _ => migrate(&node.lock()?, &Secret::new(to), nul),
            }
        }
        DatabaseCommand::Recover(arguments) => managed::recover(arguments),
        DatabaseCommand::Restore(arguments) => managed::restore(arguments),
        DatabaseCommand::Upgrade(arguments) => managed::upgrade(arguments),
        DatabaseCommand::Adopt { node } => adopt(&node.lock()?),
        DatabaseCommand::Prune { node, delete } => prune(&node.lock()?, delete),
    }
}

fn migrate(node: &Stopped, url: &Secret, nul: Nul) -> Result<()> {
    let migration = Migration { config: &node.config, settings: &node.settings, url, nul };
    let Some(moved) = operator::runtime()?.block_on(migration.run())? else {
        say!("This node already uses that PostgreSQL database.");
        return Ok(());
    };
    say!("Copied and verified {} rows in {} tables.", moved.rows, moved.tables);
    say!("Set database.url in {}.", node.config.display());
    say!("The SQLite database is no longer used. It is kept as {}.", moved.kept.display());
    say!("To back up PostgreSQL, set up [checkpoint], pg_dump or continuous archiving.");
    if node.settings.cluster.folder.is_some() {
        say!(
            "Nodes that join from now on receive the URL. Other nodes need the same database.url and identity.key."
        );
    }
    Ok(())
}

fn adopt(node: &Stopped) -> Result<()> {
    let settings = &node.settings;
    require_services(node)?;
    ensure!(
        kodiak_host::Host::new(settings.host.clone()).instance().is_none(),
        "guests may still be running: run `kodiak down` without --keep-guests first"
    );
    let id = operator::runtime()?.block_on(database::with_daemons(settings, binding::adopt(settings)))?;
    say!("From its next start, this cloud uses the configured database (ID {id}). Nothing was deleted.");
    if settings.cluster.folder.is_some() {
        say!("Run this command on the other nodes too, before you start them.");
    }
    Ok(())
}

fn prune(node: &Stopped, delete: bool) -> Result<()> {
    let settings = &node.settings;
    require_services(node)?;
    let count = async |store| {
        let (database, _) = binding::open(settings, &store).await?;
        let chunks = control::open_chunks(settings, &store, database.clone()).await?;
        let objects = if delete { chunks.audit().await } else { chunks.count_unlisted().await };
        database.close().await;
        objects.context("cannot compare the object store with the database")
    };
    let objects =
        open::offline(settings, async |store| database::with_daemons(settings, count(store)).await)?;
    match (objects, delete) {
        (0, _) => say!("The database lists every chunk in the object store."),
        (_, true) => say!("Deleted {objects} objects that the database did not list."),
        (_, false) => say!("The database does not list {objects} objects. Add --delete to delete them."),
    }
    Ok(())
}

fn require_services(node: &Stopped) -> Result<()> {
    let config = node.config.display();
    ensure!(
        node.settings.has_services(),
        "this node uses no database: {config} enables no service, such as [identity]"
    );
    Ok(())
}
