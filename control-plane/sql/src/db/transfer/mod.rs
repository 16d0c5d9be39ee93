//! Copies a whole SQLite database to PostgreSQL.
//!
//! The schema comes from the file, not from the migrations in this binary. The copy therefore includes services
//! that are disabled, and the next start upgrades it as it would have upgraded the file.
//!
//! 1. [`Target::load`] creates and fills the tables.
//! 2. [`Loaded::verify_and_commit`] reads them back and commits. Both steps are one transaction.
//! 3. [`Target::activate`] allows servers to open the copy. Until then it lists a migration that no release knows.

mod contents;
mod rows;
mod snapshot;
mod source;
mod target;
#[cfg(test)]
mod tests;

pub use source::Source;
pub use target::{Loaded, Target};

/// The version of the `service` migration that marks a copy as inactive.
const INACTIVE: i64 = 1_000_000;

/// What to do with a NUL character in text, which SQLite stores and PostgreSQL rejects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nul {
    /// Fail with [`TransferError::Nul`].
    Refuse,
    /// Write U+FFFD instead.
    Replace,
}

/// Why a transfer failed. The target is then unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// Another process has the file open.
    #[error("another process is using the SQLite database: stop Kodiak first")]
    SourceInUse,
    /// The file has an object that no Kodiak migration creates.
    #[error("the SQLite database contains {0}, which Kodiak did not create: drop it first")]
    UnsupportedSchema(String),
    /// The file is a database, but not one of Kodiak's.
    #[error("the SQLite database has no Kodiak tables")]
    NotKodiak,
    /// The target cannot store all of Unicode.
    #[error("the PostgreSQL database has encoding {0}: create one with ENCODING 'UTF8'")]
    Encoding(String),
    /// The target has tables that this transfer must not replace.
    #[error("the PostgreSQL database already has other tables ({0}): use an empty database")]
    ForeignTables(String),
    /// The target belongs to another cloud.
    #[error("the PostgreSQL database holds another cloud (database ID {0}): use an empty database")]
    OtherCloud(String),
    /// The target is an active copy of the source.
    #[error(
        "the PostgreSQL database already holds this cloud, and may be newer than the SQLite file: set \
         database.url to use it, or migrate to an empty database"
    )]
    AlreadyActive,
    /// A text has a NUL character.
    #[error("column {column} of {row} contains a NUL character, which PostgreSQL cannot store")]
    Nul {
        /// The table and key.
        row: String,
        /// The column's name.
        column: String,
    },
    /// PostgreSQL cannot store a row.
    #[error("cannot copy {row}: {reason}. Correct or delete the row in the SQLite database")]
    Row {
        /// The table, and the key if it is known.
        row: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The copy is not what was read from the file.
    #[error(
        "verification of table {table} failed: its contents differ ({source_rows} rows in SQLite, \
         {target_rows} in PostgreSQL)"
    )]
    Mismatch {
        /// The table's name.
        table: String,
        /// Rows in the file.
        source_rows: u64,
        /// Rows in the copy.
        target_rows: u64,
    },
    /// An SQLite query failed.
    #[error("cannot read the SQLite database")]
    Sqlite(#[source] sqlx::Error),
    /// A PostgreSQL query failed.
    #[error("PostgreSQL request failed")]
    Postgres(#[source] sqlx::Error),
}

type Result<T> = std::result::Result<T, TransferError>;

/// Quotes an identifier for both engines.
fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
