//! `kodiak identity`: sets it up where `kodiak up` does not.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use kodiak_auth::Secret;

use crate::control_plane::backup::Backups;
use crate::control_plane::{backup, identity};
use crate::output::say;
use crate::settings::Settings;
use crate::{data, operator, serve};

/// See `kodiak identity --help`.
#[derive(Subcommand, Debug)]
pub enum IdentityCommand {
    /// Make the first domain, project, roles, region and catalog, and the user `admin`, where they are missing.
    #[command(after_help = "Example: kodiak identity bootstrap --config /etc/kodiak/kodiak.toml
KODIAK_ADMIN_PASSWORD is the password of a new administrator; without it a random one is made and printed.")]
    Bootstrap {
        /// The configuration.
        #[arg(long, env = "KODIAK_CONFIG")]
        config: PathBuf,
    },
    /// End all tokens at once, everywhere, and seal new ones with a new key: whoever knew the old ones can make none.
    #[command(after_help = "Example: kodiak identity rotate --config /srv/kodiak/kodiak.toml
Everybody logs in again; passwords and access keys stay good. A machine that has left a cluster knows the password of the database
too: change it first, and database.url in each kodiak.toml.")]
    Rotate {
        /// The configuration.
        #[arg(long, env = "KODIAK_CONFIG")]
        config: PathBuf,
    },
    /// Put the control plane's state back from a copy that a store has of it. The cloud must be down. All tokens end.
    #[command(after_help = "Examples:
  kodiak identity restore --data /srv/kodiak
  kodiak identity restore --data /srv/kodiak --copy 2026-12-17T06:00:00.000000Z
  kodiak identity restore --data /srv/kodiak --from offsite
Without --copy it is the newest one. What was there stays beside it, as control.db.replaced.
With --from, a new cloud gets the state of a lost one whose identity.key it has; the lost one must not run again.")]
    Restore {
        /// Folder of the store.
        #[arg(long, env = "KODIAK_DATA")]
        data: Option<PathBuf>,
        /// When the copy was made.
        #[arg(long, value_name = "TIME")]
        copy: Option<String>,
        /// Store elsewhere that has the copy, as in [chunks.store.NAME]. Default: the cloud's own store.
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
    },
}

/// Runs the command.
pub fn run(command: IdentityCommand) -> Result<()> {
    match command {
        IdentityCommand::Bootstrap { config } => bootstrap(&config),
        IdentityCommand::Rotate { config } => rotate(&config),
        IdentityCommand::Restore { data, copy, from } => {
            restore(&data.unwrap_or_else(data::default_folder), copy, from)
        }
    }
}

fn restore(folder: &Path, copy: Option<String>, from: Option<String>) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    ensure!(settings.database.url.is_none(), "the state is in PostgreSQL, whose own tools restore it");
    ensure!(
        settings.cluster.folder.is_none(),
        "this machine is in a cluster, which keeps identity's state in PostgreSQL (database.url): there are no copies"
    );
    let lock = data::lock(folder)?;
    ensure!(lock.is_some(), "the store in {} is up: kodiak down", folder.display());
    let place = (&settings, folder);
    let restored = match from {
        Some(name) => operator::runtime()?
            .block_on(async { backup::restore(Backups::elsewhere(&name, &settings)?, place, copy).await }),
        None => serve::offline(&settings, async |store| {
            backup::restore(Backups::own(store, &settings)?, place, copy).await
        }),
    }?;
    say!(
        "The state of {restored} is back. What was there is in {}.replaced.",
        settings.database.file.display()
    );
    Ok(())
}

fn rotate(config: &Path) -> Result<()> {
    let settings = Settings::load(config)?;
    operator::runtime()?.block_on(async {
        let database = identity::open_database(&settings).await?;
        identity::open(&settings, database).await?.end_all_tokens().await.context("cannot change the keys")
    })?;
    say!("All tokens have ended.");
    Ok(())
}

fn bootstrap(config: &Path) -> Result<()> {
    let settings = Settings::load(config)?;
    let given = std::env::var("KODIAK_ADMIN_PASSWORD").ok().map(Secret::new);
    let printed = given.is_none();
    let made = operator::runtime()?.block_on(async {
        let database = identity::open_database(&settings).await?;
        let identity = identity::open(&settings, database).await?;
        identity::bootstrap(&identity, &identity::Urls::of(&settings)?, given).await
    })?;
    match made {
        Some(password) if printed => say!("The user admin has the password {}", password.expose()),
        Some(_) => say!("The user admin is made."),
        None => say!("Identity is set up; the user admin was there already."),
    }
    Ok(())
}
