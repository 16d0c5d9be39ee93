//! Backups: of what, to where, and what remains of them.

use kodiak_service::body::Attributes;
use kodiak_service::chunks;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};

use super::keys::same;
use super::records::{promise, withdraw};
use super::revert::Requester;
use super::volumes::{Source, Wanted, not_copied};
use super::{Hints, Volumes, Who, again, get};
use crate::drivers::Disk;
use crate::model::{
    Backup, BackupStatus, Original, RESTORED_PREFIX, Service, ServiceKind, Snapshot, SnapshotStatus, Volume,
    VolumeStatus, new_id, topic,
};
use crate::store::undamaged;
use crate::tasks::{CopyBackup, MakeBackup, Place, RestoreBackup, begin_restore};

/// What the container of a backup is called if nobody says so. Its name is all that there is of it.
const CONTAINER: &str = "volumebackups";
/// The name in a backup's metadata by which somebody asks that it is encrypted, with `true`.
const ENCRYPTED: &str = "encrypted";

/// What somebody wants a backup to be.
#[derive(Clone, Debug, Default)]
pub struct NewBackup {
    /// Its id, if whoever makes it has chosen one.
    pub id: Option<String>,
    /// Its name.
    pub name: Option<String>,
    /// What it is for.
    pub description: Option<String>,
    /// A store elsewhere, where its bytes go, or a container of the project's, where its record goes.
    pub container: Option<String>,
    /// Where it is to be; none: where the volume is.
    pub zone: Option<String>,
    /// Whether only changes are wanted.
    pub incremental: bool,
    /// Whether the volume may be used meanwhile.
    pub force: bool,
    /// What is kept with it.
    pub metadata: Attributes,
}

/// A backup as an operator keeps it elsewhere.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupRecord {
    /// The id, which the imported one has too.
    pub id: String,
    /// Whose it is.
    pub project_id: String,
    /// Who made it.
    pub user_id: String,
    /// Of what.
    pub volume_id: String,
    /// Its name.
    pub name: Option<String>,
    /// What it is for.
    pub description: Option<String>,
    /// In GiB.
    pub size: i64,
    /// Its bytes.
    pub manifest: String,
    /// Their key, sealed: only this cloud can use it.
    #[serde(default)]
    pub sealed_key: Option<String>,
    /// Where its bytes are.
    #[serde(default)]
    pub place: Place,
    /// What says there which they are, to a cloud that does not know the manifest.
    #[serde(default)]
    pub inventory: Option<String>,
    /// What the volume was like.
    pub source: Attributes,
    /// What its owner keeps with it.
    pub metadata: Attributes,
    /// When its volume was as it is.
    pub data_timestamp: Timestamp,
    /// The snapshot that it was made of.
    #[serde(default)]
    pub snapshot_id: Option<String>,
    /// Whether it was requested as an incremental backup.
    #[serde(default)]
    pub incremental: bool,
    /// The container that was named for it.
    #[serde(default)]
    pub container: Option<String>,
}

impl Volumes {
    /// Begins to make a backup of a volume, or of a snapshot of it.
    ///
    /// The backup belongs to the caller's project, as in Cinder, so a tenant cannot delete an operator's backup. One
    /// requested with a system-scoped token belongs to no project: only administrators see it, and it has no quota.
    pub async fn back_up(
        &self,
        who: &Who,
        source: (&Volume, Option<&Snapshot>),
        new: NewBackup,
    ) -> Result<Backup> {
        self.begin_backup(who, source, new, Ok(())).await
    }

