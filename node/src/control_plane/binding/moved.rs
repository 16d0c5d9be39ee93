//! Marks an external database whose contents have moved to the managed one, so that no node goes on using it.

use anyhow::Result;
use kodiak_service::db::{Database, execute, row};
use kodiak_service::values;

/// A version of the `service` migrations that no release knows, so older releases refuse the database too.
const MOVED: i64 = 1_000_001;
/// Precedes the name of the node that has the copy, in a second row.
const MOVED_TO: &str = "moved to the managed database of ";

/// The node that has the copy, if the database is marked.
pub(crate) async fn destination(database: &Database) -> Result<Option<String>> {
    if !database.has_table("migrations").await? {
        return Ok(None);
    }
    let sql = "SELECT service FROM migrations WHERE version = $1 AND service <> 'service'";
    let Some(found) = row(&mut *database.read().await?, sql, values![MOVED]).await? else { return Ok(None) };
    Ok(Some(found.get::<String>("service")?.trim_start_matches(MOVED_TO).to_owned()))
}

/// Fails on the table's primary key if another node was first.
pub(crate) async fn mark(database: &Database, node: &str) -> Result<()> {
    let sql = "INSERT INTO migrations (service, version) VALUES ($1, $2)";
    let mut db = database.write().await?;
    for service in ["service".to_owned(), format!("{MOVED_TO}{node}")] {
        execute(&mut db, sql, values![service, MOVED]).await?;
    }
    Ok(db.commit().await?)
}
