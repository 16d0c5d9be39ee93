//! Volumes: from their creation to their end.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write, execute};
use kodiak_service::queue::Task;
use kodiak_service::{Error, Result, values};

use super::inherit::{inherit, type_of_snapshot};
use super::place::{Demand, Hints, choose, choose_near, may_be_in, room};
use super::relocate::current_pool;
use super::{Volumes, Who, again, get, quotas};
use crate::clients::Image;
use crate::model::{
    AttachStatus, Attachment, Backup, Group, GroupStatus, Reason, Service, Snapshot, SnapshotStatus, Volume,
    VolumeStatus, VolumeType, check_schedule, new_id, topic,
};
use crate::store;
use crate::tasks::{DeleteVolumes, ExtendVolume, MakeVolumes, NewVolume};

/// What the first bytes of a volume are.
#[derive(Clone, Debug)]
pub enum Source {
    /// Zeros.
    Nothing,
    /// Those of a snapshot.
    Snapshot(Snapshot),
    /// Those of a volume.
    Volume(Volume),
    /// Those of a backup.
    Backup(Backup),
    /// Those of an image.
    Image(Image),
}

impl Source {
    fn backup_id(&self) -> Option<String> {
        match self {
            Source::Backup(backup) => Some(backup.id.clone()),
            _ => None,
        }
    }
}

/// What somebody wants a volume to be.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Its name.
    pub name: Option<String>,
    /// What it is for.
    pub description: Option<String>,
    /// In GiB; nothing: as its source.
    pub size: Option<i64>,
    /// The type, by its id or name.
    pub kind: Option<String>,
    /// Its first bytes.
    pub source: Source,
    /// The group that it is to be in.
    pub group: Option<Group>,
    /// Where it is to be.
    pub zone: Option<String>,
    /// Near which others, and far from which.
    pub hints: Hints,
    /// What is kept with it.
    pub metadata: Attributes,
}

/// How a volume is to be deleted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delete {
    /// With its snapshots.
    pub cascade: bool,
    /// Whatever it is doing.
    pub force: bool,
}

impl Volumes {
    /// Begins to make a volume. There may be no place for it: then it is in error from the beginning, and its owner is told.
    pub async fn create(&self, db: &mut Write, who: &Who, wanted: &Wanted) -> Result<Volume> {
        let kind = self.kind_of(db, who, wanted).await?;
        let size = size_of(wanted)?;
        check_schedule(&wanted.metadata)?;
        let asked = [("volumes", 1), ("gigabytes", size), ("per_volume_gigabytes", size)];
        quotas::check(db, &who.project, &kind.id, &asked).await?;
        let (host, zone) =
            self.place(db, wanted, Demand { size, zone: wanted.zone.as_deref(), kind: &kind }).await?;
        let sealed_key = self.key_for(&kind, &wanted.source)?;
        let mut volume = Volume {
            id: new_id(),
            project_id: who.project.clone(),
            user_id: who.user.clone(),
            name: wanted.name.clone(),
            description: wanted.description.clone(),
            size,
            status: VolumeStatus::Creating,
            availability_zone: zone,
            multiattach: kind.multiattach(),
            volume_type_id: kind.id,
            host,
            snapshot_id: None,
            source_volid: None,
            group_id: wanted.group.as_ref().map(|group| group.id.clone()),
            bootable: false,
            readonly: None,
            exported: false,
            target_password: None,
            metadata: wanted.metadata.clone(),
            image_metadata: Attributes::new(),
            sealed_key,
            migration_status: None,
            job: None,
            created_at: Timestamp::now(),
            updated_at: None,
        };
        let from = inherit(db, &mut volume, &wanted.source).await?;
        who.limit_schedule(&mut volume);
        match volume.topic() {
            Some(topic) => {
                let (key, backup) = (volume.sealed_key.clone(), wanted.source.backup_id());
                let new = NewVolume { id: volume.id.clone(), size, from, key, backup };
                let task = MakeVolumes { volumes: vec![new], group: None, request: who.request.clone() };
                volume.job = Some(self.queue.cast(db, &topic, &task)?);
            }
            None => {
                volume.status = VolumeStatus::Error;
                Reason::NoPlace.message(&who.project, &volume.id, &who.request).insert(db).await?;
            }
        }
        volume.insert(db).await?;
        // Who makes a volume is told that it is being made; they learn what became of it when they look.
        Ok(Volume { status: VolumeStatus::Creating, ..volume })
    }

