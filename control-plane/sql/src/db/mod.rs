//! State: SQLite in a file, or PostgreSQL. Every query is written once.
//!
//! Both are used through `sqlx`'s `Any` driver, with `$1` placeholders and columns that are `TEXT` or `BIGINT`. Writers go
//! one after the other ([`Database::write`]), on both: what a transaction has read stays true until it commits, so
//! nothing is checked twice and no transaction is repeated. What has been committed is on stable storage.
//!
//! Changes that come many at a time share one transaction and its sync ([`Database::group`]).
//!
//! PostgreSQL may fail or go silent. `timeouts` has the limits on every wait, and `postgres` reconnects.

mod bulk;
mod capture;
mod failure;
mod group;
mod listener;
mod migrate;
#[cfg(test)]
mod outage_tests;
mod pairing;
mod pause;
mod postgres;
mod record;
mod select;
mod timeouts;
pub mod transfer;
mod typed;
mod url;
mod value;
mod words;

use std::fs::OpenOptions;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};
use sqlx::any::{AnyConnectOptions, AnyPoolOptions};
use sqlx::pool::PoolConnection;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Any, AnyConnection, AnyPool, ConnectOptions, Executor, SqlSafeStr, Transaction};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

#[doc(hidden)]
pub use bulk::Bulk;
pub use capture::stop_capture;
pub use failure::is_transient;
pub use group::Work;
#[doc(hidden)]
pub use listener::Listener;
pub use migrate::Migration;
#[doc(hidden)]
pub use pause::{PAUSE, Pause};
use postgres::connect_postgres;
pub use record::Record;
pub use select::Select;
/// Wraps SQL that was put together from literals. What was sent is never part of it.
pub use sqlx::AssertSqlSafe;
/// What [`Column`] reads.
pub use sqlx::any::AnyRow;
pub use timeouts::without_timeouts;
pub use typed::{Optional, Stored, new_uuid};
pub use url::check_url;
pub use value::{Asked, Bind, Column, Row, Value, execute, row, rows, unknown_word};

/// What queries run on: a connection, or a transaction.
pub type Connection = AnyConnection;
/// What can go wrong with a query.
pub use sqlx::Error as DbError;

/// Where the state is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DatabaseSettings {
    /// File of the SQLite database. Default `control.db`.
    pub file: PathBuf,
    /// `postgres://USER:PASSWORD@HOST/DATABASE`, which takes the place of the file. Services on several machines need it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<Secret>,
    /// Connections at once. Default 8.
    pub connections: u32,
    /// Seconds after which a copy of the file is put into the object store, if it has changed; 0 is never. Default 3,600.
    pub copy_every: u64,
    /// Copies that are kept. Default 48.
    pub copies: usize,
}

impl Default for DatabaseSettings {
    fn default() -> DatabaseSettings {
        DatabaseSettings {
            file: "control.db".into(),
            url: None,
            connections: 8,
            copy_every: 3_600,
            copies: 48,
        }
    }
}

/// The advisory lock of PostgreSQL that writers take: "kodiak" in ASCII.
const WRITERS: i64 = 0x6b6f_6469_616b;

/// Tables that services share.
const SHARED: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../../migrations/0001.sql") },
    Migration { version: 2, sql: include_str!("../../migrations/0002.sql") },
    Migration { version: 10, sql: include_str!("../../migrations/0010.sql") },
    Migration { version: 11, sql: include_str!("../../migrations/0011.sql") },
    Migration { version: 12, sql: include_str!("../../migrations/0012.sql") },
    Migration { version: 13, sql: include_str!("../../migrations/0013.sql") },
    Migration { version: 14, sql: include_str!("../../migrations/0014.sql") },
    Migration { version: 15, sql: include_str!("../../migrations/0015.sql") },
    Migration { version: 16, sql: include_str!("../../migrations/0016.sql") },
    Migration { version: 17, sql: include_str!("../../migrations/0017.sql") },
    Migration { version: 18, sql: include_str!("../../migrations/0018.sql") },
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Sqlite,
    Postgres,
}

/// The database of all services of this process.
#[derive(Clone, Debug)]
pub struct Database {
    writers: Writers,
    groups: group::Groups,
    url: Option<Secret>,
    /// The file, if it is one.
    file: Option<PathBuf>,
}

/// Where connections come from.
#[derive(Clone, Debug)]
enum Connections {
    Sqlite(AnyPool),
    Postgres(Arc<postgres::Postgres>),
}

