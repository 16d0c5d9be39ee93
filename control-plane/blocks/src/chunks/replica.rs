//! Keeps chunks and journals consistent with a replica of the database, from which a node may be restored.
//!
//! The replica is always some earlier state of the whole database. That state and the journals hold every flushed write:
//!
//! - A fold ends only when the replica has its transaction. Until then the journal keeps the folded entries.
//! - A ring takes entries only after a fold has named it. The replica then also has all that came before, such as the
//!   creation, extension or revert of the volume.
//! - A chunk or a ring is deleted only when the replica no longer uses it.
//!
//! On a full store, only deletions can let the replica catch up. The sweeper then goes on without it, but keeps what the
//! replica needs of each manifest that still exists: its rings, the chunks that later folds have replaced,
//! and the manifest that it has replaced.

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_sql::db::{Bulk, Connection, Write, execute, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;

use super::Chunks;

static REPLACED: Bulk =
    Bulk { head: "INSERT INTO replaced_chunks (chunk, manifest, change) VALUES ", tail: "" };

/// A copy of the database in the object store, which follows its commits.
#[async_trait]
pub trait DatabaseReplica: Send + Sync + 'static {
    /// Whether volumes must survive the loss of the database's disk. Does no I/O.
    fn is_enabled(&self) -> bool;

    /// Whether the last [`DatabaseReplica::sync`] has failed.
    fn is_failing(&self) -> bool;

    /// Returns when the replica has every transaction that was committed before the call. Safe to cancel.
    async fn sync(self: Arc<Self>) -> Result<()>;

    /// Like [`DatabaseReplica::sync`], but may use a little of a full store's reserve. For changes that free space.
    async fn sync_with_reserve(self: Arc<Self>) -> Result<()>;
}

/// Whether the replica has the changes that made the sweeper's objects garbage.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReplicaState {
    Current,
    Behind,
}

impl Chunks {
    /// Call it before opening an editor or starting the sweeper. Only the first call counts.
    pub fn set_database_replica(&self, replica: Arc<dyn DatabaseReplica>) {
        self.0.replica.get_or_init(|| replica);
    }

    /// The replica, while it is enabled.
    pub fn database_replica(&self) -> Option<Arc<dyn DatabaseReplica>> {
        self.0.replica.get().filter(|replica| replica.is_enabled()).cloned()
    }

    /// Keeps the data of a released manifest until the replica knows its successor, or the successor is deleted.
    /// Call it in the transaction that replaces one with the other.
    pub async fn record_successor(&self, db: &mut Connection, manifest: &str, successor: &str) -> Result<()> {
        if self.database_replica().is_some() {
            let change: i64 = rand::random();
            let sql = "INSERT INTO replaced_manifests (manifest, successor, change) VALUES ($1, $2, $3)";
            execute(db, sql, values![manifest, successor, change]).await?;
        }
        Ok(())
    }

    pub(super) async fn sync_replica(&self, may_use_reserve: bool) -> Result<()> {
        let Some(replica) = self.database_replica() else { return Ok(()) };
        let changes = self.pending_replacements().await?;
        if may_use_reserve || !changes.is_empty() {
            replica.sync_with_reserve().await?;
        } else {
            replica.sync().await?;
        }
        self.forget_replacements(changes).await;
        Ok(())
    }

    /// Call it between choosing objects and deleting them. If the replica is behind, choose again.
    pub(super) async fn sync_replica_for_deletion(&self) -> Result<ReplicaState> {
        match self.sync_replica(true).await {
            Err(Error::Full(_)) => Ok(ReplicaState::Behind),
            synced => synced.map(|()| ReplicaState::Current),
        }
    }

    /// Releases the replaced data that no replica needs any more.
    pub(super) async fn sweep_replacements(&self) -> Result<()> {
        let changes = self.pending_replacements().await?;
        if self.database_replica().is_none() {
            self.forget_replacements(changes).await;
        } else if !changes.is_empty() {
            self.sync_replica_for_deletion().await?;
        }
        Ok(())
    }

    async fn pending_replacements(&self) -> Result<Vec<i64>> {
        let sql = "SELECT change FROM replaced_chunks UNION SELECT change FROM replaced_manifests";
        let found = rows(&mut *self.0.db.read().await?, sql, values![]).await?;
        found.iter().map(|row| Ok(row.get("change")?)).collect()
    }

    /// After a failure, the next sweep tries again.
    async fn forget_replacements(&self, changes: Vec<i64>) {
        if !changes.is_empty()
            && let Err(error) = self.0.db.group(changes, |changes, db| Box::pin(forget(db, changes))).await
        {
            tracing::warn!(%error, "failed to release replaced volume data");
        }
    }
}

/// Part of a fold's transaction, so that the record survives a crash before the replica has the fold.
pub(super) async fn record_replaced(db: &mut Write, manifest: &str, chunks: &[i64]) -> Result<()> {
    let change: i64 = rand::random();
    REPLACED.run(db, chunks.iter().map(|chunk| values![chunk, manifest, change]).collect()).await?;
    Ok(())
}

async fn forget(db: &mut Write, changes: &[i64]) -> Result<()> {
    for change in changes {
        execute(db, "DELETE FROM replaced_chunks WHERE change = $1", values![change]).await?;
        execute(db, "DELETE FROM replaced_manifests WHERE change = $1", values![change]).await?;
    }
    Ok(())
}