    /// The type that was asked for, or that of the source, or what the project has by default.
    async fn kind_of(&self, db: &mut Connection, who: &Who, wanted: &Wanted) -> Result<VolumeType> {
        let source = match &wanted.source {
            Source::Nothing | Source::Image(_) => None,
            Source::Volume(volume) => Some(volume.volume_type_id.clone()),
            Source::Backup(backup) => {
                VolumeType::get(db, &backup.original().volume_type_id).await?.map(|kind| kind.id)
            }
            Source::Snapshot(snapshot) => type_of_snapshot(db, snapshot).await?,
        };
        let of_image = match &wanted.source {
            Source::Image(image) => image.volume_type(),
            _ => None,
        };
        let kind = match (wanted.kind.as_deref().or(of_image), source) {
            (Some(kind), _) => self.visible_type(db, &who.project, kind).await?,
            (None, Some(kind)) => get(db, "volume type", &kind).await?,
            (None, None) => self.default_type(db, &who.project).await?,
        };
        let Some(group) = &wanted.group else { return Ok(kind) };
        if group.status != GroupStatus::Available {
            return Err(Error::invalid(format!("Group {} is {}.", group.id, group.status)));
        }
        if !group.volume_types.contains(&kind.id) {
            let text = format!("Volume type {} is not supported by group {}.", kind.name, group.id);
            return Err(Error::invalid(text));
        }
        Ok(kind)
    }

    /// The pool and the zone. What is made of something goes where that is.
    async fn place(
        &self,
        db: &mut Connection,
        wanted: &Wanted,
        demand: Demand<'_>,
    ) -> Result<(Option<String>, String)> {
        let mut services = Select::<Service>::new().all(db).await?;
        if let Some(zone) = demand.zone
            && !(may_be_in(demand.kind, zone) && services.iter().any(|service| service.zone == zone))
        {
            return Err(Error::invalid(format!("Availability zone '{zone}' is invalid.")));
        }
        services.retain(|service| wanted.hints.allow(&service.pool()));
        let bound = match (&wanted.group, &wanted.source) {
            (Some(group), _) => current_pool(db, group, |it| Some(it.host.clone())).await?,
            (None, Source::Nothing | Source::Backup(_) | Source::Image(_)) => None,
            (None, Source::Volume(volume)) => current_pool(db, volume, |it| it.host.clone()).await?,
            (None, Source::Snapshot(snapshot)) => {
                current_pool(db, snapshot, |it| Some(it.host.clone())).await?
            }
        };
        let bound_zone = services.iter().find(|one| Some(one.pool()) == bound).map(|one| one.zone.as_str());
        if let (Some(asked), Some(zone)) = (demand.zone, bound_zone)
            && asked != zone
        {
            return Err(Error::invalid(format!(
                "Invalid availability_zone '{asked}': the volume must be in '{zone}', as its source or group is."
            )));
        }
        let promised = store::promised(db).await?;
        let chosen = match &bound {
            Some(pool) => {
                let there: Vec<Service> = services.into_iter().filter(|one| one.pool() == *pool).collect();
                choose(&there, &promised, Demand { zone: None, ..demand })
                    .map(|one| (one.pool(), one.zone.clone()))
            }
            None => choose_near(&self.settings.host, &services, &promised, demand)
                .map(|one| (one.pool(), one.zone.clone())),
        };
        let usual = || demand.zone.unwrap_or(&self.settings.availability_zone).to_owned();
        Ok(chosen.map_or_else(|| (None, usual()), |(pool, zone)| (Some(pool), zone)))
    }