/// What transactions begin with.
#[derive(Clone, Debug)]
struct Writers {
    connections: Connections,
    kind: Kind,
    turn: Arc<Semaphore>,
    /// The key of PostgreSQL's advisory lock.
    lock: i64,
    is_suspended: Arc<AtomicBool>,
    stamps: pairing::Stamps,
}

impl Database {
    /// Connects. A file that does not exist is made. A PostgreSQL server that is down is tried for 10 seconds;
    /// [`is_transient`] tells whether to try again.
    pub fn open(settings: &DatabaseSettings) -> Asked<'_, Database> {
        Box::pin(async {
            let database = Database::connect(settings).await?;
            database.migrate("service", SHARED).await?;
            Ok(database)
        })
    }

    /// Connects without creating or changing any table.
    pub fn open_unmigrated(settings: &DatabaseSettings) -> Asked<'_, Database> {
        Box::pin(Database::connect(settings))
    }

    async fn connect(settings: &DatabaseSettings) -> Result<Database, sqlx::Error> {
        sqlx::any::install_default_drivers();
        let (kind, connections) = match &settings.url {
            Some(url) => {
                let postgres = postgres::Postgres::open(url.expose(), settings.connections).await?;
                (Kind::Postgres, Connections::Postgres(postgres))
            }
            None => (Kind::Sqlite, Connections::Sqlite(open_sqlite(settings).await?)),
        };
        let turn = Arc::new(Semaphore::new(1));
        let writers = Writers {
            connections,
            kind,
            turn,
            lock: WRITERS,
            is_suspended: Arc::default(),
            stamps: Default::default(),
        };
        let groups = group::Groups::start(writers.clone());
        let file = (kind == Kind::Sqlite).then(|| settings.file.clone());
        Ok(Database { groups, writers, url: settings.url.clone(), file })
    }

    /// The same database with a write lock named after `service`, so that its writers do not wait for those of other
    /// services. Call it once per process. SQLite has a single writer, so there this changes nothing.
    ///
    /// Every writer of a table must take the same lock. Migrations and changes to chunks need the original handle.
    pub fn with_own_lock(&self, service: &str) -> Database {
        if self.writers.kind == Kind::Sqlite {
            return self.clone();
        }
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(service.as_bytes()).as_bytes();
        let lock = i64::from_be_bytes([a, b, c, d, e, f, g, h]);
        let writers = Writers { turn: Arc::new(Semaphore::new(1)), lock, ..self.writers.clone() };
        Database { groups: group::Groups::start(writers.clone()), writers, ..self.clone() }
    }

    /// A connection for reading.
    pub fn read(&self) -> Asked<'_, PoolConnection<Any>> {
        Box::pin(PAUSE.avoid(|| self.writers.acquire(Instant::now() + timeouts::WAIT)))
    }

    /// A transaction, which no other one runs beside. Dropped, it leaves nothing. Do no slow work while holding it:
    /// PostgreSQL ends a transaction that is idle for 7 seconds.
    pub fn write(&self) -> Asked<'_, Write> {
        Box::pin(self.writers.alone())
    }

    /// Does a small change together with others that are waiting: one transaction, one sync, and each change as if it
    /// were alone, as in [`Database::write`]. One that fails takes nothing with it, and `work` may then be called again.
    pub async fn group<D, T>(&self, data: D, work: Work<D, T>) -> crate::Result<T>
    where
        D: Send + Sync + 'static,
        T: Send + 'static,
    {
        self.groups.join(data, work).await
    }

    /// Does a change that rests on nothing but the rows that it locks: on PostgreSQL it waits for no other writer. Only for
    /// tables whose every change is made with that in mind, as the queue's.
    #[doc(hidden)]
    pub async fn beside<D, T>(&self, data: D, work: Work<D, T>) -> crate::Result<T>
    where
        D: Send + Sync + 'static,
        T: Send + 'static,
    {
        if self.writers.kind == Kind::Sqlite {
            return self.group(data, work).await;
        }
        let connection = self.read().await?;
        let transaction =
            timeouts::limit(timeouts::deadline(&connection), Transaction::begin(connection, None));
        let mut db = Write::new(transaction.await?, None, self.writers.kind);
        let done = work(&data, &mut db).await?;
        db.commit().await?;
        Ok(done)
    }

    /// Where PostgreSQL is, if that is where the state is.
    #[doc(hidden)]
    pub fn postgres(&self) -> Option<&Secret> {
        self.url.as_ref()
    }

    /// Listens for notifications on a channel of PostgreSQL. Never resolves on SQLite, which has none.
    #[doc(hidden)]
    pub async fn listen(&self, channel: &str) -> Result<Listener, sqlx::Error> {
        match &self.writers.connections {
            Connections::Sqlite(_) => std::future::pending().await,
            Connections::Postgres(postgres) => Listener::open(postgres, channel).await,
        }
    }

    /// False while the database is suspended, and from the moment that a query finds PostgreSQL unreachable until a new
    /// connection succeeds. Does no I/O.
    pub fn is_reachable(&self) -> bool {
        if self.is_suspended() {
            return false;
        }
        match &self.writers.connections {
            Connections::Sqlite(_) => true,
            Connections::Postgres(postgres) => postgres.is_up(),
        }
    }

    /// While this is set, all handles of this database fail as if it were unreachable. Open transactions can finish.
    pub fn set_suspended(&self, suspended: bool) {
        self.writers.is_suspended.store(suspended, Ordering::Release);
    }

    /// See [`Database::set_suspended`].
    pub fn is_suspended(&self) -> bool {
        self.writers.is_suspended.load(Ordering::Acquire)
    }

    /// How often the connections have been replaced. Each time may have been a failover that lost commits, so state that
    /// is cached from the database has to be read again.
    pub fn reconnects(&self) -> u64 {
        match &self.writers.connections {
            Connections::Sqlite(_) => 0,
            Connections::Postgres(postgres) => postgres.reconnects(),
        }
    }

    /// Whether the state is on the file system that a folder is on: a disk that dies takes both.
    #[doc(hidden)]
    pub fn lies_beside(&self, folder: &Path) -> bool {
        let device = |path: &Path| std::fs::metadata(path).map(|about| about.dev()).ok();
        self.file.as_deref().is_some_and(|file| device(file).is_some() && device(file) == device(folder))
    }

    /// Brings the tables of a service to their newest version. Several instances may start together: one does it.
    pub fn migrate<'a>(&'a self, service: &'a str, migrations: &'a [Migration]) -> Asked<'a, ()> {
        Box::pin(migrate::run(self, service, migrations, true))
    }

    /// Like [`Database::migrate`], for a temporary copy. It does not log the migrations, which would look like an upgrade.
    pub fn migrate_copy<'a>(&'a self, service: &'a str, migrations: &'a [Migration]) -> Asked<'a, ()> {
        Box::pin(migrate::run(self, service, migrations, false))
    }

    /// Writes everything as it is now to a new file that only its owner may read, while others go on. Only of SQLite:
    /// PostgreSQL has tools of its own.
    pub async fn copy_to(&self, file: &Path) -> Result<(), sqlx::Error> {
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
        let copy = sqlx::query("VACUUM INTO $1").bind(file.to_string_lossy().into_owned());
        copy.execute(&mut *self.read().await?).await.map(drop).inspect_err(failure::note_sqlite_damage)
    }

    /// Whether any statement has found SQLite's file damaged. [`Database::copy_to`] reads every table.
    pub fn is_damaged(&self) -> bool {
        self.file.is_some() && failure::has_seen_sqlite_damage()
    }

    /// Ends all connections. On PostgreSQL it waits for at most 2 seconds.
    pub async fn close(&self) {
        match &self.writers.connections {
            Connections::Sqlite(pool) => pool.close().await,
            Connections::Postgres(postgres) => postgres.close().await,
        }
    }
}

