//! A connection that receives PostgreSQL notifications and notices when it is dead.

use std::sync::Arc;
use std::time::Duration;

use sqlx::postgres::{PgConnectOptions, PgListener, PgNotification, PgPoolOptions};
use sqlx::{AssertSqlSafe, Executor};
use tokio::time::timeout;

use super::failure;
use super::postgres::{Pool, Postgres};
use super::timeouts::{self, CONNECT, PING};

/// A connection that has been quiet for this long is tested.
const QUIET: Duration = Duration::from_secs(5);

/// Listens on one channel. It is useless after its first error.
#[doc(hidden)]
pub struct Listener {
    inner: PgListener,
    pool: Arc<Pool>,
}

impl Listener {
    /// Opens a connection of its own to the current server.
    pub(super) async fn open(postgres: &Arc<Postgres>, channel: &str) -> Result<Listener, sqlx::Error> {
        let pool = postgres.pool().await?;
        let options = PgConnectOptions::try_from(&pool.server.options)?;
        let connect = async {
            let own = PgPoolOptions::new().max_connections(1).max_lifetime(None).idle_timeout(None);
            let mut inner = PgListener::connect_with(&own.connect_lazy_with(options)).await?;
            inner.eager_reconnect(false);
            (&mut inner).execute(AssertSqlSafe(timeouts::session_settings())).await?;
            inner.listen(channel).await?;
            Ok::<_, sqlx::Error>(inner)
        };
        let inner = timeout(CONNECT, connect).await.map_err(|_| failure::timed_out())??;
        Ok(Listener { inner, pool })
    }

    /// The next notification. Fails if the connection is dead, or the other connections have moved to a new pool.
    #[doc(hidden)]
    pub async fn next(&mut self) -> Result<PgNotification, sqlx::Error> {
        loop {
            let received = tokio::select! {
                received = timeout(QUIET, self.inner.try_recv()) => received,
                () = self.pool.closed() => return Err(sqlx::Error::PoolClosed),
            };
            if let Ok(received) = received {
                return received?.ok_or_else(|| failure::unreachable("the connection was closed".to_owned()));
            }
            timeout(PING, (&mut self.inner).execute("SELECT 1"))
                .await
                .map_err(|_| failure::timed_out())??;
        }
    }
}
