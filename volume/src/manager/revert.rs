//! Returns a volume to one of its snapshots.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute, rows};
use kodiak_service::heartbeat::every;
use kodiak_service::{Error, Result, values};
use tokio::sync::watch;

use super::keys::same;
use super::moves::is_in_store;
use super::volumes::not_copied;
use super::{Volumes, again};
use crate::drivers::Disk;
use crate::model::{Snapshot, SnapshotStatus, Volume, VolumeStatus, topic};
use crate::store::{follow_attachments, undamaged};
use crate::tasks::RevertVolume;

const PREPARE_INTERVAL: Duration = Duration::from_secs(10);

/// The kind of caller that overwrites a volume.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Requester {
    User,
    /// Compute keeps a volume reserved while it rolls a server back, and can repeat a rollback that has failed.
    Service,
}

impl Requester {
    /// Whether it may overwrite the volume. A connected client would go on with the old data.
    pub(super) fn may_overwrite(self, volume: &Volume) -> bool {
        let is_free = match volume.status {
            VolumeStatus::Available => true,
            VolumeStatus::Reserved | VolumeStatus::Error | VolumeStatus::ErrorRestoring => {
                self == Requester::Service
            }
            _ => false,
        };
        is_free && !volume.exported
    }
}

impl Volumes {
    pub(super) async fn keep_reverts_prepared(self, stop: watch::Receiver<bool>) {
        every("volume reverts", PREPARE_INTERVAL, stop, || self.prepare_reverts()).await;
    }

    async fn prepare_reverts(&self) -> Result<()> {
        let sql = "SELECT id FROM volume_snapshots WHERE host = $1 AND status = 'available' ORDER BY created_at DESC";
        for backend in &self.backends {
            if self.active_exports().is_none() || backend.driver.shared_location().is_none() {
                continue;
            }
            let found = rows(&mut *self.db.read().await?, sql, values![backend.pool()]).await?;
            let mut snapshots = Vec::new();
            for row in found {
                snapshots.push(Disk::Snapshot(row.get("id")?));
            }
            backend.driver.prepare_copies(&snapshots).await?;
        }
        Ok(())
    }

    /// Starts to revert a volume, which keeps its size. Outside the object store, `snapshot` must be the latest.
    pub async fn revert(&self, seen: &Volume, snapshot: Option<&str>) -> Result<()> {
        self.revert_for(Requester::User, seen, snapshot).await
    }

    pub(crate) async fn revert_for(
        &self,
        requester: Requester,
        seen: &Volume,
        snapshot: Option<&str>,
    ) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        let pool = volume.host.as_deref().unwrap_or_default();
        let snapshot = if requester == Requester::Service || is_in_store(&mut db, pool, &volume.id).await? {
            any_snapshot(&mut db, &volume, snapshot).await?
        } else {
            latest_snapshot(&mut db, &volume, snapshot).await?
        };
        same(snapshot.sealed_key.is_some(), volume.sealed_key.is_some())?;
        if !requester.may_overwrite(&volume) || snapshot.status != SnapshotStatus::Available {
            let text = format!("Volume {} and snapshot {} must be available.", volume.id, snapshot.id);
            return Err(Error::Conflict(text));
        }
        not_copied(&mut db, &volume.id).await?;

        let sql = "UPDATE volume_snapshots SET status = $1 WHERE id = $2";
        execute(&mut db, sql, values![SnapshotStatus::Restoring, snapshot.id]).await?;
        let topic = topic(&snapshot.host);
        let task = RevertVolume {
            volume: volume.id.clone(),
            snapshot: snapshot.id,
            size: volume.size,
            key: snapshot.sealed_key,
        };
        let is_undamaged = undamaged::qualifies(&mut db, &volume).await?;
        self.begin(&mut db, &mut volume, (VolumeStatus::Reverting, &topic), &task).await?;
        if is_undamaged {
            undamaged::mark(&mut db, &volume.id).await?;
        }
        Ok(db.commit().await?)
    }

    /// Makes a volume usable again if a restore or revert has failed without damaging it. Returns whether it did.
    pub(crate) async fn clear_harmless_error(&self, seen: &Volume) -> Result<bool> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if !undamaged::has_harmless_error(&mut db, &volume).await? {
            return Ok(false);
        }

        volume.status = VolumeStatus::Available;
        volume.updated_at = Some(Timestamp::now());
        volume.update(&mut db).await?;
        follow_attachments(&mut db, &volume.id).await?;
        db.commit().await?;
        Ok(true)
    }
}

async fn any_snapshot(db: &mut Connection, volume: &Volume, id: Option<&str>) -> Result<Snapshot> {
    let own = Select::<Snapshot>::new().equal("volume_id", &volume.id).equal("id", id.unwrap_or_default());
    let found = own.first(db).await?;
    found.ok_or_else(|| Error::invalid(format!("snapshot_id must name a snapshot of volume {}.", volume.id)))
}

/// Applies Cinder's limits.
async fn latest_snapshot(db: &mut Connection, volume: &Volume, id: Option<&str>) -> Result<Snapshot> {
    let own = Select::<Snapshot>::new().equal("volume_id", &volume.id);
    let last = own.order("created_at DESC, id DESC".into()).first(db).await?;
    let last =
        last.ok_or_else(|| Error::invalid(format!("Volume {} doesn't have any snapshots.", volume.id)))?;
    if id != Some(&last.id) {
        let latest =
            if last.project_id == volume.project_id { &last.id } else { "which belongs to another project" };
        let text = format!("Volume {} can only be reverted to its latest snapshot, {latest}.", volume.id);
        return Err(Error::invalid(text));
    }
    if volume.size != last.size {
        let text = "The volume size must be equal to the snapshot size.";
        return Err(Error::invalid(format!("Can't revert volume {}: {text}", volume.id)));
    }
    Ok(last)
}
