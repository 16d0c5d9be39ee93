//! All time limits for PostgreSQL. Together they keep one failure from delaying other work for more than 15 seconds.
//!
//! The server limits what a silent node can hold: see [`session_settings`]. The client limits how long it waits for a
//! silent server: see [`limit`]. The server's limits are the shorter ones, so a client timeout means that the connection is
//! dead rather than slow. SQLite runs in this process and cannot go silent, so its statements have no limit.

use std::time::Duration;

use parking_lot::Mutex;
use sqlx::{Database, Postgres};
use tokio::time::{Instant, timeout_at};

use super::{Connection, failure};

/// The server ends a transaction that sends nothing for this long, which releases its locks. Two silent nodes that get the
/// lock one after the other still fit into 15 seconds.
const IDLE_TRANSACTION: Duration = Duration::from_secs(7);
/// The server's limit for waiting for a lock. It outlasts a silent holder.
const LOCK: Duration = Duration::from_secs(9);
/// The server's limit for a statement.
const STATEMENT: Duration = Duration::from_secs(10);
/// The client's limit for a statement.
pub(super) const RESPONSE: Duration = Duration::from_secs(12);
/// The limit for getting a connection, or this process's turn to write.
pub(super) const WAIT: Duration = Duration::from_secs(10);
/// The limit for beginning a write transaction: the turn, the connection and the lock together.
pub(super) const BEGIN: Duration = Duration::from_secs(14);
/// The limit for opening a connection.
pub(super) const CONNECT: Duration = Duration::from_secs(5);
/// The limit for a round trip that needs no work from the server.
pub(super) const PING: Duration = Duration::from_secs(2);

/// When the latest statement began that found its connection broken. It is global because queries get a bare sqlx
/// connection, which does not know its pool.
static LAST_FAILURE: Mutex<Option<Instant>> = Mutex::new(None);

tokio::task_local! {
    static UNLIMITED: ();
}

/// Runs bulk work. Its statements have no client timeout, and the transactions that it begins with
/// [`Database::write`](super::Database::write) have no server timeouts. Tasks that it spawns are not covered.
pub async fn without_timeouts<T>(work: impl Future<Output = T>) -> T {
    UNLIMITED.scope((), work).await
}

fn is_unlimited() -> bool {
    UNLIMITED.try_with(|()| ()).is_ok()
}

/// Statements for each new connection. They are not start-up parameters, because PgBouncer refuses those.
///
/// The TCP settings end a session that is blocked sending to a lost node, which no other timeout interrupts.
pub(super) fn session_settings() -> String {
    format!(
        "SET idle_in_transaction_session_timeout = {}; SET lock_timeout = {}; SET statement_timeout = {}; \
         SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 3; \
         SET tcp_user_timeout = 11000; SET client_min_messages = warning; \
         SET default_transaction_isolation = 'read committed'",
        IDLE_TRANSACTION.as_millis(),
        LOCK.as_millis(),
        STATEMENT.as_millis(),
    )
}

/// Statements that begin a transaction and take an advisory lock, in one round trip.
///
/// A stricter isolation level would take its snapshot before the wait for the lock, and miss the previous writer's rows.
/// The level is named here too, because a pooler may run the transaction in another session.
pub(super) fn begin_locked(lock: i64) -> String {
    let unlimited = "SET LOCAL idle_in_transaction_session_timeout = 0; SET LOCAL lock_timeout = 0; \
                     SET LOCAL statement_timeout = 0; ";
    let limits = if is_unlimited() { unlimited } else { "" };
    format!("BEGIN ISOLATION LEVEL READ COMMITTED; {limits}SELECT pg_advisory_xact_lock({lock})")
}

/// When a statement that starts now on this connection has to be complete.
pub(super) fn deadline(db: &Connection) -> Option<Instant> {
    (db.backend_name() == Postgres::NAME && !is_unlimited()).then(|| Instant::now() + RESPONSE)
}

/// Runs a statement until a deadline. If the connection turns out to be broken, its pool is replaced before its next use.
pub(super) async fn limit<T>(
    deadline: Option<Instant>,
    statement: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let Some(deadline) = deadline else { return statement.await.inspect_err(failure::note_sqlite_damage) };
    report(async { timeout_at(deadline, statement).await.unwrap_or_else(|_| Err(failure::timed_out())) })
        .await
}

/// The same for a statement that detects a dead connection by other means.
pub(super) async fn report<T>(
    statement: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let started = Instant::now();
    let result = statement.await;
    if result.as_ref().is_err_and(failure::needs_reconnect) {
        let mut last = LAST_FAILURE.lock();
        *last = (*last).max(Some(started));
    }
    result
}

/// When a statement that began after `opened` found its connection broken.
pub(super) fn failure_after(opened: Instant) -> Option<Instant> {
    LAST_FAILURE.lock().filter(|failed| *failed >= opened)
}
