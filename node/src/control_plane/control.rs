//! What the services of this process share: their database, their queue, and the bytes that they keep in the store.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
pub use kodiak_adapters::objects::CHUNKS;
use kodiak_adapters::objects::Inside;
use kodiak_proxy::store::Store;
use kodiak_service::chunks::{BackupRequest, Chunks};
use kodiak_service::db::{Database, rows};
use kodiak_service::log::Log;
use kodiak_service::queue::Queue;
use kodiak_service::values;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::change_log::{self, ChangeLog, Segments};
use crate::config::data::OPENRC;
use crate::config::settings::Settings;
use crate::control_plane::backup::{self, State};
use crate::control_plane::binding::history::History;
use crate::control_plane::{binding, survival};

/// Moves every commit from SQLite's write-ahead log into the database file, which can then be copied or moved alone.
///
/// Closing is not enough: only the last connection does this, and the process may exit first.
pub async fn truncate_wal(database: &Database) -> Result<()> {
    for row in rows(&mut *database.read().await?, "PRAGMA wal_checkpoint(TRUNCATE)", values![]).await? {
        ensure!(!row.get::<bool>("busy")?, "the database is still in use");
    }
    Ok(())
}

/// Opens this cloud's database for a process that needs neither the queue nor chunks.
pub async fn open_database(settings: &Settings, store: &Arc<Store>) -> Result<Database> {
    let (database, watcher) = binding::open(settings, store).await?;
    // It is safe to interrupt, and ends with the runtime.
    tokio::spawn(watcher.run());
    Ok(database)
}

/// Opens the chunks of a database, without their background work.
pub async fn open_chunks(settings: &Settings, store: &Arc<Store>, database: Database) -> Result<Chunks> {
    let objects = Arc::new(Inside::new(store.clone(), CHUNKS));
    let mut chunks = settings.chunks.clone();
    if chunks.memory == kodiak_service::chunks::ChunkSettings::default().memory {
        chunks.memory = kodiak_storage_api::budget::scaled(chunks.memory as usize) as u64;
    }
    if chunks.at_once == kodiak_service::chunks::ChunkSettings::default().at_once {
        chunks.at_once = kodiak_storage_api::budget::grown(chunks.at_once);
    }
    Chunks::open(chunks, database, objects).await.context("cannot open the chunk store")
}

/// The control plane's common parts while they run.
pub struct Control {
    /// Where services keep their state.
    pub database: Database,
    /// Who does what takes longer than a request.
    pub queue: Queue,
    /// Where large bytes are.
    pub chunks: Chunks,
    /// The store itself, for what its users are to see.
    pub store: Arc<Store>,
    /// What this process logs.
    pub log: Log,
    tasks: JoinSet<()>,
    backup_requests: Option<mpsc::Receiver<BackupRequest>>,
    changes: Option<Arc<ChangeLog>>,
    history: Arc<History>,
}

impl Control {
    /// Opens them if the configuration has a service.
    pub async fn start(
        settings: &Settings,
        (store, log): (&Arc<Store>, Log),
        stopped: &watch::Receiver<bool>,
    ) -> Result<Option<Control>> {
        if !settings.has_services() {
            return Ok(None);
        }
        let (database, watcher) = binding::open(settings, store).await?;
        if settings.database.url.is_none()
            && let Err(error) = change_log::stop_capture(&database).await
        {
            tracing::warn!(%error, "failed to remove the previous process's change log from the database");
        }
        let queue =
            Queue::open(settings.queue.clone(), database.clone()).await.context("cannot open the queue")?;
        let chunks = open_chunks(settings, store, database.clone()).await?;
        if settings.cluster.folder.is_some() && settings.database.url.is_some() {
            chunks.set_node(&settings.cluster.node);
        }
        let history = watcher.history();
        let (mut tasks, mut stop) = (JoinSet::new(), stopped.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = watcher.run() => {}
                _ = stop.changed() => {}
            }
        });
        tasks.spawn(queue.clone().background(stopped.clone()));
        let (sender, backup_requests) = backup::is_enabled(settings).then(|| mpsc::channel(1)).unzip();
        let changes = sender.clone().filter(|_| settings.database.url.is_none()).map(|backups| {
            let store = store.clone();
            let segments = Segments(Arc::new(Inside::new(store.clone(), change_log::CONTAINER)));
            let is_redundant = move || survival::is_redundant(&store.current_map());
            Arc::new(ChangeLog::new(database.clone(), segments, backups, is_redundant))
        });
        if let Some(changes) = changes.clone() {
            chunks.set_database_replica(changes.clone());
            let mut stop = stopped.clone();
            tasks.spawn(async move {
                tokio::select! {
                    () = changes.follow() => {}
                    _ = stop.changed() => {}
                }
            });
        }
        tasks.spawn(chunks.clone().background_with_backups(sender, stopped.clone()));
        Ok(Some(Control {
            database,
            queue,
            chunks,
            store: store.clone(),
            log,
            tasks,
            backup_requests,
            changes,
            history,
        }))
    }

    /// Copies the state into the stores, with the administrator's password in a `folder` of `kodiak up`. Copies are sealed with
    /// identity's key, which identity's first start makes.
    pub fn keep_copies(
        &mut self,
        (settings, folder): (&Settings, Option<&Path>),
        store: &Arc<Store>,
        stopped: &watch::Receiver<bool>,
    ) {
        if settings.identity.is_some() {
            let state = State {
                store: store.clone(),
                database: self.database.clone(),
                chunks: self.chunks.clone(),
                openrc: folder.map(|folder| folder.join(OPENRC)),
                settings: settings.clone(),
                changes: self.changes.clone(),
            };
            self.tasks.spawn(state.keep_copies(self.backup_requests.take(), stopped.clone()));
        }
    }

    /// Waits until everything has ended.
    pub async fn end(self) {
        self.tasks.join_all().await;
        self.history.close(&self.database).await;
        if let Some(changes) = self.changes
            && let Err(error) = changes.close().await
        {
            tracing::warn!(%error, "failed to copy the database's last changes to the object store");
        }
    }
}