    /// `spare_quota` is the result of [`Volumes::check_spare_quota`] or [`Volumes::check_share`]. An invalid request is
    /// reported before it.
    pub(crate) async fn begin_backup(
        &self,
        who: &Who,
        (seen, snapshot): (&Volume, Option<&Snapshot>),
        new: NewBackup,
        spare_quota: Result<()>,
    ) -> Result<Backup> {
        let mut db = self.db.write().await?;
        let volume = again(&mut db, seen).await?;
        let used = snapshot.is_none() && volume.status == VolumeStatus::InUse;
        if snapshot.is_none() {
            check_status(&volume, new.force)?;
        }
        if new.incremental {
            has_one_before(&mut db, &volume.id, &who.project).await?;
        }
        let size = snapshot.map_or(volume.size, |snapshot| snapshot.size);
        let has_project = !who.project.is_empty();
        if has_project {
            spare_quota?;
            super::schedule_quota::admit(&mut db, &who.project, &new.metadata, size).await?;
        }
        let unplaced = || Error::invalid(format!("Invalid volume: Volume {} has no backend.", volume.id));
        let host = volume.host.clone().ok_or_else(unplaced)?;
        let now = Timestamp::now();
        let is_named = new.container.is_some();
        let container = new.container.unwrap_or_else(|| CONTAINER.into());
        let place = self.place_of(&mut db, (&who.project, &container), &new.metadata).await?;
        let mut backup = Backup {
            id: new.id.unwrap_or_else(new_id),
            project_id: who.project.clone(),
            user_id: who.user.clone(),
            volume_id: volume.id.clone(),
            snapshot_id: snapshot.map(|snapshot| snapshot.id.clone()),
            incremental: new.incremental,
            name: new.name,
            description: new.description,
            size,
            status: BackupStatus::Creating,
            availability_zone: zone_of(&mut db, new.zone, &volume).await?,
            host: host.clone(),
            container,
            manifest: None,
            sealed_key: snapshot.map_or(&volume.sealed_key, |snapshot| &snapshot.sealed_key).clone(),
            seal: place.seal.clone(),
            source: snapshot
                .map_or_else(|| (&volume).into(), |it| Original::of_snapshot(it, &volume))
                .stored(),
            fail_reason: None,
            metadata: new.metadata,
            job: None,
            data_timestamp: snapshot.map_or(now, |snapshot| snapshot.created_at),
            created_at: now,
            updated_at: None,
        };
        let of = match snapshot {
            Some(snapshot) => Disk::Snapshot(snapshot.id.clone()),
            None => Disk::Volume(volume.id.clone()),
        };
        let has_record = is_named && has_project && place.store.is_none();
        let mut task = MakeBackup::new(&backup, (of, used), place, &who.request);
        task.last = last_of(&mut db, &backup).await?;
        let job = self.queue.cast(&mut db, &topic(&host), &task)?;
        backup.job = Some(job.clone());
        backup.insert(&mut db).await?;
        if has_record {
            promise(&mut db, &backup).await?;
        }
        back_up_from(&mut db, (volume, snapshot), job).await?;
        db.commit().await?;
        Ok(backup)
    }

    /// Where a backup goes. What leaves this cloud is sealed.
    async fn place_of(
        &self,
        db: &mut Connection,
        (project, container): (&str, &str),
        metadata: &Attributes,
    ) -> Result<Place> {
        let store = self.elsewhere(container);
        let is_sealed = store.is_some() || metadata.get(ENCRYPTED).is_some_and(|asked| asked == "true");
        let seal = if is_sealed { Some(self.seal_of(db, project).await?) } else { None };
        Ok(Place { store, seal })
    }

    /// Refuses a container that is nearly the name of an external store, because its backups would stay in this cloud.
    pub(crate) fn check_container(&self, container: &str) -> Result<()> {
        let stores = self.chunks.stores();
        match stores.keys().find(|store| is_misspelling(container, store)) {
            Some(store) if !stores.contains_key(container) => Err(Error::invalid(format!(
                "The container {container:?} is nearly the external store {store}, and would keep the backup in this cloud. \
                 Use {store}, or a name that differs more."
            ))),
            _ => Ok(()),
        }
    }

    /// Applies [`Volumes::check_container`] to the extra specs of a volume type.
    pub(crate) fn check_container_of_type(&self, specs: &Attributes) -> Result<()> {
        let container = specs.get(crate::model::CONTAINER_OF_TYPE).and_then(|value| value.as_str());
        container.map_or(Ok(()), |container| self.check_container(container))
    }

    /// The store elsewhere that a container is.
    fn elsewhere(&self, container: &str) -> Option<String> {
        self.chunks.stores().contains_key(container).then(|| container.to_owned())
    }

    /// Begins to write a backup to a volume, or to a new one.
    pub async fn restore(
        &self,
        who: &Who,
        seen: &Backup,
        (volume, name): (Option<&Volume>, Option<String>),
    ) -> Result<Volume> {
        self.restore_for(Requester::User, who, seen, volume, name).await
    }

