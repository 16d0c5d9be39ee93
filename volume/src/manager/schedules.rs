//! Backups that nobody asks for each time.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Select;
use kodiak_service::{Error, Result, values};
use serde_json::Value;
use uuid::Builder;

use super::{NewBackup, Volumes, Who};
use crate::model::{
    Backup, BackupStatus, CONTAINER, CONTAINER_OF_TYPE, Made, SCHEDULE, SCHEDULE_OF_TYPE, SCHEDULED,
    Schedule, Volume, VolumeType, has_schedule, is_scheduled,
};

impl Who {
    /// Removes an inherited schedule that the caller could not have set. A refusal would keep the caller from the data.
    pub(super) fn limit_schedule(&self, volume: &mut Volume) {
        if !self.may_schedule && has_schedule(&volume.metadata) {
            volume.metadata.remove(SCHEDULE);
        }
    }
}

impl Volumes {
    /// Backs up the volumes whose schedules say so, and takes away the backups that these keep no longer. Any number of
    /// processes may do it side by side.
    pub(super) async fn back_up_by_schedule(&self, now: Timestamp) -> Result<()> {
        let having = |name: &str| values![format!("%\"{name}\"%")];
        let mut db = self.db.read().await?;
        let own = Select::<Volume>::new().and("metadata LIKE ?", having(SCHEDULE)).all(&mut db).await?;
        let types = Select::<VolumeType>::new()
            .and("extra_specs LIKE ?", having(SCHEDULE_OF_TYPE))
            .all(&mut db)
            .await?;
        let mut wanted: Vec<(Volume, Wish)> = Vec::new();
        for kind in types {
            let volumes = Select::<Volume>::new().equal("volume_type_id", &kind.id).all(&mut db).await?;
            let wish = Wish {
                schedule: kind.spec(SCHEDULE_OF_TYPE).unwrap_or("none").to_owned(),
                container: kind.spec(CONTAINER_OF_TYPE).map(ToOwned::to_owned),
            };
            let others = volumes.into_iter().filter(|volume| !volume.metadata.contains_key(SCHEDULE));
            wanted.extend(others.map(|volume| (volume, wish.clone())));
        }
        drop(db);
        wanted.extend(own.into_iter().filter_map(|volume| {
            let said = |name| volume.metadata.get(name)?.as_str().map(ToOwned::to_owned);
            let wish = Wish { schedule: said(SCHEDULE)?, container: said(CONTAINER) };
            Some((volume, wish))
        }));
        for (volume, wish) in wanted {
            if let Err(error) = self.follow(&volume, wish, now).await {
                tracing::warn!(%error, volume = volume.id, "failed to apply backup schedule");
            }
        }
        Ok(())
    }

    async fn follow(&self, volume: &Volume, wish: Wish, now: Timestamp) -> Result<()> {
        let schedule: Schedule = wish.schedule.parse()?;
        let pattern = format!("%\"{SCHEDULED}\"%");
        let backups =
            Select::<Backup>::new().equal("volume_id", &volume.id).and("metadata LIKE ?", values![pattern]);
        let mut backups = backups.order("created_at, id".into()).all(&mut *self.db.read().await?).await?;
        // The id must differ from those of every owner's backups.
        let next_id = id_after(volume, &backups);
        // The pattern also matches other metadata. An operator's or a previous owner's backups are not this schedule's.
        backups.retain(|backup| backup.project_id == volume.project_id && is_scheduled(&backup.metadata));
        let made: Vec<Made> = backups.iter().map(made).collect();
        for spare in schedule.spare(&made) {
            // One that is being restored expires at a later check.
            let expires = |backup: &&Backup| backup.id == spare && backup.status != BackupStatus::Restoring;
            if let Some(backup) = backups.iter().find(expires) {
                self.delete_backup(backup, false).await?;
            }
        }
        if !schedule.is_due(&made, now) {
            return Ok(());
        }
        let name = volume.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&volume.id);
        let who = Who {
            project: volume.project_id.clone(),
            user: volume.user_id.clone(),
            request: String::new(),
            may_schedule: false,
        };
        let new = NewBackup {
            // Whoever else thinks so at this moment makes the same one, and is refused.
            id: Some(next_id),
            name: Some(format!("{name} {}", &now.to_string()[..16])),
            container: wish.container,
            force: true,
            metadata: [(SCHEDULED.to_owned(), Value::from("true"))].into_iter().collect(),
            ..NewBackup::default()
        };
        match self.back_up(&who, (volume, None), new).await {
            // Somebody else was quicker, or the volume is doing something: the next look is soon.
            Err(Error::Conflict(_) | Error::Invalid(_)) => Ok(()),
            done => done.map(drop),
        }
    }
}

/// What somebody wants for a volume.
#[derive(Clone)]
struct Wish {
    schedule: String,
    /// Where backups go, if not where they usually do.
    container: Option<String>,
}

fn made(backup: &Backup) -> Made {
    let good = match backup.status {
        BackupStatus::Available | BackupStatus::Restoring => Some(true),
        BackupStatus::Error | BackupStatus::ErrorDeleting => Some(false),
        BackupStatus::Creating | BackupStatus::Deleting => None,
    };
    Made::new(backup.id.clone(), backup.created_at, good)
}

/// The id of the backup that comes after these.
fn id_after(volume: &Volume, backups: &[Backup]) -> String {
    let last = backups.iter().max_by_key(|backup| backup.created_at).map_or("", |backup| &backup.id);
    let digest = blake3::hash(format!("{} {last}", volume.id).as_bytes());
    let bytes = digest.as_bytes().first_chunk().copied().unwrap_or_default();
    Builder::from_random_bytes(bytes).into_uuid().to_string()
}
