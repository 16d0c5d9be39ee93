//! The database ID: a random name that prefixes the names of the database's chunks, and that its copies share.

use kodiak_sql::db::{Database, row};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;

use super::{Chunks, OWN, store};

/// The ID of a database, if it has one. This writes nothing, and works before the migrations have run.
pub async fn find_space(db: &Database) -> Result<Option<String>> {
    if !db.has_table("chunk_space").await? {
        return Ok(None);
    }
    let found = row(&mut *db.read().await?, "SELECT name FROM chunk_space", values![]).await?;
    Ok(found.map(|row| row.get("name")).transpose()?)
}

/// The ID of a database, which is assigned if it has none. Concurrent callers get the same one.
pub async fn ensure_space(db: &Database) -> Result<String> {
    db.group((), |(), db| Box::pin(store::space(db))).await
}

/// Whether a database that has an ID refers to chunks in the cloud's own object store.
pub async fn has_own_chunks(db: &Database) -> Result<bool> {
    let sql = "SELECT id FROM chunks WHERE (store = $1 OR store LIKE 'policy:%')
               AND stored > 0 AND freed IS NULL LIMIT 1";
    Ok(row(&mut *db.read().await?, sql, values![OWN]).await?.is_some())
}

impl Chunks {
    /// Fails if the database was emptied or replaced since [`Chunks::open`].
    pub async fn check_database(&self) -> Result<()> {
        match find_space(&self.0.db).await? {
            Some(space) if space == self.0.space => Ok(()),
            _ => Err(replaced()),
        }
    }
}

pub(super) fn replaced() -> Error {
    Error::Unavailable("The database was emptied or replaced while the server was running.".into())
}