    /// Begins to take a volume away.
    pub async fn delete(&self, seen: &Volume, how: Delete) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        let snapshots = Select::<Snapshot>::new().equal("volume_id", &volume.id).all(&mut db).await?;
        let attachments = Select::<Attachment>::new().equal("volume_id", &volume.id).all(&mut db).await?;
        let used = attachments.iter().any(|one| one.status == AttachStatus::Attached);
        if how.force || volume.status.may_go() {
            attachments.iter().try_for_each(Attachment::ensure_not_by_compute)?;
        }
        let busy = |it: &Snapshot| !matches!(it.status, SnapshotStatus::Available | SnapshotStatus::Error);
        let held = if how.cascade {
            snapshots.iter().any(|it| it.group_snapshot_id.is_some() || (!how.force && busy(it)))
        } else {
            !snapshots.is_empty()
        };
        if used || held || volume.group_id.is_some() || !(how.force || volume.status.may_go()) {
            return Err(Error::invalid(format!(
                "Invalid volume: Volume {} is {}. It must be available or in error, and must not be attached, belong \
                 to a group, have snapshots or await a transfer.",
                volume.id, volume.status
            )));
        }
        self.end_work(&mut db, &volume).await?;
        let Some(topic) = volume.topic() else {
            Volume::delete(&mut db, &volume.id).await?;
            return Ok(db.commit().await?);
        };
        not_frozen(&mut db, volume.host.as_deref()).await?;
        let ids: Vec<String> = snapshots.into_iter().map(|snapshot| snapshot.id).collect();
        for id in &ids {
            let sql = "UPDATE volume_snapshots SET status = $1 WHERE id = $2";
            execute(&mut db, sql, values![SnapshotStatus::Deleting, id]).await?;
        }
        let task = DeleteVolumes { volumes: vec![volume.id.clone()], snapshots: ids, group: None };
        self.begin(&mut db, &mut volume, (VolumeStatus::Deleting, &topic), &task).await?;
        Ok(db.commit().await?)
    }

    /// Ends what is being done to a volume that goes. Until that has ended it may write the disk once more, whoever has deleted it.
    pub(super) async fn end_work(&self, db: &mut Write, volume: &Volume) -> Result<()> {
        let Some(job) = &volume.job else { return Ok(()) };
        match &volume.host {
            Some(pool) if self.queue.cancel(db, job).await? => {
                store::leave(db, (pool, &volume.id), Some(job)).await
            }
            _ => Ok(()),
        }
    }

    /// Begins to make a volume larger. `used` says whether it may be used meanwhile.
    pub async fn extend(&self, seen: &Volume, size: i64, (used, who): (bool, &Who)) -> Result<()> {
        self.reserve_backup_quota(&seen.project_id).await?;

        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if size <= volume.size {
            return Err(Error::invalid(format!(
                "Invalid input received: New size for extend must be greater than current size. (current: {}, \
                 extended: {size}).",
                volume.size
            )));
        }
        let used = used && volume.status == VolumeStatus::InUse;
        if !used && volume.status != VolumeStatus::Available {
            return Err(Error::invalid(format!(
                "Invalid volume: Volume {} status must be 'available' to extend, currently {}.",
                volume.id, volume.status
            )));
        }
        let more = size - volume.size;
        let asked = [("gigabytes", more), ("per_volume_gigabytes", size)];
        quotas::check(&mut db, &volume.project_id, &volume.volume_type_id, &asked).await?;
        let pool = volume.host.clone().unwrap_or_default();
        let services = Select::<Service>::new().all(&mut db).await?;
        let service = services.iter().find(|service| service.pool() == pool);
        let promised = store::promised(&mut db).await?;
        #[expect(clippy::cast_precision_loss, reason = "sizes in GiB are far below 2^52")]
        if service.is_none_or(|service| room(service, &promised) < more as f64) {
            return Err(Error::invalid(format!("Pool {pool} has no space for another {more} GiB.")));
        }
        let (sizes, encrypted) = ((volume.size, size), volume.sealed_key.is_some());
        let request = who.request.clone();
        let task = ExtendVolume { volume: volume.id.clone(), sizes, used, encrypted, request, measured: 0 };
        self.begin(&mut db, &mut volume, (VolumeStatus::Extending, &topic(&pool)), &task).await?;
        Ok(db.commit().await?)
    }

    /// Puts a volume into a state of transition, together with the task that ends it.
    pub(super) async fn begin<T: Task>(
        &self,
        db: &mut Write,
        volume: &mut Volume,
        (status, topic): (VolumeStatus, &str),
        task: &T,
    ) -> Result<()> {
        volume.job = Some(self.queue.cast(db, topic, task)?);
        volume.status = status;
        volume.updated_at = Some(Timestamp::now());
        volume.update(db).await?;
        Ok(())
    }
}

impl Wanted {
    /// The size that the volume will have, in GiB.
    pub(crate) fn final_size(&self) -> Result<i64> {
        size_of(self)
    }
}

/// What was asked for, which is no less than the source.
fn size_of(wanted: &Wanted) -> Result<i64> {
    let (least, what) = match &wanted.source {
        Source::Nothing => (1, ""),
        Source::Snapshot(snapshot) => (snapshot.size, "snapshot"),
        Source::Volume(volume) => (volume.size, "source volume"),
        Source::Backup(backup) => (backup.size, "backup"),
        Source::Image(image) => (image.least, "image's virtual size and min_disk"),
    };
    match wanted.size {
        Some(size) if size >= least => Ok(size),
        Some(size) if what.is_empty() => Err(Error::invalid(format!(
            "Invalid input received: Volume size '{size}' must be an integer and greater than 0."
        ))),
        Some(size) => Err(Error::invalid(format!(
            "Invalid input received: Volume size '{size}'GB cannot be smaller than original volume size {least}GB. \
             They must be >= the {what}."
        ))),
        None if what.is_empty() => Err(Error::invalid("Invalid input received: Volume size is required.")),
        None => Ok(least),
    }
}

/// Refuses to give a volume other bytes while something is being made of those that it has.
pub(super) async fn not_copied(db: &mut Connection, volume: &str) -> Result<()> {
    let snapshot = Select::<Snapshot>::new().equal("volume_id", volume);
    let snapshot = snapshot.equal("status", SnapshotStatus::Creating).first(db).await?;
    let copy = Select::<Volume>::new().equal("source_volid", volume);
    let copy = copy.equal("status", VolumeStatus::Creating).first(db).await?;
    if snapshot.is_none() && copy.is_none() {
        return Ok(());
    }
    Err(Error::invalid(format!("Invalid volume: Volume {volume} is being copied.")))
}

/// Refuses what would change a back end that an operator has frozen.
pub(super) async fn not_frozen(db: &mut Connection, pool: Option<&str>) -> Result<()> {
    let host = pool.and_then(|pool| pool.split_once('#')).map_or("", |(host, _)| host);
    let frozen = Select::<Service>::new().equal("host", host).equal("frozen", true).first(db).await?;
    match frozen {
        Some(_) => Err(Error::invalid("Modification operations are not allowed on frozen storage backends.")),
        None => Ok(()),
    }
}
