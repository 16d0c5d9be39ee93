//! Making, growing, turning back and deleting volumes.

use kodiak_service::Result;
use kodiak_service::db::{Record, Write, execute};
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::values;
use serde::{Deserialize, Serialize};

use super::backups::fill;
use super::restores::{end_overwrite, end_restore};
use super::{Backend, Picture, Step, bytes, images, moves, settle, settle_group, tell, whole};
use crate::drivers::{Disk, clear_from};
use crate::model::{Group, GroupStatus, Original, Reason, Snapshot, SnapshotStatus, Volume, VolumeStatus};
use crate::store::undamaged;

/// A volume that is to be made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewVolume {
    /// Its row is there already.
    pub id: String,
    /// In GiB.
    pub size: i64,
    /// What its first bytes are; nothing: zeros.
    pub from: Option<Origin>,
    /// What its bytes are encrypted with, sealed.
    #[serde(default)]
    pub key: Option<String>,
    /// The backup that is `restoring` until the task ends.
    #[serde(default)]
    pub backup: Option<String>,
}

/// Bytes that a volume is made of.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    /// Those of another disk of the back end.
    Disk(Disk),
    /// Those of a backup, by its manifest.
    Backup(String),
    /// Those of a backup whose chunks are sealed: its manifest, and with what, sealed itself.
    Sealed(String, String),
    /// Those of an image.
    Image(Picture),
}

/// Makes volumes, all or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MakeVolumes {
    /// Which.
    pub volumes: Vec<NewVolume>,
    /// The group that they are made for.
    pub group: Option<String>,
    /// The request that asked for it.
    pub request: String,
}

impl Task for MakeVolumes {
    const NAME: &'static str = "volume.make";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        for NewVolume { id, size, from, key, .. } in &self.volumes {
            let (disk, key) = (Disk::Volume(id.clone()), key.as_deref());
            match from {
                // Copies and backups of what is encrypted are so too, with the same key.
                Some(Origin::Disk(from)) => {
                    backend.copy(from, &disk, *size).await?;
                    if key.is_some() {
                        backend.driver.resize(&disk, whole(*size, true)).await?;
                    }
                }
                Some(Origin::Image(image)) => images::fill(backend, id, (*size, image, key)).await?,
                Some(Origin::Backup(manifest)) => {
                    fill(backend, &disk, (whole(*size, key.is_some()), manifest, None)).await?;
                }
                Some(Origin::Sealed(manifest, seal)) => {
                    fill(backend, &disk, (whole(*size, key.is_some()), manifest, Some(seal))).await?;
                }
                None => backend.create(&disk, (bytes(*size), key)).await?,
            }
        }
        Ok(())
    }

    async fn undo(&mut self, _: Step, backend: &Backend) -> Result<()> {
        for volume in &self.volumes {
            backend.driver.delete(&Disk::Volume(volume.id.clone())).await?;
        }
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let (status, group) = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => (VolumeStatus::Available, GroupStatus::Available),
            Event::Failed(_) => (VolumeStatus::Error, GroupStatus::Error),
        };
        for volume in &self.volumes {
            let has_source = match &volume.backup {
                Some(backup) => end_restore(db, backup).await?,
                None => true,
            };
            let status = if has_source { status } else { VolumeStatus::Error };
            let changed = settle(db, &volume.id, (VolumeStatus::Creating, status)).await?;
            if changed && status == VolumeStatus::Error {
                tell::<Volume>(db, Reason::Create, (&volume.id, &self.request, event.lacked_room())).await?;
            }
        }
        settle_group::<Group>(db, self.group.as_deref(), group).await
    }
}

/// Takes volumes away, with snapshots of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeleteVolumes {
    /// Which.
    pub volumes: Vec<String>,
    /// And which snapshots.
    pub snapshots: Vec<String>,
    /// The group that goes with them.
    pub group: Option<String>,
}

impl Task for DeleteVolumes {
    const NAME: &'static str = "volume.delete";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        for snapshot in &self.snapshots {
            backend.driver.delete(&Disk::Snapshot(snapshot.clone())).await?;
        }
        for volume in &self.volumes {
            backend.exports.stop(volume).await?;
            backend.driver.delete(&Disk::Volume(volume.clone())).await?;
        }
        Ok(())
    }

    /// What is deleted stays so: whoever asks again deletes the rest.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        match event {
            Event::Acted(_) | Event::Undone(_) => {}
            Event::Done => {
                for snapshot in &self.snapshots {
                    execute(db, "DELETE FROM volume_snapshots WHERE id = $1", values![snapshot]).await?;
                }
                for volume in &self.volumes {
                    moves::arrive(db, volume).await?;
                    Volume::delete(db, volume).await?;
                    execute(db, "DELETE FROM volume_attachments WHERE volume_id = $1", values![volume])
                        .await?;
                    let sql = "DELETE FROM volume_transfers WHERE volume_id = $1 AND accepted = 0";
                    execute(db, sql, values![volume]).await?;
                }
                if let Some(group) = &self.group {
                    Group::delete(db, group).await?;
                }
            }
            Event::Failed(_) => {
                for snapshot in &self.snapshots {
                    let sql = "UPDATE volume_snapshots SET status = $1, job = NULL WHERE id = $2";
                    execute(db, sql, values![SnapshotStatus::ErrorDeleting, snapshot]).await?;
                }
                for volume in &self.volumes {
                    settle(db, volume, (VolumeStatus::Deleting, VolumeStatus::ErrorDeleting)).await?;
                }
                settle_group::<Group>(db, self.group.as_deref(), GroupStatus::ErrorDeleting).await?;
            }
        }
        Ok(())
    }
}

