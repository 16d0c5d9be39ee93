//! Timeouts and reconnection on a real PostgreSQL server. tests/operator/ has the tests with network failures.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use tokio::net::{UnixListener, UnixStream};

use super::{Database, DatabaseSettings, Migration, execute, is_transient, without_timeouts};
use crate::error::Error;
use crate::testing::{on_each_database, on_each_kind};
use crate::values;

/// Longer than every timeout.
const SLOW: &str = "SELECT 1 AS one FROM pg_sleep(13)";

#[tokio::test]
async fn timeouts_end_idle_and_slow_work_but_not_migrations_or_bulk_work() {
    on_each_database(async |database| {
        if database.postgres().is_none() {
            return;
        }
        let idle_holder = async {
            let (one, other) = (database.with_own_lock("idle"), database.with_own_lock("idle"));
            let (idle, started) = (one.write().await.unwrap(), Instant::now());
            other.write().await.unwrap().commit().await.unwrap();
            assert!(started.elapsed() < Duration::from_secs(15));
            assert!(Error::from(idle.commit().await.unwrap_err()).is_database_unavailable());
        };
        let slow_read = async {
            let error = execute(&mut database.read().await.unwrap(), SLOW, values![]).await.unwrap_err();
            assert!(error.to_string().contains("statement timeout") && is_transient(&error), "{error}");
        };
        let bulk = without_timeouts(async {
            let mut db = database.with_own_lock("bulk").write().await.unwrap();
            execute(&mut db, SLOW, values![]).await.unwrap();
            db.commit().await.unwrap();
        });
        let migration = [Migration { version: 1, sql: SLOW }];
        let settings = DatabaseSettings { url: database.postgres().cloned(), ..Default::default() };
        let other_node = Database::open(&settings).await.unwrap();
        let migrations = (database.migrate("slow", &migration), other_node.migrate("slow", &migration));
        let (first, second, ..) = tokio::join!(migrations.0, migrations.1, idle_holder, slow_read, bulk);
        first.and(second).unwrap();
    })
    .await;
}

#[tokio::test]
async fn connections_that_the_server_ends_are_replaced() {
    on_each_database(async |database| {
        if database.postgres().is_none() {
            return;
        }
        let mut db = database.read().await.unwrap();
        // The first statement gets the server's last message, and the second finds the socket closed.
        for sql in ["SELECT pg_terminate_backend(pg_backend_pid())", "SELECT 1"] {
            let error = execute(&mut db, sql, values![]).await.unwrap_err();
            assert!(is_transient(&error), "{error}");
        }
        database.write().await.unwrap().commit().await.unwrap();
        assert!(database.is_reachable() && database.reconnects() > 0);
    })
    .await;
}

#[tokio::test]
async fn a_database_that_does_not_exist_is_a_permanent_error() {
    on_each_kind(async |settings| {
        let url = settings.url.as_ref().map(|url| url.expose().replace("/test_", "/missing_"));
        let file = settings.file.join("missing/test.db");
        let settings = DatabaseSettings { file, url: url.map(kodiak_auth::Secret::new), ..settings };
        let error = Database::open(&settings).await.unwrap_err();
        assert!(!is_transient(&error), "{error}");
    })
    .await;
}

#[tokio::test]
async fn a_suspended_database_is_unavailable_through_all_handles() {
    on_each_database(async |database| {
        let other = database.with_own_lock("other");
        database.set_suspended(true);
        assert!(Error::from(other.read().await.unwrap_err()).is_database_unavailable());
        let change = || other.group((), |(), _| Box::pin(async { Ok(()) }));
        assert!(change().await.unwrap_err().is_database_unavailable());
        database.set_suspended(false);
        change().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn the_servers_default_isolation_level_is_not_used() {
    on_each_kind(async |settings| {
        if settings.url.is_none() {
            return;
        }
        let operator = Database::open(&settings).await.unwrap();
        let alter = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET default_transaction_isolation = serializable', \
                     current_database()); END $$";
        execute(&mut operator.read().await.unwrap(), alter, values![]).await.unwrap();
        let database = Database::open(&settings).await.unwrap();
        let level = async |db: &mut super::Connection| {
            let sql = "SELECT current_setting('transaction_isolation') AS level";
            super::row(db, sql, values![]).await.unwrap().unwrap().get::<String>("level").unwrap()
        };
        assert_eq!(level(&mut database.read().await.unwrap()).await, "read committed");
        let mut db = database.write().await.unwrap();
        assert_eq!(level(&mut db).await, "read committed");
        db.commit().await.unwrap();
    })
    .await;
}

/// Relays a Unix socket, and records the largest number of connections that were being opened at once.
async fn slow_relay(listener: UnixListener, server: PathBuf, most_at_once: Arc<AtomicUsize>) {
    let opening = Arc::new(AtomicUsize::new(0));
    loop {
        let (mut client, _) = listener.accept().await.unwrap();
        let (server, opening) = (server.clone(), opening.clone());
        most_at_once.fetch_max(opening.fetch_add(1, SeqCst) + 1, SeqCst);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            opening.fetch_sub(1, SeqCst);
            let mut server = UnixStream::connect(server).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        });
    }
}

#[tokio::test]
async fn a_new_pool_opens_its_connections_one_at_a_time() {
    const SOCKET: &str = ".s.PGSQL.5432";
    on_each_kind(async |settings| {
        let Some((url, folder)) = settings.url.as_ref().and_then(|url| url.expose().split_once("?host="))
        else {
            return;
        };
        let (own, most_at_once) = (tempfile::tempdir().unwrap(), Arc::new(AtomicUsize::new(0)));
        let listener = UnixListener::bind(own.path().join(SOCKET)).unwrap();
        let relay = tokio::spawn(slow_relay(listener, Path::new(folder).join(SOCKET), most_at_once.clone()));
        let url = kodiak_auth::Secret::new(format!("{url}?host={}", own.path().display()));
        let database =
            Database::open(&DatabaseSettings { url: Some(url), ..settings.clone() }).await.unwrap();

        let connections = futures_util::future::try_join_all((0..6).map(|_| database.read())).await.unwrap();
        assert_eq!((connections.len(), most_at_once.load(SeqCst)), (6, 1));
        relay.abort();
    })
    .await;
}
