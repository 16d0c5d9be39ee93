//! The PostgreSQL side of a transfer.

use futures_util::TryStreamExt;
use kodiak_auth::Secret;
use sqlx::postgres::PgDatabaseError;
use sqlx::sqlite::SqliteRow;
use sqlx::{AssertSqlSafe, Executor, PgConnection, Row};

use super::TransferError::{self, Postgres, Sqlite};
use super::rows::{Digest, Table, encode};
use super::{INACTIVE, Nul, Result, Source, quoted};
use crate::db::{Value, WRITERS, connect_postgres};

/// Bytes that are sent at once. Memory use is about this much, whatever the size of the database.
const BATCH_BYTES: usize = 256 << 10;
/// Rows between two progress reports of the verification.
const REPORT_ROWS: u64 = 4096;
/// A copy may take long, but must not wait for ever for a lock.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = 0;
    SET LOCAL idle_in_transaction_session_timeout = '5min'; SET LOCAL lock_timeout = '60s';
    SET LOCAL synchronous_commit = on";
/// The tables and views on the search path, except those of extensions.
const RELATIONS: &str = "SELECT c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = ANY (current_schemas(false)) AND c.relkind IN ('r', 'p', 'v', 'm', 'f') AND NOT EXISTS
        (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
    ORDER BY 1";
/// Tables that have rows as soon as any command has opened the database.
const BOOKKEEPING: [&str; 2] = ["migrations", "additive_migrations"];

/// A connection to the database that receives the copy. Dropping it rolls back what was not committed.
pub struct Target(PgConnection);

/// A copy in an open transaction.
pub struct Loaded {
    target: Target,
    tables: Vec<(Table, Digest)>,
}

/// Why the copy of a table stopped. Positions count the rows of [`Source::rows`] from 0.
enum Stop {
    Nul { position: u64, column: String },
    Rejected { position: Option<u64>, reason: String },
    Failed(TransferError),
}

impl Target {
    /// Connects.
    pub async fn connect(url: &Secret) -> Result<Target> {
        connect_postgres(url).await.map(Target).map_err(Postgres)
    }

    /// Copies every table, replacing an inactive copy of the same database. `report` receives the rows done.
    pub async fn load(mut self, source: &mut Source, nul: Nul, report: &dyn Fn(u64)) -> Result<Loaded> {
        self.begin().await?;
        let encoding = self.texts("SHOW server_encoding").await?.concat();
        if encoding != "UTF8" && encoding != "SQL_ASCII" {
            return Err(TransferError::Encoding(encoding));
        }
        self.clear(source).await?;
        let (mut tables, mut done) = (Vec::new(), 0);
        for table in source.tables.clone() {
            // Indexes exist before the rows do, so that PostgreSQL names the row that an index rejects.
            for statement in &table.definition {
                self.run(statement).await?;
            }
            let digest = match self.copy(source, &table, nul, &|rows| report(done + rows)).await {
                Ok(digest) => digest,
                Err(stop) => return Err(stop.explain(source, &table).await?),
            };
            done += digest.rows;
            tables.push((table, digest));
        }
        Ok(Loaded { target: self, tables })
    }

    /// Allows servers to open the copy of `source`. Returns false if the database holds no such copy.
    pub async fn activate(mut self, source: &Source) -> Result<bool> {
        self.begin().await?;
        let is_kodiak = self.texts(RELATIONS).await?.iter().any(|name| name == "chunk_space");
        if !is_kodiak || self.id().await?.as_deref() != source.id() {
            return Ok(false);
        }
        self.run(&format!("DELETE FROM migrations WHERE service = 'service' AND version = {INACTIVE}"))
            .await?;
        self.run("COMMIT").await?;
        Ok(true)
    }

    /// The writers' lock keeps out a second transfer, and a server that would create tables.
    async fn begin(&mut self) -> Result<()> {
        self.run(BEGIN).await?;
        self.run(&format!("SELECT pg_advisory_xact_lock({WRITERS})")).await
    }

    /// Drops an inactive copy of `source`, or Kodiak tables without data. Refuses anything else.
    async fn clear(&mut self, source: &Source) -> Result<()> {
        let existing = self.texts(RELATIONS).await?;
        if existing.is_empty() {
            return Ok(());
        }
        if !existing.iter().any(|name| name == "chunk_space") {
            return Err(foreign_tables(existing.iter()));
        }
        let id = self.id().await?;
        if let Some(other) = id.as_deref().filter(|id| Some(*id) != source.id()) {
            return Err(TransferError::OtherCloud(other.to_owned()));
        }
        let sql =
            format!("SELECT service FROM migrations WHERE service = 'service' AND version = {INACTIVE}");
        let is_inactive = !self.texts(&sql).await?.is_empty();
        if id.is_some() && !is_inactive {
            return Err(TransferError::AlreadyActive);
        }
        let mut foreign = Vec::new();
        for name in existing.iter().filter(|name| !BOOKKEEPING.contains(&name.as_str())) {
            let is_known = source.tables.iter().any(|table| table.name == *name);
            if !is_known || (!is_inactive && self.has_rows(name).await?) {
                foreign.push(name);
            }
        }
        if !foreign.is_empty() {
            return Err(foreign_tables(foreign.into_iter()));
        }
        let names: Vec<String> = existing.iter().map(|name| quoted(name)).collect();
        self.run(&format!("DROP TABLE {}", names.join(", "))).await
    }

    async fn copy(
        &mut self,
        source: &mut Source,
        table: &Table,
        nul: Nul,
        report: &dyn Fn(u64),
    ) -> std::result::Result<Digest, Stop> {
        let statement = format!("COPY {} ({}) FROM STDIN", quoted(&table.name), table.column_list());
        let mut sink = self.0.copy_in_raw(&statement).await.map_err(Stop::of_postgres)?;
        let (mut digest, mut batch) = (Digest::default(), Vec::new());
        let mut rows = source.rows(table);
        while let Some(row) = rows.try_next().await.map_err(|error| Stop::Failed(Sqlite(error)))? {
            let values = convert(table, &row, digest.rows, nul)?;
            digest.add(&values);
            encode(&values, &mut batch);
            if batch.len() >= BATCH_BYTES {
                sink.send(std::mem::take(&mut batch)).await.map_err(Stop::of_postgres)?;
                report(digest.rows);
            }
        }
        sink.send(batch).await.map_err(Stop::of_postgres)?;
        sink.finish().await.map_err(Stop::of_postgres)?;
        report(digest.rows);
        Ok(digest)
    }

    async fn digest(&mut self, table: &Table, report: &dyn Fn(u64)) -> sqlx::Result<Digest> {
        let mut digest = Digest::default();
        let mut rows = self.0.fetch(AssertSqlSafe(table.select()));
        while let Some(row) = rows.try_next().await? {
            let values = table.columns.iter().enumerate().map(|(index, column)| column.read(&row, index));
            digest.add(&values.collect::<sqlx::Result<Vec<Value>>>()?);
            if digest.rows % REPORT_ROWS == 0 {
                report(digest.rows);
            }
        }
        Ok(digest)
    }

    async fn id(&mut self) -> Result<Option<String>> {
        Ok(self.texts("SELECT name FROM chunk_space").await?.pop())
    }

    async fn has_rows(&mut self, table: &str) -> Result<bool> {
        Ok(!self.texts(&format!("SELECT 'row'::text FROM {} LIMIT 1", quoted(table))).await?.is_empty())
    }

    /// The first column of each row.
    async fn texts(&mut self, sql: &str) -> Result<Vec<String>> {
        let rows = self.0.fetch_all(AssertSqlSafe(sql.to_owned())).await.map_err(Postgres)?;
        rows.iter().map(|row| row.try_get(0).map_err(Postgres)).collect()
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<()> {
        self.0.execute(AssertSqlSafe(sql.to_owned())).await.map(drop).map_err(Postgres)
    }
}

impl Loaded {
    /// Compares the row count and checksum of each table with the source's, and commits the copy as inactive.
    pub async fn verify_and_commit(mut self, report: &dyn Fn(u64)) -> Result<Target> {
        let mut done = 0;
        for (table, expected) in &self.tables {
            let found = self.target.digest(table, &|rows| report(done + rows)).await.map_err(Postgres)?;
            if found != *expected || found.rows != table.rows {
                let (source_rows, target_rows) = (table.rows, found.rows);
                return Err(TransferError::Mismatch { table: table.name.clone(), source_rows, target_rows });
            }
            // Without statistics, the first queries would scan whole tables. Statistics that call a table empty
            // are worse than none.
            if found.rows > 0 {
                self.target.run(&format!("ANALYZE {}", quoted(&table.name))).await?;
            }
            done += found.rows;
            report(done);
        }
        let mark = format!("INSERT INTO migrations (service, version) VALUES ('service', {INACTIVE})");
        self.target.run(&mark).await?;
        self.target.run("COMMIT").await?;
        Ok(self.target)
    }

    #[cfg(test)]
    pub(super) fn target(&mut self) -> &mut Target {
        &mut self.target
    }
}

impl Stop {
    /// Classes 22, 23 and 54 are invalid data, a violated constraint, and a limit such as the size of an index entry.
    fn of_postgres(error: sqlx::Error) -> Stop {
        let server = error.as_database_error().and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
        let is_about_data =
            |it: &&PgDatabaseError| ["22", "23", "54"].iter().any(|c| it.code().starts_with(c));
        let Some(server) = server.filter(is_about_data) else { return Stop::Failed(Postgres(error)) };
        // The context reads "COPY users, line 3: …".
        let line = server.r#where().and_then(|context| context.split_once(", line "));
        let line = line.and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
        // Only a foreign key violation has no line. Other details can quote a whole row, with its secrets.
        let reason = match server.detail().filter(|_| server.code() == "23503") {
            Some(detail) => detail.trim_end_matches('.').to_owned(),
            None => server.message().to_owned(),
        };
        Stop::Rejected { position: line.and_then(|line: u64| line.checked_sub(1)), reason }
    }

    async fn explain(self, source: &mut Source, table: &Table) -> Result<TransferError> {
        Ok(match self {
            Stop::Nul { position, column } => {
                TransferError::Nul { row: source.describe(table, position).await?, column }
            }
            Stop::Rejected { position: Some(position), reason } => {
                TransferError::Row { row: source.describe(table, position).await?, reason }
            }
            Stop::Rejected { position: None, reason } => {
                TransferError::Row { row: format!("a row of table {}", table.name), reason }
            }
            Stop::Failed(error) => error,
        })
    }
}

/// The values of a row as PostgreSQL will store them.
fn convert(table: &Table, row: &SqliteRow, position: u64, nul: Nul) -> std::result::Result<Vec<Value>, Stop> {
    let mut values = Vec::with_capacity(table.columns.len());
    for (index, column) in table.columns.iter().enumerate() {
        let mut value = column.read(row, index).map_err(|_| {
            let expected = if column.is_integer { "an integer" } else { "UTF-8 text" };
            let reason = format!("column {} is not {expected}", column.name);
            Stop::Rejected { position: Some(position), reason }
        })?;
        if let Value::Text(Some(text)) = &mut value
            && text.contains('\0')
        {
            match nul {
                Nul::Refuse => return Err(Stop::Nul { position, column: column.name.clone() }),
                Nul::Replace => *text = text.replace('\0', "\u{fffd}"),
            }
        }
        values.push(value);
    }
    Ok(values)
}

fn foreign_tables<'a>(names: impl Iterator<Item = &'a String>) -> TransferError {
    const SHOWN: usize = 5;
    let mut names: Vec<&str> = names.map(String::as_str).take(SHOWN + 1).collect();
    if let Some(more) = names.get_mut(SHOWN) {
        *more = "...";
    }
    TransferError::ForeignTables(names.join(", "))
}
