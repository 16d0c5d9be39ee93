//! The migration history.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write};
use kodiak_service::{Error, Result, values};

use crate::model::guest::ServerId;
use crate::model::migration::{Migration, MigrationStatus};

pub async fn newest(db: &mut Connection, server: &ServerId) -> Result<Option<Migration>> {
    Ok(Select::new().equal("server_id", server).order("number DESC".into()).first(db).await?)
}

/// The server's migration with this integer id.
pub async fn get(db: &mut Connection, server: &ServerId, id: &str) -> Result<Migration> {
    let missing = || Error::not_found("migration", id);
    let select =
        Select::new().equal("server_id", server).equal("number", id.parse::<i64>().map_err(|_| missing())?);
    select.first(db).await?.ok_or_else(missing)
}

/// Changes the status of the server's migration in progress, if it has one.
pub async fn advance(db: &mut Write, server: &ServerId, status: MigrationStatus) -> Result<()> {
    if let Some(mut migration) = newest(db, server).await?.filter(|it| !it.status.is_final()) {
        (migration.status, migration.updated_at) = (migration.status.followed_by(status), Timestamp::now());
        migration.update(db).await?;
    }
    Ok(())
}

/// A page of the history of all servers.
pub struct Search<'a> {
    /// Columns and the values that they must have.
    pub equal: Vec<(&'static str, &'a str)>,
    /// The source or the target.
    pub host: Option<&'a str>,
    /// The UUID of the last migration on the page before.
    pub marker: Option<&'a str>,
    pub changed_since: Option<Timestamp>,
    pub changed_before: Option<Timestamp>,
    pub limit: i64,
}

/// The newest first.
pub async fn search(db: &mut Connection, search: Search<'_>) -> Result<Vec<Migration>> {
    let before = match search.marker {
        Some(marker) => {
            let found = Migration::get(db, marker).await?;
            found.ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))?.number
        }
        None => i64::MAX,
    };
    let since = search.changed_since.unwrap_or_default();
    let until = search.changed_before.unwrap_or(Timestamp(i64::MAX));
    let mut select = Select::new()
        .and("number < ? AND updated_at >= ? AND updated_at <= ?", values![before, since, until]);
    for (column, value) in search.equal {
        select = select.equal(column, value);
    }
    if let Some(host) = search.host {
        select = select.and("(source = ? OR target = ?)", values![host, host]);
    }
    Ok(select.order("number DESC".into()).limit(search.limit).all(db).await?)
}
