//! Classifies database errors: which ones pass with time, and which ones need the operator.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};

use sqlx::sqlite::SqliteError;

/// SQLSTATE of a write on a standby, or on a primary that was made read-only.
const READ_ONLY: &str = "25006";
const LOCK_TIMEOUT: &str = "55P03";
/// PgBouncer reports all of its own errors with this SQLSTATE.
const PROTOCOL_VIOLATION: &str = "08P01";
/// Parts of PgBouncer's messages that mean a wrong configuration rather than an outage.
const POOLER_REFUSALS: [&str; 5] =
    ["unsupported startup parameter", "authentication failed", "no such ", "not allowed", "required"];

/// Whether the same operation may succeed later without a change of configuration.
pub fn is_transient(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::PoolTimedOut => true,
        // These come from local files and from rejected TLS certificates.
        sqlx::Error::Io(error) => !matches!(
            error.kind(),
            ErrorKind::NotFound
                | ErrorKind::PermissionDenied
                | ErrorKind::IsADirectory
                | ErrorKind::NotADirectory
                | ErrorKind::ReadOnlyFilesystem
                | ErrorKind::StorageFull
                | ErrorKind::InvalidInput
                | ErrorKind::InvalidData
        ),
        sqlx::Error::Database(error) => match error.code().as_deref() {
            Some(PROTOCOL_VIOLATION) => !POOLER_REFUSALS.iter().any(|text| error.message().contains(text)),
            // Idle transaction timeout, too many connections, statement timeout.
            Some(READ_ONLY | LOCK_TIMEOUT | "25P03" | "53300" | "57014") => true,
            // Connection failures; shutdown, crash and start-up of the server.
            Some(code) => code.starts_with("08") || code.starts_with("57P"),
            None => false,
        },
        _ => false,
    }
}

/// Whether the other connections to the same server are likely to be useless too.
pub(super) fn needs_reconnect(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Io(_)) || has_code(error, READ_ONLY)
}

pub(super) fn is_lock_timeout(error: &sqlx::Error) -> bool {
    has_code(error, LOCK_TIMEOUT)
}

pub(super) fn timed_out() -> sqlx::Error {
    io::Error::new(ErrorKind::TimedOut, "no response from the server").into()
}

/// A transient error with a message for the operator.
pub(super) fn unreachable(message: String) -> sqlx::Error {
    io::Error::new(ErrorKind::NotConnected, message).into()
}

/// The message without sqlx's prefix for I/O errors.
pub(super) fn cause(error: &sqlx::Error) -> String {
    match error {
        sqlx::Error::Io(cause) => cause.to_string(),
        error => error.to_string(),
    }
}

/// Replaces the errors that a misconfigured PgBouncer causes with the setting that fixes them.
pub(super) fn explain_pooler(error: sqlx::Error) -> sqlx::Error {
    let Some(message) = error.as_database_error().map(|error| error.message()) else { return error };
    let advice = if let Some(parameter) = message.strip_prefix("unsupported startup parameter: ") {
        format!("add {parameter} to ignore_startup_parameters")
    } else if has_code(&error, "42P05") || has_code(&error, "26000") || message.contains("statement pooling")
    {
        // A prepared statement exists twice or not at all: clients share server sessions.
        "set pool_mode = session".to_owned()
    } else {
        return error;
    };
    sqlx::Error::Configuration(
        format!("{message}; if database.url points to PgBouncer, {advice} in pgbouncer.ini").into(),
    )
}

fn has_code(error: &sqlx::Error, code: &str) -> bool {
    error.as_database_error().is_some_and(|error| error.code().as_deref() == Some(code))
}

/// Statements run on a bare connection, and a server has only one database.
static SQLITE_DAMAGE: AtomicBool = AtomicBool::new(false);

/// Remembers `SQLITE_CORRUPT` and `SQLITE_NOTADB`. An extended code has the primary one in its low byte.
pub(super) fn note_sqlite_damage(error: &sqlx::Error) {
    let error = error.as_database_error().filter(|error| error.try_downcast_ref::<SqliteError>().is_some());
    let code = error.and_then(|error| error.code()?.parse::<u32>().ok());
    if code.is_some_and(|code| matches!(code & 0xff, 11 | 26)) {
        SQLITE_DAMAGE.store(true, Ordering::Relaxed);
    }
}

pub(super) fn has_seen_sqlite_damage() -> bool {
    SQLITE_DAMAGE.load(Ordering::Relaxed)
}
