//! Versions of a service's tables.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::{AssertSqlSafe, ConnectOptions, Executor};
use tokio::time::{sleep, timeout};

use super::timeouts::CONNECT;
use super::url::Server;
use super::{Connections, Database, Write, execute, failure, row, rows};
use crate::values;

/// One step, never changed after a release.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// Each has its own. Those that are missing are made in the order in which they are listed.
    pub version: i64,
    /// Statements that both databases take. If the first line is `-- additive`, older binaries that do not know this
    /// migration still start. Use that only if their queries stay correct: see docs/design/upgrades.md.
    pub sql: &'static str,
}

impl Migration {
    fn is_additive(&self) -> bool {
        self.sql.lines().next().is_some_and(|line| line.trim() == "-- additive")
    }
}

/// These are not created by a migration, which older binaries would refuse.
pub(super) const TABLES: [&str; 2] = [
    "CREATE TABLE IF NOT EXISTS migrations (
    service TEXT NOT NULL, version BIGINT NOT NULL, PRIMARY KEY (service, version))",
    "CREATE TABLE IF NOT EXISTS additive_migrations (
    service TEXT NOT NULL, version BIGINT NOT NULL, PRIMARY KEY (service, version))",
];
/// How often the session of a running migration is looked for on the server.
const WATCH: Duration = Duration::from_secs(3);

/// Applies the missing migrations. Waits for as long as another node's migration holds the write lock.
pub async fn run(
    database: &Database,
    service: &str,
    migrations: &[Migration],
    is_logged: bool,
) -> Result<(), sqlx::Error> {
    loop {
        match attempt(database, service, migrations, is_logged).await {
            Err(error) if failure::is_lock_timeout(&error) => {
                tracing::warn!(service, "waiting for a database lock that another session holds");
            }
            done => return done.map_err(failure::explain_pooler),
        }
    }
}

/// All of it is one transaction: a node that comes second waits, and finds it done.
async fn attempt(
    database: &Database,
    service: &str,
    migrations: &[Migration],
    is_logged: bool,
) -> Result<(), sqlx::Error> {
    let mut db = database.write().await?;
    for table in TABLES {
        execute(&mut db, table, values![]).await?;
    }
    let done = versions(&mut db, "SELECT version FROM migrations WHERE service = $1", service).await?;
    let additive = "SELECT version FROM additive_migrations WHERE service = $1";
    let additive = versions(&mut db, additive, service).await?;
    let known: BTreeSet<i64> = migrations.iter().map(|migration| migration.version).collect();
    for unknown in done.difference(&known) {
        if !additive.contains(unknown) {
            let message =
                format!("the database has unknown {service} migration {unknown}; use a newer Kodiak version");
            return Err(sqlx::Error::Configuration(message.into()));
        }
        tracing::info!(
            service,
            version = unknown,
            "the database has an additive migration of a newer version"
        );
    }
    // Not only those after the newest: what was written side by side may land in any order.
    for migration in migrations.iter().filter(|migration| !done.contains(&migration.version)) {
        apply(database, &mut db, migration).await?;
        let note = "INSERT INTO migrations (service, version) VALUES ($1, $2)";
        execute(&mut db, note, values![service, migration.version]).await?;
        if migration.is_additive() {
            let note = "INSERT INTO additive_migrations (service, version) VALUES ($1, $2)";
            execute(&mut db, note, values![service, migration.version]).await?;
        }
        if is_logged {
            tracing::info!(service, version = migration.version, "applied database migration");
        }
    }
    db.commit().await
}

async fn versions(db: &mut Write, sql: &'static str, service: &str) -> Result<BTreeSet<i64>, sqlx::Error> {
    rows(db, sql, values![service]).await?.iter().map(|row| row.get("version")).collect()
}

/// Runs a migration's statements. They have no time limit, so a dead connection is detected from outside.
async fn apply(database: &Database, db: &mut Write, migration: &Migration) -> Result<(), sqlx::Error> {
    let Connections::Postgres(postgres) = &database.writers.connections else {
        // Its triggers name every column, and would block a change of one.
        super::stop_capture(db).await?;
        return db.execute(AssertSqlSafe(migration.sql)).await.map(drop);
    };
    let pool = postgres.pool().await?;
    let lift = "SELECT set_config('statement_timeout', '0', true), CAST(pg_backend_pid() AS BIGINT) AS pid";
    let pid: i64 = row(db, lift, values![]).await?.ok_or(sqlx::Error::RowNotFound)?.get("pid")?;
    let statements = async {
        tokio::select! {
            biased;
            done = db.execute(AssertSqlSafe(migration.sql)) => done.map(drop),
            () = session_lost(&pool.server, pid) => Err(failure::timed_out()),
        }
    };
    super::timeouts::report(statements).await
}

/// Resolves when two checks in a row have not found the session. The server ends it if its client stays silent.
async fn session_lost(server: &Server, pid: i64) {
    let exists = || async {
        let mut connection = server.options.connect().await?;
        let sql = "SELECT 1 AS one FROM pg_stat_activity WHERE pid = $1";
        let found = row(&mut connection, sql, values![pid]).await?;
        sqlx::Connection::close(connection).await.map(|()| found.is_some())
    };
    let mut misses = 0;
    while misses < 2 {
        sleep(WATCH).await;
        misses = match timeout(CONNECT, exists()).await {
            // A server that refuses one more connection is still there.
            Ok(Ok(true) | Err(sqlx::Error::Database(_))) => 0,
            _ => misses + 1,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::on_each_database;

    const FIRST: Migration = Migration { version: 1, sql: "CREATE TABLE things (id BIGINT PRIMARY KEY)" };
    const ADDITIVE: Migration =
        Migration { version: 2, sql: "-- additive\nALTER TABLE things ADD COLUMN name TEXT" };
    const BREAKING: Migration = Migration { version: 3, sql: "DROP TABLE things\n-- additive" };

    #[tokio::test]
    async fn an_older_binary_accepts_only_additive_migrations() {
        on_each_database(async |database| {
            database.migrate("test", &[FIRST, ADDITIVE]).await.unwrap();
            database.migrate("test", &[FIRST]).await.unwrap();
            database.migrate("test", &[FIRST, ADDITIVE, BREAKING]).await.unwrap();
            let error = database.migrate("test", &[FIRST]).await.unwrap_err();
            assert!(error.to_string().contains("unknown test migration 3"), "{error}");
            assert!(!failure::is_transient(&error));
        })
        .await;
    }
}
