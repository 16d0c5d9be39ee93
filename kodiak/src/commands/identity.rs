//! `kodiak identity`: sets it up where `kodiak up` does not.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use kodiak_auth::Secret;
use kodiak_node::command::identity::Rotate;
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::backup::{self, Backups};
use kodiak_node::control_plane::{binding, identity};
use kodiak_node::object_plane::open;
use kodiak_node::output::say;
use kodiak_node::recovery::lost_disks;
use kodiak_node::{audit, operator};
use kodiak_volume::BackendSettings;

use crate::invocation::Invocation;

/// See `kodiak identity --help`.
#[derive(Subcommand, Debug)]
pub enum IdentityCommand {
    /// Create the initial domain, project, roles, region, catalog and `admin` user if they are missing.
    #[command(after_help = "Example: kodiak identity bootstrap --config /etc/kodiak/kodiak.toml
KODIAK_ADMIN_PASSWORD sets the password of a new admin user. If unset, a random password is printed.")]
    Bootstrap {
        /// Path to the configuration file.
        #[arg(long, env = "KODIAK_CONFIG")]
        config: PathBuf,
    },
    #[command(mut_arg("config", |config| config.env("KODIAK_CONFIG")))]
    Rotate(Invocation<Rotate>),
    /// Restore the control plane's SQLite database from a backup and revoke all identity tokens. Stop Kodiak
    /// first.
    #[command(after_help = "Examples:
  kodiak identity restore --data /srv/kodiak
  kodiak identity restore --data /srv/kodiak --copy 2026-12-17T06:00:00.000000Z
  kodiak identity restore --data /srv/kodiak --from offsite
The previous database is kept as control.db.replaced.
Use --from to recover a lost deployment into a new one that has the same identity.key. The lost
deployment must never run again.")]
    Restore {
        /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
        #[arg(long, env = "KODIAK_DATA")]
        data: Option<PathBuf>,
        /// Timestamp of the backup to restore. Default: the latest backup of this cloud's database.
        #[arg(long, value_name = "TIME")]
        copy: Option<String>,
        /// External store that holds the backup, as in [chunks.store.NAME]. Default: the local object store.
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
    },
}

/// Runs the command.
pub fn run(command: IdentityCommand) -> Result<()> {
    match command {
        IdentityCommand::Bootstrap { config } => bootstrap(&config),
        IdentityCommand::Rotate(command) => command.run(),
        IdentityCommand::Restore { data, copy, from } => {
            restore(&data.unwrap_or_else(data::default_folder), copy, from)
        }
    }
}

fn restore(folder: &Path, copy: Option<String>, from: Option<String>) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    ensure!(
        !kodiak_node::config::managed::is_used(&settings),
        "this node uses the managed database: see `kodiak database restore --help`"
    );
    ensure!(
        settings.database.url.is_none(),
        "database.url is set: restore the database with PostgreSQL's own tools"
    );
    ensure!(
        settings.cluster.folder.is_none(),
        "this node is in a cluster, where Kodiak takes no database backups: clusters keep identity data in \
         PostgreSQL (database.url)"
    );
    let lock = data::lock(folder)?;
    ensure!(lock.is_some(), "the store in {} is running: run `kodiak down` first", folder.display());
    ensure!(
        kodiak_host::Host::new(settings.host.clone()).instance().is_none(),
        "guests of {} may still be running: run `kodiak down` without --keep-guests first",
        folder.display()
    );
    let place = (&settings, folder);
    let had_database = settings.database.file.exists();
    let restored = match from {
        Some(name) => operator::runtime()?
            .block_on(async { backup::restore(Backups::elsewhere(&name, &settings)?, place, copy).await }),
        None => open::offline_backfilled(&settings, async |store| {
            backup::restore(Backups::own(store, &settings)?, place, copy).await
        }),
    }?;
    if had_database {
        say!(
            "Restored backup {restored}. The previous database is in {}.replaced.",
            settings.database.file.display()
        );
    } else {
        say!("Restored backup {restored}.");
    }
    mark_empty_backends(&settings)?;
    lost_disks::report(&settings)
}

/// A restored database can list volumes whose files are gone. An empty folder would then be taken for an unmounted one.
pub fn mark_empty_backends(settings: &Settings) -> Result<()> {
    for backend in settings.volume.iter().flat_map(|volume| volume.backends.values()) {
        let BackendSettings::File { folder } = backend else { continue };
        if std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none()) {
            let marker = folder.join("empty");
            std::fs::write(&marker, "").with_context(|| format!("cannot create {}", marker.display()))?;
        }
    }
    Ok(())
}

fn bootstrap(config: &Path) -> Result<()> {
    let settings = Settings::load(config)?;
    let given = std::env::var("KODIAK_ADMIN_PASSWORD").ok().map(Secret::new);
    let printed = given.is_none();
    let made = operator::runtime()?.block_on(async {
        let database = binding::open_for_command(&settings).await?;
        let identity = identity::open(&settings, database).await?;
        let made = identity::bootstrap(&identity, &identity::Urls::of(&settings)?, given).await;
        audit::report(&settings, "BootstrapIdentity", "admin", made)
    })?;
    match made {
        Some(password) if printed => say!("Created user admin with password {}", password.expose()),
        Some(_) => say!("Created user admin."),
        None => say!("Identity is set up; user admin already exists."),
    }
    Ok(())
}
