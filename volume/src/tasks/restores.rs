//! Restores. A backup is `restoring` from the first request until the last of its restores has ended.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, Record, Select, Write, execute};
use kodiak_service::queue::{Event, Task};
use kodiak_service::{Result, values};
use serde::{Deserialize, Serialize};

use super::backups::fill;
use super::{Backend, Step, settle, tell, whole};
use crate::drivers::Disk;
use crate::model::{Backup, BackupStatus, Reason, Volume, VolumeStatus};
use crate::store::{follow_attachments, undamaged};

/// Counts a restore, in the transaction that enqueues its job.
pub async fn begin_restore(db: &mut Connection, backup: &str) -> Result<()> {
    // The count starts again after an operator has reset the status, for example because a job was discarded.
    let sql = "UPDATE volume_backups SET restores = CASE WHEN status = $1 THEN restores + 1 ELSE 1 END, status = $1,
        updated_at = $2 WHERE id = $3";
    execute(db, sql, values![BackupStatus::Restoring, Timestamp::now(), backup]).await?;
    Ok(())
}

/// Records that a restore has ended, whether or not it succeeded. Returns false if the backup was deleted by force meanwhile.
/// The restore has then failed, because deleted chunks read as zeros.
pub(super) async fn end_restore(db: &mut Connection, backup: &str) -> Result<bool> {
    let sql = "UPDATE volume_backups SET restores = restores - 1 WHERE id = $1 AND restores > 0";
    execute(db, sql, values![backup]).await?;
    let sql = "UPDATE volume_backups SET status = $1, job = NULL, updated_at = $2
        WHERE id = $3 AND status = $4 AND restores = 0";
    let values = values![BackupStatus::Available, Timestamp::now(), backup, BackupStatus::Restoring];
    execute(db, sql, values).await?;
    Ok(Backup::get(db, backup).await?.is_some())
}

/// Ends the restores that a node of an older release has finished without counting them, once no restore can be running.
pub async fn end_uncounted_restores(db: &Database) -> Result<()> {
    let counted =
        Select::<Backup>::new().equal("status", BackupStatus::Restoring).and("restores > 0", values![]);
    if counted.first(&mut *db.read().await?).await?.is_none() {
        return Ok(());
    }
    let sql =
        "UPDATE volume_backups SET status = $1, job = NULL, restores = 0 WHERE status = $2 AND restores > 0
        AND NOT EXISTS (SELECT id FROM volumes WHERE status IN ($3, $4))";
    let values = values![
        BackupStatus::Available,
        BackupStatus::Restoring,
        VolumeStatus::Creating,
        VolumeStatus::RestoringBackup
    ];
    let mut db = db.write().await?;
    execute(&mut db, sql, values).await?;
    Ok(db.commit().await?)
}

/// Sets a volume's status at the end of a restore or revert. After a failure, an undamaged volume keeps its mark.
pub(super) async fn end_overwrite(
    db: &mut Write,
    volume: &str,
    from: VolumeStatus,
    to: VolumeStatus,
) -> Result<()> {
    let keeps_mark = to != VolumeStatus::Available && undamaged::is_marked(db, volume).await?;
    if settle(db, volume, (from, to)).await? && keeps_mark {
        undamaged::mark(db, volume).await?;
    }
    follow_attachments(db, volume).await
}

/// Writes a backup to a volume that is there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreBackup {
    /// Which.
    pub backup: String,
    /// Its bytes.
    pub manifest: String,
    /// The volume.
    pub volume: String,
    /// Of the volume, GiB.
    pub size: i64,
    /// What the backup's bytes are encrypted with, sealed.
    #[serde(default)]
    pub key: Option<String>,
    /// What its chunks are sealed with beside that.
    #[serde(default)]
    pub seal: Option<String>,
    /// The request that asked for it.
    pub request: String,
}

impl Task for RestoreBackup {
    const NAME: &'static str = "backup.restore";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        // The volume keeps its contents unless the backup can replace them.
        backend.chunks.check_complete(&self.manifest).await?;
        backend.chunks.read(&self.manifest).await?;
        backend.seal(self.seal.as_deref())?;
        // A server that was late to start would go on with the old bytes.
        backend.exports.stop(&self.volume).await?;
        undamaged::unmark(&backend.db, &self.volume).await?;
        let size = whole(self.size, self.key.is_some());
        let bytes = (size, &*self.manifest, self.seal.as_deref());
        fill(backend, &Disk::Volume(self.volume.clone()), bytes).await
    }

    /// It may not have begun: then the volume still holds what it held.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        if matches!(event, Event::Acted(_) | Event::Undone(_)) {
            return Ok(());
        }
        let is_complete = end_restore(db, &self.backup).await? && event == Event::Done;
        let status = if is_complete { VolumeStatus::Available } else { VolumeStatus::ErrorRestoring };
        end_overwrite(db, &self.volume, VolumeStatus::RestoringBackup, status).await?;
        if !is_complete {
            return tell::<Backup>(db, Reason::Restore, (&self.backup, &self.request, event.lacked_room()))
                .await;
        }
        let Some(mut volume) = Volume::get(db, &self.volume).await? else { return Ok(()) };
        volume.sealed_key.clone_from(&self.key);
        if let Some(backup) = Backup::get(db, &self.backup).await? {
            backup.original().restore_to(&mut volume);
        }
        volume.update(db).await.map(drop)
    }
}
