//! Connections to PostgreSQL, across outages and failovers.
//!
//! When one connection is found dead, the whole pool is replaced. The other connections usually died with it, and sqlx
//! would wait without limit on each of them. A background task then looks for a server, and callers wait for it. Once an
//! outage has lasted for [`WAIT`], callers fail immediately instead of queueing up.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_auth::Secret;
use sqlx::any::AnyPoolOptions;
use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgConnectOptions, PgConnection};
use sqlx::{Any, AnyConnection, AnyPool, AssertSqlSafe, ConnectOptions, Connection, Executor};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::timeouts::{self, CONNECT, PING, WAIT};
use super::url::{self, Server};
use super::{failure, row};
use crate::error::POSTGRES_UNREACHABLE;
use crate::values;

/// The pause between two attempts to connect.
const RETRY: Duration = Duration::from_millis(250);
const CAN_COMMIT: &str = "SELECT 1 AS one WHERE current_setting('synchronous_standby_names') = ''
    OR EXISTS (SELECT 1 FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum'))";

/// The servers of one URL, and the pool for the current one.
#[derive(Debug)]
pub(super) struct Postgres {
    url: Secret,
    connections: u32,
    state: watch::Sender<State>,
    reconnects: AtomicU64,
}

#[derive(Clone, Debug)]
enum State {
    Up(Arc<Pool>),
    /// Callers wait for a new pool until this time.
    Down(Instant),
    Closed,
}

/// Connections to one server, until the first failure.
#[derive(Debug)]
pub(super) struct Pool {
    connections: AnyPool,
    pub server: Server,
    /// The position of the server in the URL.
    index: usize,
    opened: Instant,
    /// Counts the connections that were handed out, which tells a busy pool from a stuck one.
    acquired: AtomicU64,
    /// Connections are opened one at a time. On a busy machine, a pool's worth of concurrent handshakes can all miss
    /// [`CONNECT`], and so would those of each pool that replaces it.
    opening: Semaphore,
}

impl Postgres {
    /// Connects. Transient errors are retried for [`WAIT`].
    pub(super) async fn open(url: &str, connections: u32) -> Result<Arc<Postgres>, sqlx::Error> {
        let (state, deadline) = (watch::Sender::new(State::Closed), Instant::now() + WAIT);
        let postgres = Postgres { url: Secret::new(url), connections, state, reconnects: AtomicU64::new(0) };
        let pool = loop {
            match postgres.find_server(0).await {
                Err(error) if failure::is_transient(&error) && Instant::now() < deadline => {
                    sleep(RETRY).await
                }
                found => break found?,
            }
        };
        postgres.state.send_replace(State::Up(Arc::new(pool)));
        metrics::gauge!("kodiak_database_up").set(1.0);
        let postgres = Arc::new(postgres);
        super::PAUSE.register(&postgres);
        Ok(postgres)
    }

    /// A connection that has just responded to a ping.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<PoolConnection<Any>, sqlx::Error> {
        let acquire = async {
            loop {
                let (pool, started) = (self.pool().await?, Instant::now());
                match pool.acquire().await {
                    Ok(connection) => return Ok(connection),
                    // The server is fine, and the connections that it has accepted still work.
                    Err(error) if !failure::is_transient(&error) && !pool.connections.is_closed() => {
                        return Err(error);
                    }
                    Err(error) => self.replace(&pool, started, &failure::cause(&error)),
                }
            }
        };
        timeout_at(deadline, acquire).await.unwrap_or(Err(sqlx::Error::PoolTimedOut))
    }

    /// The current pool. Waits for the end of a short outage.
    pub(super) async fn pool(self: &Arc<Self>) -> Result<Arc<Pool>, sqlx::Error> {
        loop {
            let state = self.state.borrow().clone();
            match state {
                State::Up(pool) => match timeouts::failure_after(pool.opened) {
                    Some(since) => self.replace(&pool, since, "a statement failed or timed out"),
                    None => return Ok(pool),
                },
                State::Down(until) => {
                    let mut changes = self.state.subscribe();
                    let changed =
                        changes.wait_for(|state| !matches!(state, State::Down(same) if *same == until));
                    if Instant::now() >= until || timeout_at(until, changed).await.is_err() {
                        return Err(failure::unreachable(POSTGRES_UNREACHABLE.to_owned()));
                    }
                }
                State::Closed => return Err(sqlx::Error::PoolClosed),
            }
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(*self.state.borrow(), State::Up(_))
    }

    /// Whether no caller has a connection.
    pub(super) fn is_idle(&self) -> bool {
        match &*self.state.borrow() {
            State::Up(pool) => pool.connections.num_idle() >= pool.connections.size() as usize,
            State::Down(_) | State::Closed => true,
        }
    }

    pub(super) fn reconnects(&self) -> u64 {
        self.reconnects.load(Ordering::Acquire)
    }

    /// Closes the connections, without waiting for dead ones.
    pub(super) async fn close(&self) {
        if let State::Up(pool) = self.state.send_replace(State::Closed) {
            let _ = timeout(PING, pool.connections.close()).await;
        }
    }

    /// Retires a pool that has not worked `since`, unless another caller has already done so.
    fn replace(self: &Arc<Self>, pool: &Arc<Pool>, since: Instant, cause: &str) {
        let is_first = self.state.send_if_modified(|state| {
            let is_current = matches!(state, State::Up(current) if Arc::ptr_eq(current, pool));
            if is_current {
                // Even after a long timeout, callers give the first attempt time to succeed.
                *state = State::Down((since + WAIT).max(Instant::now() + PING));
            }
            is_current
        });
        if !is_first {
            return;
        }
        tracing::warn!(server = %pool.server, cause, "lost the database connection; reconnecting");
        metrics::gauge!("kodiak_database_up").set(0.0);
        // The call marks the pool as closed, so connections in use are discarded when they are released. Its future would
        // wait for dead connections. The idle ones are closed when the pool is dropped.
        drop(pool.connections.close());
        tokio::spawn(reconnect(Arc::downgrade(self), pool.index));
    }

    /// A pool for the first usable server, counting from `first`. All servers are tried at the same time.
    async fn find_server(&self, first: usize) -> Result<Pool, sqlx::Error> {
        let servers = &url::current_servers(self.url.expose())?;
        let count = servers.len();
        let indexes = stream::iter(first..first + count).map(|index| index % count);
        let mut probes = if url::is_managed(self.url.expose()) {
            // At most one server passes this probe, so a dead one need not be waited for.
            let probes = indexes.map(|index| async move { (index, probe_managed(&servers[index]).await) });
            probes.buffer_unordered(count).boxed()
        } else {
            let need = if count > 1 { Need::Writes } else { Need::Sessions };
            indexes
                .map(move |index| async move { (index, probe(&servers[index], need).await) })
                .buffered(count)
                .boxed()
        };
        let (mut causes, mut is_transient) = (Vec::new(), false);
        while let Some((index, probed)) = probes.next().await {
            let server = &servers[index];
            let Err(error) = probed else { return Ok(Pool::new(server, index, self.connections)) };
            is_transient |= failure::is_transient(&error);
            causes.push(match failure::explain_pooler(error) {
                sqlx::Error::Io(cause) => format!("{server}: {cause}"),
                sqlx::Error::Configuration(cause) => format!("{server}: {cause}"),
                sqlx::Error::Database(cause) => format!("{server}: {}", cause.message()),
                cause => format!("{server}: {cause}"),
            });
        }
        let message = format!("cannot connect to PostgreSQL at {}", causes.join("; "));
        Err(if is_transient {
            failure::unreachable(message)
        } else {
            sqlx::Error::Configuration(message.into())
        })
    }
}

/// A single connection to the writable server of a URL, for features that sqlx's `Any` driver lacks. It has the server's
/// timeouts, but none in the client.
pub(super) async fn connect_postgres(url: &Secret) -> Result<PgConnection, sqlx::Error> {
    let pool = Postgres::open(url.expose(), 1).await?.pool().await?;
    let options = PgConnectOptions::try_from(&pool.server.options)?;
    let connect = async {
        let mut connection = options.connect().await?;
        connection.execute(AssertSqlSafe(timeouts::session_settings())).await?;
        Ok(connection)
    };
    timeout(CONNECT, connect).await.map_err(|_| failure::timed_out())?
}

/// Looks for a server until one is found, or the database is closed or dropped. The last server is preferred, so that a
/// former primary that comes back does not take over.
async fn reconnect(postgres: Weak<Postgres>, last: usize) {
    let mut reported = String::new();
    while let Some(postgres) = postgres.upgrade().filter(|it| matches!(*it.state.borrow(), State::Down(_))) {
        match postgres.find_server(last).await {
            Ok(pool) => {
                tracing::info!(server = %pool.server, "reconnected to the database");
                metrics::gauge!("kodiak_database_up").set(1.0);
                metrics::counter!("kodiak_database_reconnects_total").increment(1);
                postgres.reconnects.fetch_add(1, Ordering::AcqRel);
                postgres.state.send_modify(|state| {
                    if matches!(state, State::Down(_)) {
                        *state = State::Up(Arc::new(pool));
                    }
                });
                return;
            }
            Err(error) if error.to_string() == reported => {}
            Err(error) => {
                tracing::warn!(error = failure::cause(&error), "the database is unreachable; retrying");
                reported = error.to_string();
            }
        }
        sleep(RETRY).await;
    }
}

/// What a server must accept to be chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Sessions,
    Writes,
    /// A primary that has been replaced can still look writable, but no standby confirms its commits.
    ConfirmedWrites,
}