/// Makes a volume larger. Its clients see the new size when they reconnect, and never before it is certain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExtendVolume {
    /// Which.
    pub volume: String,
    /// From how many GiB to how many.
    pub sizes: (i64, i64),
    /// Whether somebody uses it.
    pub used: bool,
    /// Whether its bytes are encrypted where they lie.
    #[serde(default)]
    pub encrypted: bool,
    /// The request that asked for it.
    pub request: String,
    /// Where the new space begins, if an older release started the job and may have resized the disk without clearing it.
    #[serde(default)]
    pub measured: u64,
}

/// The steps of [`ExtendVolume`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum ExtendStep {
    /// Does nothing. Jobs of older releases name it.
    Measure,
    /// Resizes the disk and clears the new space.
    Work,
}

impl Task for ExtendVolume {
    const NAME: &'static str = "volume.extend";
    const STEPS: &'static [ExtendStep] = &[ExtendStep::Measure, ExtendStep::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = ExtendStep;
    type Service = Backend;

    async fn act(&mut self, step: ExtendStep, backend: &Backend) -> Result<()> {
        let disk = Disk::Volume(self.volume.clone());
        match step {
            ExtendStep::Measure => {}
            ExtendStep::Work => {
                backend.driver.resize(&disk, whole(self.sizes.1, self.encrypted)).await?;
                if self.measured > 0 {
                    let old_end = self.measured.max(whole(self.sizes.0, self.encrypted));
                    clear_from(&*backend.driver.open(&disk).await?, old_end).await?;
                }
            }
        }
        Ok(())
    }

    async fn undo(&mut self, step: ExtendStep, backend: &Backend) -> Result<()> {
        if step == ExtendStep::Measure {
            return Ok(());
        }
        // Nobody has seen what is behind the old end, so it holds nothing.
        let size = whole(self.sizes.0, self.encrypted);
        backend.driver.resize(&Disk::Volume(self.volume.clone()), size).await
    }

    async fn record(&self, event: Event<'_, ExtendStep>, db: &mut Write) -> Result<()> {
        let before = if self.used { VolumeStatus::InUse } else { VolumeStatus::Available };
        let (status, size) = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => (before, self.sizes.1),
            Event::Failed(_) => (VolumeStatus::ErrorExtending, self.sizes.0),
        };
        execute(db, "UPDATE volumes SET size = $1 WHERE id = $2", values![size, self.volume]).await?;
        let changed = settle(db, &self.volume, (VolumeStatus::Extending, status)).await?;
        if changed && status == VolumeStatus::ErrorExtending {
            tell::<Volume>(db, Reason::Extend, (&self.volume, &self.request, event.lacked_room())).await?;
        }
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, ExtendStep>, db: &mut Write, queue: &Queue) -> Result<()> {
        if event == Event::Done {
            super::RenewExport::enqueue(db, queue, &self.volume).await?;
        }
        Ok(())
    }
}

/// Makes a volume what it was when a snapshot was made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RevertVolume {
    /// Which.
    pub volume: String,
    /// The snapshot.
    pub snapshot: String,
    /// Of the volume, in GiB. The snapshot may be smaller.
    pub size: i64,
    /// What the snapshot's bytes are encrypted with, sealed.
    #[serde(default)]
    pub key: Option<String>,
}

impl Task for RevertVolume {
    const NAME: &'static str = "volume.revert";
    const STEPS: &'static [Step] = &[Step::Work];
    const DEADLINE: std::time::Duration = super::LONGEST;

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        // A server that was late to start would go on with the old bytes.
        backend.exports.stop(&self.volume).await?;
        let (from, to) = (Disk::Snapshot(self.snapshot.clone()), Disk::Volume(self.volume.clone()));
        let size = whole(self.size, self.key.is_some());
        let was_undamaged = undamaged::unmark(&backend.db, &self.volume).await?;
        let copied = backend.driver.copy(&from, &to, size).await;

        // Some drivers remove the old disk before they rename the copy.
        if copied.is_err()
            && was_undamaged
            && backend.driver.copies_aside()
            && backend.driver.open(&to).await.is_ok_and(|it| it.size() >= size)
        {
            let mut db = backend.db.write().await?;
            let volume = Volume::get(&mut db, &self.volume).await?;
            // If the copy is in place after all, the volume's key must still open it.
            if volume.is_some_and(|it| it.status == VolumeStatus::Reverting && it.sealed_key == self.key) {
                undamaged::mark(&mut db, &self.volume).await?;
            }
            db.commit().await?;
        }
        copied
    }

    /// The volume is whole either way: what it was, or what it was to become.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let status = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => VolumeStatus::Available,
            Event::Failed(_) => VolumeStatus::Error,
        };
        end_overwrite(db, &self.volume, VolumeStatus::Reverting, status).await?;
        if status == VolumeStatus::Error {
            let request = kodiak_service::request::id().unwrap_or_default();
            tell::<Volume>(db, Reason::Revert, (&self.volume, &request, event.lacked_room())).await?;
        }
        if status == VolumeStatus::Available
            && let Some(mut volume) = Volume::get(db, &self.volume).await?
        {
            volume.sealed_key.clone_from(&self.key);
            if let Some(snapshot) = Snapshot::get(db, &self.snapshot).await? {
                Original::of_snapshot(&snapshot, &volume).apply_boot_attributes(&mut volume);
            }
            volume.update(db).await?;
        }
        let sql = "UPDATE volume_snapshots SET status = $1, job = NULL WHERE id = $2 AND status = $3";
        let values = values![SnapshotStatus::Available, self.snapshot, SnapshotStatus::Restoring];
        execute(db, sql, values).await?;
        Ok(())
    }
}