    pub(crate) async fn restore_for(
        &self,
        requester: Requester,
        who: &Who,
        seen: &Backup,
        volume: Option<&Volume>,
        name: Option<String>,
    ) -> Result<Volume> {
        let mut db = self.db.write().await?;
        let mut backup = again(&mut db, seen).await?;
        let manifest = backup.restorable_manifest()?;
        let Some(volume) = volume else {
            let wanted = Wanted {
                name: Some(name.unwrap_or_else(|| format!("{RESTORED_PREFIX}{}", backup.id))),
                description: backup.original().description.or_else(|| backup.description.clone()),
                size: None,
                kind: None,
                source: Source::Backup(backup),
                group: None,
                zone: None,
                hints: Hints::default(),
                metadata: Attributes::new(),
            };
            let volume = self.create(&mut db, who, &wanted).await?;
            db.commit().await?;
            return Ok(volume);
        };
        let mut volume = again(&mut db, volume).await?;
        // Whoever has a connection would go on with the bytes from before.
        let free = requester.may_overwrite(&volume) || volume.status == VolumeStatus::ErrorRestoring;
        if !free || volume.exported {
            return Err(Error::invalid("Invalid volume: Volume to be restored to must be available"));
        }
        if volume.size < backup.size {
            return Err(Error::invalid(format!(
                "Invalid volume: volume size {} is too small to restore backup of size {}.",
                volume.size, backup.size
            )));
        }
        same(backup.sealed_key.is_some(), volume.sealed_key.is_some())?;
        not_copied(&mut db, &volume.id).await?;
        let unplaced = || Error::invalid(format!("Invalid volume: Volume {} has no backend.", volume.id));
        let topic = volume.topic().ok_or_else(unplaced)?;
        let is_undamaged = undamaged::qualifies(&mut db, &volume).await?;
        let task = RestoreBackup {
            backup: backup.id.clone(),
            manifest,
            volume: volume.id.clone(),
            size: volume.size,
            key: backup.sealed_key.clone(),
            seal: backup.seal.clone(),
            request: who.request.clone(),
        };
        let job = self.queue.cast(&mut db, &topic, &task)?;
        (volume.status, volume.job) = (VolumeStatus::RestoringBackup, Some(job.clone()));
        volume.update(&mut db).await?;
        if is_undamaged {
            undamaged::mark(&mut db, &volume.id).await?;
        }
        backup.job = Some(job);
        backup.update(&mut db).await?;
        begin_restore(&mut db, &backup.id).await?;
        db.commit().await?;
        Ok(volume)
    }

    /// Takes a backup away, at once: others have what they need of it.
    pub async fn delete_backup(&self, seen: &Backup, force: bool) -> Result<()> {
        let mut db = self.db.write().await?;
        let backup = again(&mut db, seen).await?;
        if !force && !matches!(backup.status, BackupStatus::Available | BackupStatus::Error) {
            return Err(Error::invalid("Invalid backup: Backup status must be available or error"));
        }
        if let Some(job) = &backup.job {
            self.queue.cancel(&mut db, job).await?;
        }
        if let Some(manifest) = &backup.manifest {
            chunks::release(&mut db, manifest).await?;
        }
        Backup::delete(&mut db, &backup.id).await?;
        withdraw(&mut db, &backup.id).await?;
        Ok(db.commit().await?)
    }

    /// Begins to make a backup as a record says, which has the same id.
    pub async fn import_backup(&self, record: BackupRecord) -> Result<Backup> {
        let mut db = self.db.write().await?;
        if Backup::get(&mut db, &record.id).await?.is_some() {
            return Err(Error::invalid(format!("Invalid backup: Backup {} already exists.", record.id)));
        }
        let backends = Select::<Service>::new().equal("kind", ServiceKind::Volume).all(&mut db).await?;
        let backends = backends.into_iter().filter(Service::is_up);
        let backend = backends.max_by_key(|it| (it.machine() == self.settings.host, it.updated_at));
        let backend = backend.ok_or_else(|| Error::Unavailable("No volume backend is available.".into()))?;
        // In this cloud the recorded name may be that of an external store, which does not have the data.
        let named = record.container.filter(|name| self.elsewhere(name).is_none());
        let (backup, container) = (record.id.clone(), record.place.store.clone().or(named));
        let (manifest, place) = (record.manifest, record.place.clone());
        let inventory = record.inventory;
        let task = CopyBackup { backup, manifest, place, inventory, written: None };
        let backup = Backup {
            id: record.id,
            project_id: record.project_id,
            user_id: record.user_id,
            volume_id: record.volume_id,
            snapshot_id: record.snapshot_id,
            incremental: record.incremental,
            name: record.name,
            description: record.description,
            size: record.size,
            status: BackupStatus::Creating,
            availability_zone: backend.zone.clone(),
            host: backend.host.clone(),
            container: container.unwrap_or_else(|| CONTAINER.into()),
            manifest: None,
            sealed_key: record.sealed_key,
            seal: record.place.seal,
            source: record.source,
            fail_reason: None,
            metadata: record.metadata,
            job: Some(self.queue.cast(&mut db, &topic(&backend.host), &task)?),
            data_timestamp: record.data_timestamp,
            created_at: Timestamp::now(),
            updated_at: None,
        };
        backup.insert(&mut db).await?;
        db.commit().await?;
        Ok(backup)
    }

