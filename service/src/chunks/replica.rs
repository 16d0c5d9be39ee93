//! Keeps chunks and journals consistent with a replica of the database, from which a node may be restored.
//!
//! The replica is always some earlier state of the whole database. That state and the journals hold every flushed write:
//!
//! - A fold ends only when the replica has its transaction. Until then the journal keeps the folded entries.
//! - A ring takes entries only after a fold has named it. The replica then also has all that came before, such as the
//!   creation, extension or revert of the volume.
//! - A chunk or a ring is deleted only when the replica no longer uses it, unless the store is too full to tell it.

use std::sync::Arc;

use async_trait::async_trait;

use super::Chunks;
use crate::error::{Error, Result};

/// A copy of the database in the object store, which follows its commits.
#[async_trait]
pub trait DatabaseReplica: Send + Sync + 'static {
    /// Whether volumes must survive the loss of the database's disk. Does no I/O.
    fn is_enabled(&self) -> bool;

    /// Whether the last [`DatabaseReplica::sync`] has failed.
    fn is_failing(&self) -> bool;

    /// Returns when the replica has every transaction that was committed before the call. Safe to cancel.
    async fn sync(self: Arc<Self>) -> Result<()>;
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

    pub(super) async fn sync_replica(&self) -> Result<()> {
        match self.database_replica() {
            Some(replica) => replica.sync().await,
            None => Ok(()),
        }
    }

    /// Call it between choosing objects and deleting them. On a full store, only deletions can let the replica catch up.
    pub(super) async fn sync_replica_for_deletion(&self) -> Result<()> {
        match self.sync_replica().await {
            Err(Error::Full(_)) => Ok(()),
            synced => synced,
        }
    }
}
