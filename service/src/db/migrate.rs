//! Versions of a service's tables.

use std::collections::BTreeSet;

use sqlx::{AssertSqlSafe, Executor};

use super::{Database, execute, rows};
use crate::values;

/// One step, never changed after a release.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// Each has its own. Those that are missing are made in the order in which they are listed.
    pub version: i64,
    /// Statements that both databases take.
    pub sql: &'static str,
}

const TABLE: &str = "CREATE TABLE IF NOT EXISTS migrations (
    service TEXT NOT NULL, version BIGINT NOT NULL, PRIMARY KEY (service, version))";

/// All of it is one transaction: whoever comes second waits, and finds it done.
pub async fn run(database: &Database, service: &str, migrations: &[Migration]) -> Result<(), sqlx::Error> {
    let mut db = database.write().await?;
    execute(&mut db, TABLE, values![]).await?;
    let done = rows(&mut db, "SELECT version FROM migrations WHERE service = $1", values![service]).await?;
    let done: BTreeSet<i64> = done.iter().map(|row| row.get("version")).collect::<Result<_, _>>()?;
    let known: BTreeSet<i64> = migrations.iter().map(|migration| migration.version).collect();
    if let Some(unknown) = done.difference(&known).next() {
        let message =
            format!("the database has unknown {service} migration {unknown}; use a newer Kodiak version");
        return Err(sqlx::Error::Configuration(message.into()));
    }
    // Not only those after the newest: what was written side by side may land in any order.
    for migration in migrations.iter().filter(|migration| !done.contains(&migration.version)) {
        db.execute(AssertSqlSafe(migration.sql)).await?;
        let note = "INSERT INTO migrations (service, version) VALUES ($1, $2)";
        execute(&mut db, note, values![service, migration.version]).await?;
        tracing::info!(service, version = migration.version, "applied database migration");
    }
    db.commit().await
}
