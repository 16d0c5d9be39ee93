//! Ends the capture of changed rows, with which a node keeps a replica of its SQLite database.

use super::{AssertSqlSafe, Connection, DbError, execute, rows};
use crate::values;

/// Drops the table `captured_changes` and the triggers that fill it, if they exist. Only for SQLite.
pub async fn stop_capture(db: &mut Connection) -> Result<(), DbError> {
    let sql = "SELECT name FROM sqlite_master WHERE type = 'trigger' AND name GLOB 'kodiak_capture_*'";
    for trigger in rows(db, sql, values![]).await? {
        let name: String = trigger.get("name")?;
        execute(db, AssertSqlSafe(format!(r#"DROP TRIGGER "{name}""#)), values![]).await?;
    }
    execute(db, "DROP TABLE IF EXISTS captured_changes", values![]).await.map(drop)
}
