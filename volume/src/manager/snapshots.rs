//! Snapshots.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, Write};
use kodiak_service::{Error, Result};

use super::volumes::not_frozen;
use super::{Volumes, Who, again, quotas};
use crate::model::{Original, Snapshot, SnapshotStatus, Volume, VolumeStatus, new_id, topic};
use crate::tasks::{DeleteSnapshots, MakeSnapshots, NewSnapshot};

impl Volumes {
    /// Begins to make a snapshot of a volume, which others may use meanwhile if `used` says so.
    pub async fn snapshot(
        &self,
        db: &mut Write,
        (who, used): (&Who, bool),
        (seen, name, description, metadata): (&Volume, Option<String>, Option<String>, Attributes),
    ) -> Result<Snapshot> {
        let volume = again(db, seen).await?;
        let right =
            volume.status == VolumeStatus::Available || (used && volume.status == VolumeStatus::InUse);
        let Some(host) = volume.host.clone().filter(|_| right) else {
            return Err(Error::invalid(format!(
                "Invalid volume: Volume {} status must be available{}, but current status is: {}.",
                volume.id,
                if used { " or in-use" } else { "" },
                volume.status
            )));
        };
        not_frozen(db, Some(&host)).await?;
        quotas::check_each(db, who.project_or(&volume.project_id), "snapshots", &[&volume]).await?;
        let mut snapshot = new_snapshot(&volume, (who, &host), (name, description, metadata));
        let new = NewSnapshot { id: snapshot.id.clone(), volume: volume.id, size: volume.size };
        let task = MakeSnapshots { snapshots: vec![new], group_snapshot: None, request: who.request.clone() };
        snapshot.job = Some(self.queue.cast(db, &topic(&host), &task)?);
        snapshot.insert(db).await?;
        Ok(snapshot)
    }

    /// Begins to take a snapshot away.
    pub async fn delete_snapshot(&self, seen: &Snapshot, (who, force): (&Who, bool)) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut snapshot = again(&mut db, seen).await?;
        let right = force || matches!(snapshot.status, SnapshotStatus::Available | SnapshotStatus::Error);
        if !right || snapshot.group_snapshot_id.is_some() {
            return Err(Error::invalid(format!(
                "Invalid snapshot: Snapshot {} is {}. It must be available or in error, and must not be part of a group.",
                snapshot.id, snapshot.status
            )));
        }
        not_frozen(&mut db, Some(&snapshot.host)).await?;
        if let Some(job) = &snapshot.job {
            self.queue.cancel(&mut db, job).await?;
        }
        let task = DeleteSnapshots {
            snapshots: vec![snapshot.id.clone()],
            group_snapshot: None,
            request: who.request.clone(),
        };
        snapshot.job = Some(self.queue.cast(&mut db, &topic(&snapshot.host), &task)?);
        snapshot.status = SnapshotStatus::Deleting;
        snapshot.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// Whether a volume has snapshots.
    pub async fn has_snapshots(&self, volume: &str) -> Result<bool> {
        let of = Select::<Snapshot>::new().equal("volume_id", volume);
        Ok(of.first(&mut *self.db.read().await?).await?.is_some())
    }
}

/// A snapshot that is being made.
pub(super) fn new_snapshot(
    volume: &Volume,
    (who, host): (&Who, &str),
    (name, description, metadata): (Option<String>, Option<String>, Attributes),
) -> Snapshot {
    Snapshot {
        id: new_id(),
        project_id: who.project_or(&volume.project_id).to_owned(),
        user_id: who.user.clone(),
        volume_id: volume.id.clone(),
        name,
        description,
        size: volume.size,
        status: SnapshotStatus::Creating,
        progress: None,
        host: host.to_owned(),
        group_snapshot_id: None,
        metadata,
        sealed_key: volume.sealed_key.clone(),
        source: Original::of(volume),
        job: None,
        created_at: Timestamp::now(),
        updated_at: None,
    }
}