    /// What an operator keeps of a backup.
    pub async fn export_backup(&self, seen: &Backup) -> Result<BackupRecord> {
        let backup: Backup = get(&mut *self.db.read().await?, "backup", &seen.id).await?;
        backup.restorable_manifest()?;
        self.record_of(backup).await
    }

    /// That of one whose bytes are there.
    pub(super) async fn record_of(&self, backup: Backup) -> Result<BackupRecord> {
        let manifest =
            backup.manifest.ok_or_else(|| Error::invalid("Invalid backup: Backup has no data."))?;
        Ok(BackupRecord {
            inventory: Some(self.chunks.write_down(&manifest).await?),
            manifest,
            id: backup.id,
            project_id: backup.project_id,
            user_id: backup.user_id,
            volume_id: backup.volume_id,
            name: backup.name,
            description: backup.description,
            size: backup.size,
            sealed_key: backup.sealed_key,
            place: Place { store: self.elsewhere(&backup.container), seal: backup.seal },
            source: backup.source,
            metadata: backup.metadata,
            data_timestamp: backup.data_timestamp,
            snapshot_id: backup.snapshot_id,
            incremental: backup.incremental,
            container: Some(backup.container),
        })
    }
}

/// Refuses a volume that cannot be backed up in its current state.
fn check_status(volume: &Volume, force: bool) -> Result<()> {
    let text = match volume.status {
        VolumeStatus::Available => return Ok(()),
        VolumeStatus::InUse if force => return Ok(()),
        VolumeStatus::InUse => "Backing up an in-use volume must use the force flag.".to_owned(),
        status => format!("Volume {} is {status}.", volume.id),
    };
    Err(Error::invalid(format!("Invalid volume: {text}")))
}

/// Where a backup is said to be: its bytes are in the store, which has no zones.
async fn zone_of(db: &mut Connection, wanted: Option<String>, volume: &Volume) -> Result<String> {
    let Some(zone) = wanted else { return Ok(volume.availability_zone.clone()) };
    let services = Select::<Service>::new().equal("kind", ServiceKind::Backup).equal("zone", &zone);
    if services.all(db).await?.iter().any(Service::is_up) {
        return Ok(zone);
    }
    Err(Error::Unavailable(format!("Service cinder-backup could not be found in the zone {zone}.")))
}

/// Says of a snapshot, or of the volume itself, that it is being backed up.
async fn back_up_from(
    db: &mut Write,
    (mut volume, snapshot): (Volume, Option<&Snapshot>),
    job: String,
) -> Result<()> {
    match snapshot {
        Some(seen) => {
            let mut snapshot = again(db, seen).await?;
            if snapshot.status != SnapshotStatus::Available {
                let text = format!("Invalid snapshot: Snapshot {} is {}.", snapshot.id, snapshot.status);
                return Err(Error::invalid(text));
            }
            (snapshot.status, snapshot.job) = (SnapshotStatus::BackingUp, Some(job));
            snapshot.update(db).await?;
        }
        None => {
            (volume.status, volume.job) = (VolumeStatus::BackingUp, Some(job));
            volume.update(db).await?;
        }
    }
    Ok(())
}

/// Allows for case, punctuation, and one wrong letter, or two in a longer name.
fn is_misspelling(typed: &str, name: &str) -> bool {
    let letters = |text: &str| text.to_lowercase().replace(|it: char| !it.is_alphanumeric(), "");
    let name = letters(name);
    strsim::osa_distance(&letters(typed), &name) <= (name.len() / 3).min(2)
}

/// The bytes of the last backup of the same volume in the same container.
async fn last_of(db: &mut Connection, new: &Backup) -> Result<Option<String>> {
    let before =
        Select::<Backup>::new().equal("volume_id", &new.volume_id).equal("container", &new.container);
    let before = before.and("manifest IS NOT NULL", values![]).order("created_at DESC, id".into());
    Ok(before.first(db).await?.and_then(|backup| backup.manifest))
}

/// Refuses changes since a backup that there is not.
async fn has_one_before(db: &mut Connection, volume: &str, project: &str) -> Result<()> {
    let before = Select::<Backup>::new().equal("volume_id", volume).equal("project_id", project);
    let complete = values![BackupStatus::Available, BackupStatus::Restoring];
    match before.and("status IN (?, ?)", complete).first(db).await? {
        Some(_) => Ok(()),
        None => Err(Error::invalid("Invalid backup: No backups available to do an incremental backup.")),
    }
}
