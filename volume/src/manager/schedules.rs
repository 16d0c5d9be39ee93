//! Backups that nobody asks for each time.

use std::collections::BTreeMap;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::{Error, Result, values};
use serde_json::Value;
use uuid::Builder;

use super::{NewBackup, Volumes, Who};
use crate::model::{
    Backup, BackupStatus, COMMON_SCHEDULE, CONTAINER, CONTAINER_OF_TYPE, Made, Message, Reason, SCHEDULE,
    SCHEDULE_OF_TYPE, SCHEDULED, Schedule, Volume, VolumeStatus, VolumeType, has_schedule, is_scheduled,
    schedule_of,
};

/// Precedes the reason in the message about a stopped schedule.
pub(super) const STOPPED_PREFIX: &str = "scheduled backup:";
/// A backup may wait this long for a busy volume before the schedule counts as stopped.
const GRACE: Duration = Duration::from_secs(6 * 3600);

/// The messages about schedules that were stopped at the last check.
pub(super) async fn stop_messages(db: &mut Connection) -> Result<Vec<Message>> {
    let messages = Select::<Message>::new().equal("event_id", Reason::Schedule.event_id()).all(db).await?;
    Ok(messages)
}

impl Who {
    /// Removes an inherited schedule that the caller could not have set. A refusal would keep the caller from the data.
    pub(super) fn limit_schedule(&self, volume: &mut Volume) {
        if !self.may_schedule && has_schedule(&volume.metadata) {
            volume.metadata.remove(SCHEDULE);
            volume.metadata.remove(COMMON_SCHEDULE);
        }
    }
}

impl Volumes {
    /// Backs up the volumes whose schedules say so, and takes away the backups that these keep no longer. Any number of
    /// processes may do it side by side.
    pub(super) async fn back_up_by_schedule(&self, now: Timestamp) -> Result<()> {
        let having = |name: &str| values![format!("%\"{name}\"%")];
        let mut db = self.db.read().await?;
        let either_key = values![format!("%{SCHEDULE}\"%")];
        let own = Select::<Volume>::new().and("metadata LIKE ?", either_key).all(&mut db).await?;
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
            let others = volumes.into_iter().filter(|volume| schedule_of(&volume.metadata).is_none());
            wanted.extend(others.map(|volume| (volume, wish.clone())));
        }
        drop(db);
        wanted.extend(own.into_iter().filter_map(|volume| {
            let said = |name| volume.metadata.get(name)?.as_str().map(ToOwned::to_owned);
            let wish =
                Wish { schedule: schedule_of(&volume.metadata)?.to_owned(), container: said(CONTAINER) };
            Some((volume, wish))
        }));
        // A volume that was never placed has no data.
        wanted.retain(|(volume, _)| volume.host.is_some());
        let mut stopped = BTreeMap::new();
        for (volume, wish) in wanted {
            if let Err(error) = self.follow(&volume, wish, now).await {
                tracing::warn!(%error, volume = volume.id, "failed to apply backup schedule");
                let mut message = Reason::Schedule.message(&volume.project_id, &volume.id, "");
                if error.status().is_client_error() {
                    message.user_message = format!("{STOPPED_PREFIX}{error}");
                }
                stopped.insert(volume.id, message);
            }
        }
        self.replace_stop_messages(stopped).await
    }

    /// Leaves exactly one message for each stopped schedule. `stopped` is by volume ID.
    async fn replace_stop_messages(&self, mut stopped: BTreeMap<String, Message>) -> Result<()> {
        if stopped.is_empty() && stop_messages(&mut *self.db.read().await?).await?.is_empty() {
            return Ok(());
        }

        let mut db = self.db.write().await?;
        for old in stop_messages(&mut db).await? {
            let new = stopped.get(&old.resource_id);
            if new.is_some_and(|new| new.user_message == old.user_message && new.project_id == old.project_id)
            {
                stopped.remove(&old.resource_id);
            } else {
                Message::delete(&mut db, &old.id).await?;
            }
        }
        for message in stopped.into_values() {
            message.insert(&mut db).await?;
        }
        Ok(db.commit().await?)
    }

    /// Fails if the schedule creates no backups.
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
            return if wish.schedule == "none" { Ok(()) } else { check_last(&backups) };
        }
        // Failed attempts have no data, but would use up the quota. The newest one stays as the report.
        let has_failed = |backup: &&Backup| backup.status == BackupStatus::Error && backup.manifest.is_none();
        for failed in backups.iter().filter(has_failed).rev().skip(1) {
            self.delete_backup(failed, false).await?;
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
        let spare_quota = self.check_share(volume, &new.metadata, volume.size).await;
        match self.begin_backup(&who, (volume, None), new, spare_quota).await {
            // After a conflict, another process has started this backup.
            Ok(_) | Err(Error::Conflict(_)) => check_last(&backups),
            Err(error) => {
                let Some(current) = Volume::get(&mut *self.db.read().await?, &volume.id).await? else {
                    return Ok(());
                };
                let is_idle = matches!(
                    current.status,
                    VolumeStatus::Available | VolumeStatus::InUse | VolumeStatus::Error
                );
                let last = backups.last().map_or(volume.created_at, |backup| backup.created_at);
                let deadline = now.before(GRACE);
                let is_overdue =
                    last < deadline && schedule.is_due(&[Made::new(String::new(), last, None)], deadline);
                if is_idle || is_overdue { Err(error) } else { check_last(&backups) }
            }
        }
    }
}

/// Fails if the newest backup that has ended is in error. `backups` has the oldest first.
fn check_last(backups: &[Backup]) -> Result<()> {
    match backups.iter().rfind(|backup| backup.status != BackupStatus::Creating) {
        Some(backup) if backup.status == BackupStatus::Error => {
            Err(Error::Conflict(format!("Backup {} has failed.", backup.id)))
        }
        _ => Ok(()),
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
