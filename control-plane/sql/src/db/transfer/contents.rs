//! Read-only questions about a database whose migrations may not have run.

use super::INACTIVE;
use crate::db::{Database, DbError, row};
use crate::values;

impl Database {
    /// Whether a table exists.
    pub async fn has_table(&self, name: &str) -> Result<bool, DbError> {
        let sql = match self.postgres() {
            Some(_) => "SELECT 1 AS found WHERE to_regclass($1) IS NOT NULL",
            None => "SELECT 1 AS found FROM sqlite_master WHERE type = 'table' AND name = $1",
        };
        Ok(row(&mut *self.read().await?, sql, values![name]).await?.is_some())
    }

    /// Whether this is a copy that [`Target::activate`](super::Target::activate) has not released.
    pub async fn is_inactive_copy(&self) -> Result<bool, DbError> {
        // Other applications have a table named `migrations` too.
        if !self.has_table("chunk_space").await? {
            return Ok(false);
        }
        let sql = "SELECT version FROM migrations WHERE service = 'service' AND version = $1";
        Ok(row(&mut *self.read().await?, sql, values![INACTIVE]).await?.is_some())
    }
}
