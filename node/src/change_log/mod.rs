//! The change log: the database's commits since its newest backup, in the object store.
//!
//! A backup's head names the first segment that it may lack. Together they are the [`DatabaseReplica`] that volumes wait
//! for. Segments are written one at a time, and deleted only after a backup that contains them. Each process starts a new
//! stream, which counts only once it has a backup. Until then a restore finds the previous backup and its stream.

mod capture;
mod segments;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_service::chunks::{BackupRequest, DatabaseReplica};
use kodiak_service::db::{Database, row};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result, values};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, sleep};

pub use capture::stop as stop_capture;
use segments::Segment;
pub use segments::{Position, Segments};

/// The container of the segments.
pub const CONTAINER: &str = "control-plane-changes";
/// How long a commit stays local if no volume waits for it.
const INTERVAL: Duration = Duration::from_secs(5);
/// The further pause after a failure, because an attempt can copy the whole database.
const RETRY: Duration = Duration::from_secs(10);
/// A sync that runs for longer counts as failing.
const STALL: Duration = Duration::from_secs(10);
/// The most bytes that consecutive segments take of a full store's reserve.
const RESERVE_LIMIT: usize = 2 << 20;
/// An estimate of a segment's metadata and listing entry, in bytes.
const SEGMENT_OVERHEAD: usize = 4 << 10;

pub struct ChangeLog {
    database: Database,
    segments: Segments,
    backups: mpsc::Sender<BackupRequest>,
    is_store_redundant: Box<dyn Fn() -> bool + Send + Sync>,
    /// Held during a sync, also while it waits for a backup.
    syncing: Mutex<()>,
    /// `None` until the first volume is in the store.
    stream: Mutex<Option<Stream>>,
    is_failing: AtomicBool,
    sync_started: parking_lot::Mutex<Option<Instant>>,
}

struct Stream {
    vault: Vault,
    schema_version: i64,
    has_backup: bool,
    next: Position,
    /// The id of the last change that is stored, or in `unconfirmed`.
    last_id: i64,
    /// A write with an unknown outcome is repeated with the same bytes.
    unconfirmed: Option<Bytes>,
    /// Bytes written to the reserve since the store last had free space.
    in_reserve: usize,
}

impl ChangeLog {
    pub fn new(
        database: Database,
        segments: Segments,
        backups: mpsc::Sender<BackupRequest>,
        is_store_redundant: impl Fn() -> bool + Send + Sync + 'static,
    ) -> ChangeLog {
        ChangeLog {
            database,
            segments,
            backups,
            is_store_redundant: Box::new(is_store_redundant),
            syncing: Mutex::default(),
            stream: Mutex::default(),
            is_failing: AtomicBool::new(false),
            sync_started: Default::default(),
        }
    }

    /// Call it before copying the database. Returns the position for the backup's head, if a log is needed.
    pub async fn begin_backup(&self, space: &str, vault: Vault) -> Result<Option<Position>> {
        let mut stream = self.stream.lock().await;
        self.end_if_outdated(&mut stream).await?;
        if stream.is_none() && self.is_needed().await? {
            let schema_version = capture::start(&self.database).await?;
            let next = Position { space: space.to_owned(), stream: rand::random(), number: 0 };
            *stream = Some(Stream {
                vault,
                schema_version,
                has_backup: false,
                next,
                last_id: 0,
                unconfirmed: None,
                in_reserve: 0,
            });
        }
        Ok(stream.as_ref().map(|stream| stream.next.clone()))
    }

    /// Call it when that backup is stored. Backups run one at a time.
    pub async fn end_backup(&self) {
        if let Some(stream) = &mut *self.stream.lock().await {
            stream.has_backup = true;
        }
    }

    /// Deletes what the stored backup with this position has made obsolete.
    pub async fn prune(&self, first: &Position) {
        if let Err(error) = self.segments.delete_before(first).await {
            tracing::warn!(%error, "failed to delete old database changes; will retry after the next backup");
        }
    }

    /// Stores the commits that no volume waits for. Never returns.
    pub async fn follow(self: Arc<Self>) {
        loop {
            sleep(INTERVAL).await;
            let synced = self.clone().sync().await;
            if let Err(error) = synced.and(self.trim().await) {
                tracing::warn!(%error, "failed to copy the database's changes to the object store; will retry");
                sleep(RETRY).await;
            }
        }
    }

