//! Moves a stopped node's control plane from SQLite to PostgreSQL.
//!
//! | Step | After a kill, the node uses |
//! | --- | --- |
//! | 1. Copy, verify and commit, marked as inactive | SQLite |
//! | 2. Rename `control.db` to `control.db.migrating` | SQLite: [`recover`] renames it back |
//! | 3. Set `database.url` | PostgreSQL: [`recover`] does steps 4 and 5 |
//! | 4. Activate the copy | PostgreSQL |
//! | 5. Rename the file to `control.db.migrated` | PostgreSQL |
//!
//! Nothing writes to the file under its second name, so that name proves that the inactive copy is current.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use kodiak_auth::Secret;
use kodiak_service::db::transfer::{Nul, Source, Target, TransferError};
use kodiak_service::db::{Database, check_url};

use crate::config::settings::Settings;
use crate::config::{data, managed};
use crate::control_plane::backup::beside;
use crate::control_plane::binding::{self, NodeRecord};
use crate::progress::Progress;

/// What to move, and where.
pub struct Migration<'a> {
    /// The configuration file.
    pub config: &'a Path,
    /// Its contents.
    pub settings: &'a Settings,
    /// The PostgreSQL database.
    pub url: &'a Secret,
    /// What to do with NUL characters.
    pub nul: Nul,
}

/// The result of a migration.
pub struct Moved {
    /// Tables copied.
    pub tables: usize,
    /// Rows copied.
    pub rows: u64,
    /// The new name of the SQLite file.
    pub kept: PathBuf,
}

impl Migration<'_> {
    /// Returns nothing if the node already uses this database.
    pub async fn run(&self) -> Result<Option<Moved>> {
        let Migration { config, settings, url, .. } = *self;
        check_url(url.expose()).context("invalid PostgreSQL URL")?;
        ensure!(
            settings.database.url.as_ref().is_none_or(|configured| configured == url),
            "{} already has a different database.url. This command only reads SQLite: use pg_dump to move \
             between PostgreSQL databases",
            config.display()
        );
        recover(settings).await?;
        let file = &settings.database.file;
        if !file.exists() {
            let missing = format!("there is nothing to migrate: {} does not exist", file.display());
            ensure!(settings.database.url.is_some(), missing);
            let database = binding::open_for_command(settings).await.context(missing)?;
            database.close().await;
            return Ok(None);
        }
        // A URL from a drop-in file or variable stays there.
        let new_config = settings.database.url.is_none().then(|| with_url(config, url)).transpose()?;
        let mut sqlite = settings.clone();
        sqlite.database.url = None;
        // Any other error is explained below.
        if let Err(error) = binding::history::compare_with_node(&sqlite).await
            && error.is::<binding::OlderCopy>()
            && !retired_file(settings).exists()
        {
            return Err(error);
        }
        let mut source =
            Source::open(file).await.with_context(|| format!("cannot open {}", file.display()))?;
        self.check(&source).await?;
        let target = self.copy(&mut source).await?;

        let pending = pending_file(settings);
        rename(file, &pending)?;
        if let Some(text) = new_config {
            data::write_secret(config, text.as_bytes())?;
        }
        let is_active = target.activate(&source).await;
        let is_active = is_active.context("cannot activate the copy: run this command again")?;
        ensure!(is_active, "the copy disappeared from the PostgreSQL database: run this command again");
        let (tables, rows) = (source.table_count(), source.row_count());
        source.close().await?;
        Ok(Some(Moved { tables, rows, kept: retire(settings)? }))
    }

    async fn check(&self, source: &Source) -> Result<()> {
        let (file, pending) = (self.settings.database.file.display(), pending_file(self.settings));
        ensure!(
            !pending.exists(),
            "both {file} and {} exist: move the one that is not current out of the way",
            pending.display()
        );
        if let Some(record) = NodeRecord::read(self.settings)? {
            ensure!(
                source.id() == Some(record.id.as_str()),
                "{file} is not this cloud's database: its ID is {}, and this cloud's is {}. Put the right file \
                 back, or restore it with `kodiak identity restore`",
                source.id().unwrap_or("missing"),
                record.id
            );
        }
        // The server connects with other options than the copy does, and they must work too.
        let mut target = self.settings.database.clone();
        target.url = Some(self.url.clone());
        Database::open_unmigrated(&target).await.context("cannot connect to PostgreSQL")?.close().await;
        Ok(())
    }

    async fn copy(&self, source: &mut Source) -> Result<Target> {
        let total = source.row_count();
        let target = Target::connect(self.url).await?;
        let progress = Progress::new("Copying rows", total);
        let loaded = target.load(source, self.nul, &|done| progress.set(done, total)).await;
        let loaded = loaded.map_err(|error| match error {
            TransferError::Nul { .. } => anyhow!("{error}. Correct the row, or add --replace-nul"),
            error => error.into(),
        })?;
        progress.finish();
        let progress = Progress::new("Verifying rows", total);
        let target = loaded.verify_and_commit(&|done| progress.set(done, total)).await?;
        progress.finish();
        Ok(target)
    }
}

/// Whether a migration stands between steps 2 and 5.
pub fn is_interrupted(settings: &Settings) -> bool {
    pending_file(settings).exists() && !settings.database.file.exists()
}

/// Completes or undoes a migration that was killed between steps 2 and 5.
pub async fn recover(settings: &Settings) -> Result<()> {
    if !is_interrupted(settings) {
        return Ok(());
    }
    let (file, pending) = (&settings.database.file, pending_file(settings));
    // The lock also keeps this away from a migration that is still running.
    let source =
        Source::open(&pending).await.with_context(|| format!("cannot open {}", pending.display()))?;
    let is_active = match &settings.database.url {
        Some(url) => Target::connect(url).await?.activate(&source).await?,
        None => false,
    };
    source.close().await?;
    if is_active { retire(settings).map(drop) } else { rename(&pending, file) }
}

/// Where the first migration leaves the SQLite file.
pub fn retired_file(settings: &Settings) -> PathBuf {
    beside(&settings.database.file, "migrated")
}

fn pending_file(settings: &Settings) -> PathBuf {
    beside(&settings.database.file, "migrating")
}

/// Keeps the files of earlier migrations.
fn retire(settings: &Settings) -> Result<PathBuf> {
    let (mut kept, mut number) = (retired_file(settings), 1);
    while kept.exists() {
        number += 1;
        kept = beside(&retired_file(settings), &number.to_string());
    }
    rename(&pending_file(settings), &kept)?;
    Ok(kept)
}

/// Durable when it returns.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    let folder = to.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::rename(from, to)
        .and_then(|()| File::open(folder)?.sync_all())
        .with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
}

/// The text of the configuration with `database.url` set. Comments and formatting are kept.
pub(super) fn with_url(config: &Path, url: &Secret) -> Result<String> {
    let text =
        std::fs::read_to_string(config).with_context(|| format!("cannot read {}", config.display()))?;
    let mut document: toml_edit::DocumentMut = text.parse()?;
    let section = document.entry("database").or_insert(toml_edit::table());
    section["url"] = toml_edit::value(managed::portable(url).expose());
    Ok(document.to_string())
}
