//! Asks an external PostgreSQL about its standbys.

use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_service::db::{Database, DatabaseSettings, row, rows};
use kodiak_service::values;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(super) use crate::report::Replication;
use crate::report::Standby;

const INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);
const PRIMARY: &str = "SELECT host(inet_server_addr()) AS address";
/// A backup or a log archiver is no standby: it replays nothing. Without `pg_read_all_stats`, most columns are NULL.
const STANDBYS: &str = "SELECT host(client_addr) AS address, sync_state FROM pg_stat_replication
    WHERE state IS NULL OR (state = 'streaming' AND replay_lsn IS NOT NULL)";
const COMMITS: &str = "SELECT 1 AS one WHERE current_setting('synchronous_commit') NOT IN ('off', 'local')";

/// Publishes `None` while the database does not respond.
pub(super) async fn watch(settings: DatabaseSettings, state: watch::Sender<Option<Replication>>) {
    let settings = DatabaseSettings { connections: 1, ..settings };
    let mut connection: Option<Database> = None;
    loop {
        let ask = async {
            let database = match &connection {
                Some(database) => database.clone(),
                None => connection.insert(Database::open_unmigrated(&settings).await?).clone(),
            };
            read(&database).await
        };
        // The supervisor of the control plane reports why the database is unreachable.
        state.send_replace(timeout(TIMEOUT, ask).await.ok().and_then(Result::ok));
        sleep(INTERVAL).await;
    }
}

async fn read(database: &Database) -> Result<Replication> {
    let mut db = database.read().await?;
    let primary = row(&mut db, PRIMARY, values![]).await?.context("no row")?;
    let primary: Option<String> = primary.get("address")?;
    let commits_wait = row(&mut db, COMMITS, values![]).await?.is_some();

    let mut replication =
        Replication { primary: primary.and_then(|it| it.parse().ok()), ..Replication::default() };
    for found in rows(&mut db, STANDBYS, values![]).await? {
        let address: Option<String> = found.get("address")?;
        let sync_state: Option<String> = found.get("sync_state")?;
        replication.is_hidden |= sync_state.is_none();
        replication.standbys.push(Standby {
            address: address.and_then(|it| it.parse().ok()),
            is_synchronous: commits_wait && matches!(sync_state.as_deref(), Some("sync" | "quorum")),
        });
    }
    Ok(replication)
}
