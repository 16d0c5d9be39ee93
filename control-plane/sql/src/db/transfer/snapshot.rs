//! Copies a running database of either engine to an SQLite file.

use std::path::Path;
use std::time::Duration;

use sqlx::postgres::PgRow;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, Executor, PgConnection, QueryBuilder, Row, Sqlite,
    SqliteConnection,
};

use super::quoted;
use super::rows::Table;
use super::source::read_tables;
use crate::db::migrate::TABLES;
use crate::db::{Database, Migration, SHARED, Value, connect_postgres, failure};
use crate::error::{Error, Result};

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL statement_timeout = '60s';
    SET LOCAL idle_in_transaction_session_timeout = '5min'";
const TIMEOUT: Duration = Duration::from_secs(70);
/// With the widest table, this stays below SQLite's 32,766 parameters.
const FETCH: &str = "FETCH 250 FROM source";

impl Database {
    /// Writes the state of one moment to a new SQLite file, without blocking writers. `services` has the migrations of every
    /// service, which give a copy of PostgreSQL its schema.
    pub async fn snapshot_to(&self, file: &Path, services: &[(&str, &[Migration])]) -> Result<()> {
        let Some(url) = self.postgres() else { return Ok(self.copy_to(file).await?) };
        let options = SqliteConnectOptions::new().filename(file).create_if_missing(true).foreign_keys(false);
        let mut target = options.disable_statement_logging().connect().await?;
        let mut source = connect_postgres(url).await?;
        target.execute("BEGIN").await?;
        fetch(&mut source, BEGIN).await?;
        create_tables(&mut source, &mut target, &[&[("service", SHARED)], services].concat()).await?;
        for table in read_tables(&mut target).await.map_err(Error::internal)? {
            copy(&mut source, &mut target, &table).await?;
        }
        target.execute("COMMIT").await?;
        fetch(&mut source, "COMMIT").await?;
        source.close().await?;
        Ok(target.close().await?)
    }
}

async fn fetch(source: &mut PgConnection, sql: &str) -> sqlx::Result<Vec<PgRow>> {
    let rows = source.fetch_all(AssertSqlSafe(sql.to_owned()));
    tokio::time::timeout(TIMEOUT, rows).await.map_err(|_| failure::timed_out())?
}

async fn create_tables(
    source: &mut PgConnection,
    target: &mut SqliteConnection,
    services: &[(&str, &[Migration])],
) -> Result<()> {
    let mut applied: Vec<(String, i64)> = Vec::new();
    for row in fetch(source, "SELECT service, version FROM migrations").await? {
        applied.push((row.try_get(0)?, row.try_get(1)?));
    }
    for table in TABLES {
        target.execute(table).await?;
    }
    for (service, migrations) in services {
        for migration in *migrations {
            if let Some(at) = applied.iter().position(|it| it.0 == *service && it.1 == migration.version) {
                applied.swap_remove(at);
                target.execute(migration.sql).await?;
            }
        }
    }
    applied.first().map_or(Ok(()), |(service, version)| {
        Err(Error::Conflict(format!(
            "the database has unknown {service} migration {version}; upgrade this node"
        )))
    })
}

async fn copy(source: &mut PgConnection, target: &mut SqliteConnection, table: &Table) -> sqlx::Result<()> {
    let name = quoted(&table.name);
    // A migration can insert rows.
    target.execute(AssertSqlSafe(format!("DELETE FROM {name}"))).await?;
    fetch(source, &format!("CLOSE ALL; DECLARE source NO SCROLL CURSOR FOR {}", table.select())).await?;
    loop {
        let mut rows = Vec::new();
        for row in fetch(source, FETCH).await? {
            let values = table.columns.iter().enumerate().map(|(index, column)| column.read(&row, index));
            rows.push(values.collect::<sqlx::Result<Vec<Value>>>()?);
        }
        if rows.is_empty() {
            return Ok(());
        }
        let mut insert =
            QueryBuilder::<Sqlite>::new(format!("INSERT INTO {name} ({}) ", table.column_list()));
        insert.push_values(rows, |mut places, row| {
            for value in row {
                match value {
                    Value::Text(text) => places.push_bind(text),
                    Value::Integer(integer) => places.push_bind(integer),
                };
            }
        });
        insert.build().execute(&mut *target).await?;
    }
}
