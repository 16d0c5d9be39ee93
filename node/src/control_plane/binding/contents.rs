//! Examines a database without changing it, since it may be another cloud's.

use anyhow::{Context, Result, bail, ensure};
use kodiak_service::chunks::{find_space, has_own_chunks};
use kodiak_service::db::{Database, row};
use kodiak_service::values;
use kodiak_service::vault::Vault;

use super::moved;
use crate::config::settings::Settings;
use crate::placement::CURE;

/// What a database says about its owner.
pub(super) struct Contents {
    /// A database has no ID until a server starts with it.
    pub id: Option<String>,
    /// Whether it refers to chunks in the cloud's own store.
    pub has_chunks: bool,
    /// False if it has secrets that this node's master key does not decrypt.
    pub matches_key: bool,
}

impl Contents {
    /// Does not create a missing SQLite file.
    pub async fn read(settings: &Settings) -> Result<Contents> {
        let file = &settings.database.file;
        if settings.database.url.is_none()
            && !file.try_exists().with_context(|| format!("cannot access {}", file.display()))?
        {
            return Ok(Contents { id: None, has_chunks: false, matches_key: true });
        }
        let database =
            Database::open_unmigrated(&settings.database).await.context("cannot open the database")?;
        let contents = examine(settings, &database).await;
        database.close().await;
        contents
    }
}

async fn examine(settings: &Settings, database: &Database) -> Result<Contents> {
    ensure!(
        !database.is_inactive_copy().await.context("cannot read the database")?,
        "the database in database.url is an unfinished copy. Run `kodiak database migrate` again, or remove \
         database.url to keep using SQLite"
    );
    if let Some(node) = moved::destination(database).await? {
        bail!(
            "node {node} has moved the database in database.url to the managed database. Stop this node, and run \
             `kodiak database migrate --to managed`"
        );
    }
    let id = find_space(database).await?;
    let has_chunks = id.is_some() && has_own_chunks(database).await?;
    Ok(Contents { id, has_chunks, matches_key: matches_key(settings, database).await? })
}

/// Tries the master key on a token key. Opening the identity service would do the same, but migrates first.
async fn matches_key(settings: &Settings, database: &Database) -> Result<bool> {
    let Some(identity) = &settings.identity else { return Ok(true) };
    if !database.has_table("token_keys").await? {
        return Ok(true);
    }
    let sql = "SELECT id, sealed FROM token_keys LIMIT 1";
    let Some(key) = row(&mut *database.read().await?, sql, values![]).await? else { return Ok(true) };
    let path = &identity.master_key;
    let vault = Vault::open(path, false)
        .with_context(|| format!("cannot use the master key {}. {CURE}", path.display()))?;
    let (id, sealed): (i64, String) = (key.get("id")?, key.get("sealed")?);
    Ok(vault.unseal(&format!("token key {id}"), &sealed).is_ok())
}