async fn open_sqlite(settings: &DatabaseSettings) -> Result<AnyPool, sqlx::Error> {
    // Others must not read what is in it; SQLite gives its log the same mode.
    let created = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&settings.file)?;
    pairing::check(&created, &settings.file)?;
    // Closing it later would release the locks that SQLite holds on the file.
    drop(created);
    let file = SqliteConnectOptions::new().filename(&settings.file);
    let options = AnyConnectOptions::from_url(&file.to_url_lossy())?;
    let pool = AnyPoolOptions::new()
        .max_connections(settings.connections)
        .acquire_timeout(timeouts::WAIT)
        .test_before_acquire(false)
        .after_connect(|connection, _| {
            Box::pin(async move {
                // FULL: the log is synced with each commit.
                let settings = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; \
                                PRAGMA busy_timeout = 10000; PRAGMA foreign_keys = ON;";
                connection.execute(settings).await.map(drop)
            })
        });
    pool.connect_with(options.disable_statement_logging()).await
}

impl Writers {
    async fn acquire(&self, deadline: Instant) -> Result<PoolConnection<Any>, sqlx::Error> {
        let check = || match self.is_suspended.load(Ordering::Acquire) {
            true => Err(failure::unreachable("the use of the database is suspended".to_owned())),
            false => Ok(()),
        };
        check()?;
        let connection = match &self.connections {
            Connections::Sqlite(pool) => pool.acquire().await?,
            Connections::Postgres(postgres) => postgres.acquire(deadline).await?,
        };
        if self.kind == Kind::Postgres && PAUSE.has_overlapped(Instant::now()) {
            return Err(failure::unreachable("the database is switching over".to_owned()));
        }
        // It may have been suspended during the wait.
        check().map(|()| connection)
    }

