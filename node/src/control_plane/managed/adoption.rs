//! Moves a stopped cluster from SQLite or from an external PostgreSQL to the managed database.
//!
//! The first node copies an external database to SQLite, and then marks it as moved, after which no release opens it.
//! From there on it is a migration from SQLite. The other nodes find the mark, and only change their URL.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kodiak_auth::Secret;
use kodiak_service::db::Database;
use kodiak_service::db::transfer::Nul;

use super::{peers, require_managed};
use crate::config::settings::Settings;
use crate::config::{data, managed};
use crate::control_plane::backup::beside;
use crate::control_plane::binding::{self, moved};
use crate::control_plane::descriptor::MIGRATIONS;
use crate::control_plane::migration::{self, Migration, Moved};
use crate::database;
use crate::operator::{self, Operator};

pub enum Outcome {
    Copied(Moved),
    /// The named node has copied the database.
    Followed(String),
    AlreadyManaged,
}

/// The caller must hold the lock of the data directory.
pub fn run(config: &Path, settings: &Settings, nul: Nul) -> Result<Outcome> {
    let folder = config.parent().unwrap_or(Path::new("/"));
    managed::check_node(settings)?;
    if settings.database.url.is_some() && !managed::is_used(settings) {
        if let Some(node) = leave_external(folder, settings)? {
            return Ok(Outcome::Followed(node));
        }
        return from_sqlite(config, &Settings::load(config)?, nul);
    }
    from_sqlite(config, settings, nul)
}

/// Also loads a restored backup.
pub(super) fn from_sqlite(config: &Path, settings: &Settings, nul: Nul) -> Result<Outcome> {
    let file = &settings.database.file;
    if !file.exists() && !migration::is_interrupted(settings) {
        ensure!(managed::is_used(settings), "there is nothing to migrate: {} does not exist", file.display());
        return Ok(Outcome::AlreadyManaged);
    }

    let url = managed::resolve(Secret::new(managed::URL), config.parent().unwrap_or(Path::new("/")))?;
    let mut target = settings.clone();
    target.database.url = Some(url.clone());
    let managed = require_managed(&target)?;
    let migration = Migration { config, settings, url: &url, nul };
    let moved = operator::runtime()?.block_on(async {
        // A node that has joined a managed database gets its copy from the primary.
        if managed.folder.member_names().is_empty() {
            database::create(&managed.folder).await?;
        }
        let moved = managed.while_running(migration.run()).await;
        if !Settings::load(config).is_ok_and(|settings| managed::is_used(&settings)) {
            // The node would never stop daemons that its settings do not name.
            database::stop(&managed.folder).await?;
        }
        moved
    })?;
    Ok(moved.map_or(Outcome::AlreadyManaged, Outcome::Copied))
}

/// Changes the URL. Returns the node that has the copy, unless it is this one.
fn leave_external(folder: &Path, settings: &Settings) -> Result<Option<String>> {
    let edited = migration::with_url(&folder.join(data::CONFIG), &Secret::new(managed::URL))?;
    settings.layers.edited(&edited).context("cannot change database.url")?;
    let runtime = operator::runtime()?;
    let external = runtime.block_on(Database::open_unmigrated(&settings.database));
    let external = external.context("cannot open the database in database.url")?;
    let own = &settings.cluster.node;
    let copy = beside(&settings.database.file, "moving");

    let node = match runtime.block_on(moved::destination(&external))? {
        Some(node) => node,
        None => {
            require_stopped_peers(folder)?;
            runtime.block_on(copy_and_mark(folder, settings, &copy))?;
            own.clone()
        }
    };
    runtime.block_on(external.close());
    if node == *own && copy.exists() {
        migration::rename(&copy, &settings.database.file)?;
    }
    let unused = managed::default_folder(folder)?;
    if node != *own && unused.is_founding() {
        // This node's own attempt failed before the mark, so nothing was loaded into that database.
        std::fs::remove_dir_all(unused.path())
            .context("cannot remove the empty database of an earlier attempt")?;
    }
    data::write_secret(&folder.join(data::CONFIG), edited.as_bytes())?;
    Ok(Some(node).filter(|node| node != own))
}

fn require_stopped_peers(folder: &Path) -> Result<()> {
    let running: Vec<String> =
        peers(&Operator::open(folder)?).into_iter().filter(|it| it.is_up).map(|it| it.name).collect();
    if !running.is_empty() {
        bail!("changes on running nodes would be lost. Run `kodiak down` on {} first", running.join(", "));
    }
    Ok(())
}

async fn copy_and_mark(folder: &Path, settings: &Settings, copy: &Path) -> Result<()> {
    let file = &settings.database.file;
    ensure!(!file.exists(), "{} is not in use, but is in the way. Move it elsewhere", file.display());
    // Whatever can refuse the move comes before the mark.
    binding::history::compare_with_node(settings).await?;
    let external = binding::open_for_command(settings).await?;
    database::create(&managed::default_folder(folder)?).await?;

    let _ = std::fs::remove_file(copy);
    external.snapshot_to(copy, &MIGRATIONS).await.context("cannot copy the database")?;
    std::fs::File::open(copy)?.sync_all()?;
    std::fs::File::open(copy.parent().unwrap_or(folder))?.sync_all()?;

    moved::mark(&external, &settings.cluster.node).await?;
    external.close().await;
    Ok(())
}
