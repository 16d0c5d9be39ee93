//! The SQLite side of a transfer.

use std::path::Path;
use std::time::Duration;

use futures_util::stream::BoxStream;
use sqlx::sqlite::{SqliteConnectOptions, SqliteRow};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, Executor, Row, SqliteConnection};

use super::TransferError::{self, Sqlite};
use super::rows::{Column, Table};
use super::{Result, quoted};

/// How long to wait for a short command, such as `kodiak queue list`, to close the file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const SQLITE_BUSY: &str = "5";

/// An SQLite database that no other process can read or write while this value exists.
pub struct Source {
    connection: SqliteConnection,
    /// Parents come before the tables that refer to them.
    pub(super) tables: Vec<Table>,
    id: Option<String>,
}

impl Source {
    /// Locks an existing file and merges its write-ahead log into it, so that the file can be renamed alone.
    pub async fn open(file: &Path) -> Result<Source> {
        let mut connection = lock(file).await.map_err(|error| {
            let code = error.as_database_error().and_then(|error| error.code());
            if code.as_deref() == Some(SQLITE_BUSY) { TransferError::SourceInUse } else { Sqlite(error) }
        })?;
        let tables = parents_first(read_tables(&mut connection).await?)?;
        if !tables.iter().any(|table| table.name == "chunk_space") {
            return Err(TransferError::NotKodiak);
        }
        let id = sqlx::query_scalar("SELECT name FROM chunk_space").fetch_optional(&mut connection).await;
        Ok(Source { connection, tables, id: id.map_err(Sqlite)? })
    }

    /// The database ID. A database has none until a server has started with it.
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// The number of tables.
    pub fn table_count(&self) -> usize {
        self.tables.len()
    }

    /// The number of rows in all tables.
    pub fn row_count(&self) -> u64 {
        self.tables.iter().map(|table| table.rows).sum()
    }

    /// Releases the lock.
    pub async fn close(self) -> Result<()> {
        self.connection.close().await.map_err(Sqlite)
    }

    pub(super) fn rows(&mut self, table: &Table) -> BoxStream<'_, sqlx::Result<SqliteRow>> {
        self.connection.fetch(AssertSqlSafe(format!("{} ORDER BY rowid", table.select())))
    }

    /// Names the row at `position` in [`Source::rows`] for an error message.
    pub(super) async fn describe(&mut self, table: &Table, position: u64) -> Result<String> {
        let keys: Vec<&Column> = table.columns.iter().filter(|column| column.is_key).collect();
        let values: String =
            keys.iter().map(|key| format!(", CAST(quote({}) AS BLOB)", quoted(&key.name))).collect();
        let name = quoted(&table.name);
        let sql = format!("SELECT rowid{values} FROM {name} ORDER BY rowid LIMIT 1 OFFSET {position}");
        let row = self.connection.fetch_one(AssertSqlSafe(sql)).await.map_err(Sqlite)?;
        let mut text = format!("table {}, rowid {}", table.name, row.try_get::<i64, _>(0).map_err(Sqlite)?);
        for (index, key) in keys.iter().enumerate() {
            let value: Vec<u8> = row.try_get(index + 1).map_err(Sqlite)?;
            text += &format!(", {} = {:.80}", key.name, String::from_utf8_lossy(&value));
        }
        Ok(text)
    }
}

/// Leaving WAL mode fails while any other connection is open, even an idle one. The next start enables it again.
async fn lock(file: &Path) -> sqlx::Result<SqliteConnection> {
    let options = SqliteConnectOptions::new().filename(file).busy_timeout(BUSY_TIMEOUT);
    let mut connection = options.disable_statement_logging().connect().await?;
    connection.execute("PRAGMA synchronous = FULL; PRAGMA journal_mode = DELETE").await?;
    connection.execute("BEGIN EXCLUSIVE").await?;
    Ok(connection)
}

pub(super) async fn read_tables(connection: &mut SqliteConnection) -> Result<Vec<Table>> {
    let sql = "SELECT type, name, tbl_name, sql FROM sqlite_master
               WHERE sql IS NOT NULL AND substr(name, 1, 7) <> 'sqlite_' AND name <> 'captured_changes'
               ORDER BY type <> 'table', rowid";
    let objects: Vec<(String, String, String, String)> =
        sqlx::query_as(sql).fetch_all(&mut *connection).await.map_err(Sqlite)?;
    let mut tables: Vec<Table> = Vec::new();
    for (kind, name, table_name, definition) in objects {
        let known = tables.iter().position(|table| table.name == table_name);
        match (kind.as_str(), known) {
            ("table", _) => tables.push(read_table(connection, name, definition).await?),
            ("index", Some(position)) => tables[position].definition.push(definition),
            // Triggers are written in one dialect. The service installs its own when it opens the copy.
            ("trigger", Some(_)) if name.starts_with("kodiak_") => {}
            _ => return Err(TransferError::UnsupportedSchema(format!("{kind} {name}"))),
        }
    }
    Ok(tables)
}

async fn read_table(connection: &mut SqliteConnection, name: String, definition: String) -> Result<Table> {
    let query = sqlx::query_as("SELECT name, type, pk FROM pragma_table_info($1) ORDER BY cid").bind(&name);
    let found: Vec<(String, String, i64)> = query.fetch_all(&mut *connection).await.map_err(Sqlite)?;
    let mut columns = Vec::new();
    for (column, kind, key_position) in found {
        if kind != "BIGINT" && kind != "TEXT" {
            let what = format!("column {name}.{column} of type {kind:?}");
            return Err(TransferError::UnsupportedSchema(what));
        }
        columns.push(Column { name: column, is_integer: kind == "BIGINT", is_key: key_position > 0 });
    }
    let query = sqlx::query_scalar(r#"SELECT "table" FROM pragma_foreign_key_list($1)"#).bind(&name);
    let parents = query.fetch_all(&mut *connection).await.map_err(Sqlite)?;
    let query = sqlx::query_scalar(AssertSqlSafe(format!("SELECT COUNT(*) FROM {}", quoted(&name))));
    let rows: i64 = query.fetch_one(&mut *connection).await.map_err(Sqlite)?;
    Ok(Table { name, definition: vec![definition], columns, parents, rows: rows.unsigned_abs() })
}

/// A table may refer to itself: PostgreSQL checks foreign keys at the end of each `COPY`.
fn parents_first(mut tables: Vec<Table>) -> Result<Vec<Table>> {
    let mut sorted: Vec<Table> = Vec::new();
    while let Some(first) = tables.first() {
        let is_sorted = |name: &String| sorted.iter().any(|table| table.name == *name);
        let is_ready =
            |table: &Table| table.parents.iter().all(|name| *name == table.name || is_sorted(name));
        let Some(next) = tables.iter().position(is_ready) else {
            let what = format!("a circular or dangling foreign key in table {}", first.name);
            return Err(TransferError::UnsupportedSchema(what));
        };
        sorted.push(tables.remove(next));
    }
    Ok(sorted)
}