    async fn alone(&self) -> Result<Write, sqlx::Error> {
        PAUSE.avoid(|| self.begin()).await
    }

    async fn begin(&self) -> Result<Write, sqlx::Error> {
        let started = Instant::now();
        let turn = timeout_at(started + timeouts::WAIT, self.turn.clone().acquire_owned());
        let turn = turn.await.map_err(|_| sqlx::Error::PoolTimedOut)?.map_err(|_| sqlx::Error::PoolClosed)?;
        let connection = self.acquire(started + timeouts::WAIT).await?;
        let begin = match self.kind {
            Kind::Sqlite => "BEGIN IMMEDIATE".into_sql_str(),
            Kind::Postgres => AssertSqlSafe(timeouts::begin_locked(self.lock)).into_sql_str(),
        };
        let deadline = timeouts::deadline(&connection).map(|own| own.min(started + timeouts::BEGIN));
        let transaction = timeouts::limit(deadline, Transaction::begin(connection, Some(begin))).await?;
        let mut write = Write::new(transaction, Some(turn), self.kind);
        if self.kind == Kind::Sqlite {
            write.stamp = self.stamps.begin(&mut write.transaction).await?;
        }
        Ok(write)
    }
}

/// A transaction that writes.
pub struct Write {
    // Before the turn: a rollback is on its way when the next writer begins.
    transaction: Transaction<'static, Any>,
    turn: Option<OwnedSemaphorePermit>,
    kind: Kind,
    waiting: bulk::Waiting,
    hasty: bool,
    then: Vec<Box<dyn FnOnce() + Send>>,
    stamp: Option<pairing::DueStamp>,
}

impl Write {
    fn new(transaction: Transaction<'static, Any>, turn: Option<OwnedSemaphorePermit>, kind: Kind) -> Write {
        Write {
            transaction,
            turn,
            kind,
            waiting: bulk::Waiting::default(),
            hasty: false,
            then: Vec::new(),
            stamp: None,
        }
    }

    /// Makes it last: afterwards it is on stable storage. After a transient error it may or may not be committed.
    pub fn commit(self) -> Asked<'static, ()> {
        Box::pin(self.end())
    }

    async fn end(mut self) -> Result<(), sqlx::Error> {
        if !self.waiting.run(&mut self.transaction).await? {
            return Err(sqlx::Error::RowNotFound);
        }
        if let Some(stamp) = self.stamp {
            stamp.write(&mut self.transaction).await?;
        }
        timeouts::limit(timeouts::deadline(&self.transaction), self.transaction.commit()).await?;
        drop(self.turn);
        self.then.into_iter().for_each(|then| then());
        Ok(())
    }

    /// Does something as soon as it lasts, and never if it does not.
    pub fn on_commit(&mut self, then: impl FnOnce() + Send + 'static) {
        self.then.push(Box::new(then));
    }

    /// Does the same for this row and for others, at the end of the transaction, which fails if there is no such row.
    #[doc(hidden)]
    pub fn at_end(&mut self, bulk: &'static Bulk, row: Vec<Value>) {
        self.waiting.add(bulk, row);
    }

    /// Whether a change may rest on what is only checked at the end: if that fails, the change is made again.
    #[doc(hidden)]
    pub fn hasty(&self) -> bool {
        self.hasty
    }

    /// What a `SELECT` ends with that locks its rows and leaves out those that others have locked. SQLite has one writer
    /// and needs no such words.
    #[doc(hidden)]
    pub fn skip_locked(&self) -> &'static str {
        match self.kind {
            Kind::Sqlite => "",
            Kind::Postgres => "FOR UPDATE SKIP LOCKED",
        }
    }
}

impl Deref for Write {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.transaction
    }
}

impl DerefMut for Write {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.transaction
    }
}
