//! Triggers that record each changed row as an SQL statement, in the transaction that changes it.
//!
//! They are part of the file, so they also see the changes of commands such as `kodiak queue`.

use kodiak_service::db::{AssertSqlSafe, Connection, Database, execute, row, rows, stop_capture};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

/// Changes that are read at once.
pub const PAGE: i64 = 1000;

#[derive(Serialize, Deserialize)]
pub struct Change {
    /// Counts from 1 in commit order, without gaps.
    pub id: i64,
    pub statement: String,
}

/// Starts over with no changes. Returns the version of the schema that the triggers cover.
pub async fn start(database: &Database) -> Result<i64> {
    let mut db = database.write().await?;
    stop_capture(&mut db).await?;
    // The two excluded tables only describe what the replica lacks.
    let sql = "SELECT name FROM sqlite_master
               WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT IN ('replaced_chunks', 'replaced_manifests')";
    let tables = rows(&mut db, sql, values![]).await?;
    let sql = "CREATE TABLE captured_changes (id INTEGER PRIMARY KEY AUTOINCREMENT, statement TEXT NOT NULL)";
    execute(&mut db, sql, values![]).await?;

    for table in tables {
        let name: String = table.get("name")?;
        create_triggers(&mut db, &name).await?;
    }
    let version = schema_version(&mut db).await?;
    db.commit().await?;
    Ok(version)
}

/// Removes what [`start`] has added, also in an earlier process.
pub async fn stop(database: &Database) -> Result<()> {
    if database.has_table("captured_changes").await? {
        let mut db = database.write().await?;
        stop_capture(&mut db).await?;
        db.commit().await?;
    }
    Ok(())
}

async fn create_triggers(db: &mut Connection, table: &str) -> Result<()> {
    let mut columns: Vec<String> = Vec::new();
    let mut keys: Vec<String> = Vec::new();
    for column in rows(db, "SELECT name, pk FROM pragma_table_info($1) ORDER BY cid", values![table]).await? {
        columns.push(column.get("name")?);
        if column.get::<i64>("pk")? > 0 {
            keys.push(column.get("name")?);
        }
    }
    if keys.is_empty() {
        keys.clone_from(&columns);
    }

    let names = join(&columns, ",", |name| format!(r#""{name}""#));
    let new = join(&columns, ",", |name| literal("NEW", name));
    let key = join(&keys, " AND ", |name| format!(r#""{name}" IS {}"#, literal("OLD", name)));
    // A copy can have other rowids, and a table without a key can have equal rows.
    let old = format!(r#"rowid = (SELECT rowid FROM "{table}" WHERE {key})"#);
    for (event, statement) in [
        ("insert", format!(r#"REPLACE INTO "{table}" VALUES ({new})"#)),
        ("update", format!(r#"UPDATE OR REPLACE "{table}" SET ({names}) = ({new}) WHERE {old}"#)),
        ("delete", format!(r#"DELETE FROM "{table}" WHERE {old}"#)),
    ] {
        let sql = format!(
            r#"CREATE TRIGGER "kodiak_capture_{event}_{table}" AFTER {event} ON "{table}"
               BEGIN INSERT INTO captured_changes (statement) VALUES ('{statement}'); END"#
        );
        execute(db, AssertSqlSafe(sql), values![]).await?;
    }
    Ok(())
}

fn join(columns: &[String], separator: &str, format: impl Fn(&String) -> String) -> String {
    Vec::from_iter(columns.iter().map(format)).join(separator)
}

/// Splices a column's value into an SQL string, as a literal. `quote` alone would cut a text at a NUL.
fn literal(row: &str, column: &str) -> String {
    let value = format!(r#"{row}."{column}""#);
    let bytes = format!("CAST({value} AS BLOB)");
    format!("' || iif(instr({bytes}, x'00'), 'CAST(' || quote({bytes}) || ' AS TEXT)', quote({value})) || '")
}

pub async fn schema_version(db: &mut Connection) -> Result<i64> {
    number(db, "SELECT schema_version AS number FROM pragma_schema_version").await
}

/// The id of the last committed change, even if it has been trimmed.
pub async fn last_id(db: &mut Connection) -> Result<i64> {
    number(db, "SELECT COALESCE(MAX(seq), 0) AS number FROM sqlite_sequence WHERE name = 'captured_changes'")
        .await
}

async fn number(db: &mut Connection, sql: &'static str) -> Result<i64> {
    let found = row(db, sql, values![]).await?.ok_or_else(|| Error::internal("the query returned no row"))?;
    Ok(found.get("number")?)
}

/// The changes after `after`, up to and including `last`.
pub async fn read(db: &mut Connection, after: i64, last: i64) -> Result<Vec<Change>> {
    let sql = "SELECT id, statement FROM captured_changes WHERE id > $1 AND id <= $2 ORDER BY id";
    let found = rows(db, sql, values![after, last]).await?;
    found.iter().map(|row| Ok(Change { id: row.get("id")?, statement: row.get("statement")? })).collect()
}

/// Deletes the changes up to and including `last`.
pub async fn trim(database: &Database, last: i64) -> Result<()> {
    let mut db = database.write().await?;
    execute(&mut db, "DELETE FROM captured_changes WHERE id <= $1", values![last]).await?;
    Ok(db.commit().await?)
}