/// Repeats the probe while that of a dead server may be waiting, so that a promotion is noticed sooner.
async fn probe_managed(server: &Server) -> Result<(), sqlx::Error> {
    let deadline = Instant::now() + PING;
    loop {
        let probed = timeout_at(deadline + PING, probe(server, Need::ConfirmedWrites)).await;
        match probed.unwrap_or_else(|_| Err(failure::timed_out())) {
            Err(_) if Instant::now() < deadline => sleep(2 * RETRY).await,
            probed => return probed,
        }
    }
}

/// Checks that a server accepts Kodiak's sessions.
async fn probe(server: &Server, need: Need) -> Result<(), sqlx::Error> {
    let probe = async {
        let mut connection = server.options.connect().await?;
        configure(&mut connection).await?;
        // A prepared statement, so that a pooler that shares sessions fails at start-up rather than under load.
        let sql = "SELECT 1 AS one WHERE current_setting('transaction_read_only') = $1";
        let is_writable = row(&mut connection, sql, values!["off"]).await?.is_some();
        let lacks_standby =
            need == Need::ConfirmedWrites && row(&mut connection, CAN_COMMIT, values![]).await?.is_none();
        connection.close().await?;
        if !is_writable && need != Need::Sessions {
            return Err(failure::unreachable("the server is read-only".to_owned()));
        }
        if lacks_standby {
            return Err(failure::unreachable("the server has no synchronous standby".to_owned()));
        }
        Ok(())
    };
    match timeout(CONNECT, probe).await {
        // A stopped server removes its socket.
        Ok(Err(sqlx::Error::Io(error))) if error.kind() == ErrorKind::NotFound && server.is_unix_socket() => {
            Err(failure::unreachable(error.to_string()))
        }
        Ok(probed) => probed,
        Err(_) => Err(failure::timed_out()),
    }
}