    /// Stores the last commits, and leaves a file without triggers.
    pub async fn close(&self) -> Result<()> {
        let stored = self.store_changes(true).await;
        self.stream.lock().await.take();
        capture::stop(&self.database).await?;
        stored.map(drop)
    }

    async fn is_needed(&self) -> Result<bool> {
        if !self.is_enabled() || !self.database.has_table("volume_objects").await? {
            return Ok(false);
        }
        let mut db = self.database.read().await?;
        Ok(row(&mut db, "SELECT disk FROM volume_objects LIMIT 1", values![]).await?.is_some())
    }

    /// The triggers may miss changes once another process has changed the schema.
    async fn end_if_outdated(&self, stream: &mut Option<Stream>) -> Result<()> {
        if stream.is_some() {
            let version = capture::schema_version(&mut *self.database.read().await?).await?;
            stream.take_if(|stream| stream.schema_version != version);
        }
        Ok(())
    }

    async fn trim(&self) -> Result<()> {
        match &*self.stream.lock().await {
            Some(stream) => capture::trim(&self.database, stream.last_id).await,
            None => Ok(()),
        }
    }

    async fn sync_in_task(self: Arc<Self>, may_use_reserve: bool) -> Result<()> {
        // In a task, so that a caller's timeout does not interrupt a write.
        let task = tokio::spawn(async move {
            let _syncing = self.syncing.lock().await;
            *self.sync_started.lock() = Some(Instant::now());
            let result = self.catch_up(may_use_reserve).await;
            *self.sync_started.lock() = None;
            self.is_failing.store(result.is_err(), Ordering::Relaxed);
            result
        });
        task.await.map_err(Error::internal)?
    }

    async fn catch_up(&self, may_use_reserve: bool) -> Result<()> {
        while !self.store_changes(may_use_reserve).await? && self.is_needed().await? {
            let (request, response) = oneshot::channel();
            // A request that is dropped fails below.
            let _ = self.backups.send(request).await;
            match response.await {
                Ok(true) => {}
                Ok(false) => return Err(Error::Full("for a backup of the database")),
                Err(_) => return Err(Error::Unavailable("The database could not be backed up.".into())),
            }
        }
        Ok(())
    }

    /// Returns false if there is no backup for the changes to follow.
    async fn store_changes(&self, may_use_reserve: bool) -> Result<bool> {
        let mut stream = self.stream.lock().await;
        self.end_if_outdated(&mut stream).await?;
        let Some(stream) = stream.as_mut().filter(|stream| stream.has_backup) else { return Ok(false) };

        let committed = capture::last_id(&mut *self.database.read().await?).await?;
        loop {
            if let Some(bytes) = stream.unconfirmed.clone() {
                self.store_segment(stream, bytes, may_use_reserve).await?;
                stream.unconfirmed = None;
                stream.next.number += 1;
            }
            if stream.last_id >= committed {
                return Ok(true);
            }

            let last = committed.min(stream.last_id + capture::PAGE);
            let changes = capture::read(&mut *self.database.read().await?, stream.last_id, last).await?;
            let segment = Segment { changes, is_complete: last == committed };
            stream.unconfirmed = Some(segment.encode(&stream.vault, &stream.next)?);
            stream.last_id = last;
        }
    }

    async fn store_segment(&self, stream: &mut Stream, bytes: Bytes, may_use_reserve: bool) -> Result<()> {
        let name = stream.next.name();
        let in_reserve = stream.in_reserve + bytes.len() + SEGMENT_OVERHEAD;
        match self.segments.0.put(&name, bytes.clone()).await {
            Ok(()) => stream.in_reserve = 0,
            Err(Error::Full(_)) if may_use_reserve && in_reserve <= RESERVE_LIMIT => {
                self.segments.0.put_in_reserve(&name, bytes).await?;
                stream.in_reserve = in_reserve;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

#[async_trait]
impl DatabaseReplica for ChangeLog {
    fn is_enabled(&self) -> bool {
        (self.is_store_redundant)()
    }

    fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
            || self.sync_started.lock().is_some_and(|at| at.elapsed() > STALL)
    }

    async fn sync(self: Arc<Self>) -> Result<()> {
        self.sync_in_task(false).await
    }

    async fn sync_with_reserve(self: Arc<Self>) -> Result<()> {
        self.sync_in_task(true).await
    }
}
