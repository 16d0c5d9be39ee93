//! For tests: a database of their own on SQLite, and again on PostgreSQL where there is one, and waiting with a timeout.

mod skip;
mod until;

use std::panic::AssertUnwindSafe;
use std::sync::Once;

use futures_util::FutureExt;
use kodiak_auth::Secret;
use sqlx::{AssertSqlSafe, Connection, Executor};
use uuid::Uuid;

use crate::db::{Database, DatabaseSettings};

/// URL of a PostgreSQL server on which tests may make databases, without a database's name at its end:
/// `scripts/postgres` starts one and prints it.
pub const SERVER: &str = "KODIAK_TEST_POSTGRES";

pub use skip::{skip, skip_without_qemu};
pub use until::until;

/// Runs a test on an empty database of each kind, and removes the databases.
///
/// # Panics
/// Where the test does, or if there can be no database.
#[expect(clippy::expect_used, reason = "tests say what is wrong by panicking")]
pub async fn on_each_database(test: impl AsyncFn(Database)) {
    on_each_kind(async |settings| {
        let database = Database::open(&settings).await.expect("a new database");
        test(database.clone()).await;
        database.close().await;
    })
    .await;
}

/// Runs a test that opens its database itself: several times, or in other processes.
///
/// # Panics
/// Where the test does, or if there can be no database.
#[expect(clippy::expect_used, reason = "tests say what is wrong by panicking")]
pub async fn on_each_kind(test: impl AsyncFn(DatabaseSettings)) {
    let folder = tempfile::tempdir().expect("a folder");
    test(DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() }).await;
    let Ok(server) = std::env::var(SERVER) else {
        static REPORTED: Once = Once::new();
        return REPORTED.call_once(|| skip::report("ran on SQLite only; scripts/postgres adds PostgreSQL"));
    };
    let name = format!("test_{}", Uuid::new_v4().simple());
    let of = |database: &str| match server.split_once('?') {
        Some((server, options)) => format!("{}/{database}?{options}", server.trim_end_matches('/')),
        None => format!("{}/{database}", server.trim_end_matches('/')),
    };
    let mut operator = sqlx::PgConnection::connect(&of("postgres")).await.expect("the PostgreSQL server");
    operator.execute(AssertSqlSafe(format!("CREATE DATABASE {name}"))).await.expect("a new database");
    let settings = DatabaseSettings { url: Some(Secret::new(of(&name))), ..Default::default() };
    let done = AssertUnwindSafe(test(settings)).catch_unwind().await;
    let removed = operator.execute(AssertSqlSafe(format!("DROP DATABASE {name} WITH (FORCE)"))).await;
    if let Err(panic) = done {
        std::panic::resume_unwind(panic);
    }
    removed.expect("the database is gone");
}