async fn configure(connection: &mut AnyConnection) -> Result<(), sqlx::Error> {
    connection.execute(AssertSqlSafe(timeouts::session_settings())).await.map(drop)
}

impl Pool {
    fn new(server: &Server, index: usize, connections: u32) -> Pool {
        let connections = AnyPoolOptions::new()
            .max_connections(connections)
            // The callers' own deadlines come first.
            .acquire_timeout(2 * WAIT)
            .test_before_acquire(false)
            .after_connect(|connection, _| Box::pin(configure(connection)))
            .connect_lazy_with(server.options.clone());
        Pool {
            connections,
            server: server.clone(),
            index,
            opened: Instant::now(),
            acquired: AtomicU64::new(0),
            opening: Semaphore::new(1),
        }
    }

    /// Resolves when the pool has been replaced or closed.
    pub(super) async fn closed(&self) {
        self.connections.close_event().await;
    }

    async fn acquire(&self) -> Result<PoolConnection<Any>, sqlx::Error> {
        let mut connection = tokio::select! {
            biased;
            connection = self.reuse_or_open() => connection?,
            () = self.closed() => return Err(sqlx::Error::PoolClosed),
            () = self.stalled() => return Err(sqlx::Error::PoolTimedOut),
        };
        if let Err(error) =
            timeout(PING, connection.ping()).await.unwrap_or_else(|_| Err(failure::timed_out()))
        {
            drop(connection.detach());
            return Err(failure::unreachable(failure::cause(&error)));
        }
        self.acquired.fetch_add(1, Ordering::Relaxed);
        Ok(connection)
    }

    async fn reuse_or_open(&self) -> Result<PoolConnection<Any>, sqlx::Error> {
        let pool = &self.connections;
        let would_open = || pool.num_idle() == 0 && pool.size() < pool.options().get_max_connections();
        // Once the pool is full, all callers must wait in its own queue, or later ones would overtake them.
        let _turn =
            if would_open() { self.opening.acquire().await.ok().filter(|_| would_open()) } else { None };
        pool.acquire().await
    }

    /// Resolves when no caller has got a connection for [`CONNECT`].
    async fn stalled(&self) {
        loop {
            let before = self.acquired.load(Ordering::Relaxed);
            sleep(CONNECT).await;
            if self.acquired.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }
}
