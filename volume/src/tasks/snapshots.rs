//! Making and deleting snapshots.

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Write, execute};
use kodiak_service::queue::{Event, Task};
use kodiak_service::values;
use serde::{Deserialize, Serialize};

use super::{Backend, Step, bytes, forget_group_snapshot, settle_group, tell};
use crate::drivers::Disk;
use crate::model::{GroupSnapshot, GroupStatus, Reason, Snapshot, SnapshotStatus};

/// A snapshot that is to be made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Its row is there already.
    pub id: String,
    /// Of which volume.
    pub volume: String,
    /// In GiB.
    pub size: i64,
}

/// Makes snapshots of volumes at one moment, all or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MakeSnapshots {
    /// Which.
    pub snapshots: Vec<NewSnapshot>,
    /// The snapshot of a group that they are.
    pub group_snapshot: Option<String>,
    /// The request that asked for it.
    pub request: String,
}

impl Task for MakeSnapshots {
    const NAME: &'static str = "snapshot.make";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        // All stand still before the first is copied. In one order, so that two such tasks do not wait for each other.
        let mut volumes: Vec<&str> = self.snapshots.iter().map(|snapshot| snapshot.volume.as_str()).collect();
        volumes.sort_unstable();
        let mut still = Vec::new();
        for volume in volumes {
            still.push(backend.exports.pause(volume).await?);
        }
        for NewSnapshot { id, volume, size } in &self.snapshots {
            let (from, to) = (Disk::Volume(volume.clone()), Disk::Snapshot(id.clone()));
            backend.driver.copy(&from, &to, bytes(*size)).await?;
        }
        Ok(())
    }

    async fn undo(&mut self, _: Step, backend: &Backend) -> Result<()> {
        for snapshot in &self.snapshots {
            backend.driver.delete(&Disk::Snapshot(snapshot.id.clone())).await?;
        }
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let (status, group) = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => (SnapshotStatus::Available, GroupStatus::Available),
            Event::Failed(_) => (SnapshotStatus::Error, GroupStatus::Error),
        };
        for NewSnapshot { id, .. } in &self.snapshots {
            let changed = settle(db, id, (SnapshotStatus::Creating, status)).await?;
            if changed && status == SnapshotStatus::Error {
                tell::<Snapshot>(db, Reason::Snapshot, (id, &self.request, event.lacked_room())).await?;
            }
        }
        settle_group::<GroupSnapshot>(db, self.group_snapshot.as_deref(), group).await
    }
}

/// Takes snapshots away.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteSnapshots {
    /// Which.
    pub snapshots: Vec<String>,
    /// The snapshot of a group that they are.
    pub group_snapshot: Option<String>,
    /// The request that asked for it.
    pub request: String,
}

impl Task for DeleteSnapshots {
    const NAME: &'static str = "snapshot.delete";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        for snapshot in &self.snapshots {
            backend.driver.delete(&Disk::Snapshot(snapshot.clone())).await?;
        }
        Ok(())
    }

    /// What is deleted stays so: whoever asks again deletes the rest.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        match event {
            Event::Acted(_) | Event::Undone(_) => Ok(()),
            Event::Done => {
                for snapshot in &self.snapshots {
                    Snapshot::delete(db, snapshot).await?;
                }
                forget_group_snapshot(db, self.group_snapshot.as_deref()).await
            }
            Event::Failed(_) => {
                for id in &self.snapshots {
                    settle(db, id, (SnapshotStatus::Deleting, SnapshotStatus::ErrorDeleting)).await?;
                    tell::<Snapshot>(db, Reason::SnapshotDelete, (id, &self.request, event.lacked_room()))
                        .await?;
                }
                let group = self.group_snapshot.as_deref();
                settle_group::<GroupSnapshot>(db, group, GroupStatus::ErrorDeleting).await
            }
        }
    }
}

/// Ends a snapshot's state of transition, unless somebody has taken it out of that already; whether it did.
async fn settle(db: &mut Write, id: &str, (from, to): (SnapshotStatus, SnapshotStatus)) -> Result<bool> {
    let sql =
        "UPDATE volume_snapshots SET status = $1, job = NULL, updated_at = $2 WHERE id = $3 AND status = $4";
    Ok(execute(db, sql, values![to, Timestamp::now(), id, from]).await? > 0)
}
