//! Disks that were there before, and volumes that go on without this service.

use std::time::Duration;

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::{Error, Result, values};

use super::keys::same;
use super::moves::may_leave;
use super::snapshots::new_snapshot;
use super::{Volumes, Who, again, quotas};
use crate::model::{
    Service, Snapshot, SnapshotStatus, Volume, VolumeStatus, VolumeType, check_schedule, new_id, topic,
};
use crate::tasks::{AdoptDisk, AdoptSnapshot, FindDisks};

/// How long whoever asks waits for a back end.
const PATIENCE: Duration = Duration::from_secs(45);

/// A disk that is to become a volume.
#[derive(Clone, Debug)]
pub struct Adopted {
    /// The back end that has it, with or without its pool.
    pub host: String,
    /// What it is called there.
    pub source: String,
    /// The volume's name.
    pub name: Option<String>,
    /// What it is for.
    pub description: Option<String>,
    /// Its type, by id or name.
    pub kind: Option<String>,
    /// Whether a machine can start from it.
    pub bootable: bool,
    /// What is kept with it.
    pub metadata: Attributes,
}

impl Volumes {
    /// Begins to make a volume of a disk that a back end has.
    pub async fn adopt(&self, who: &Who, wanted: Adopted) -> Result<Volume> {
        check_schedule(&wanted.metadata)?;
        let service = self.back_end(&wanted.host).await?;
        let mut db = self.db.write().await?;
        let kind: VolumeType = match &wanted.kind {
            Some(kind) => self.visible_type(&mut db, &who.project, kind).await?,
            None => self.default_type(&mut db, &who.project).await?,
        };
        same(false, !kind.encryption.is_empty())?;
        if let Some(id) = known_as(&mut db, &wanted.source).await? {
            return Err(Error::invalid(format!("{} is already managed as {id}.", wanted.source)));
        }
        // How large it is only the back end knows, and then it is one already.
        quotas::check(&mut db, &who.project, &kind.id, &[("volumes", 1)]).await?;
        let id = new_id();
        let (volume, request) = (id.clone(), who.request.clone());
        let task = AdoptDisk { volume, source: wanted.source, request, size: 0 };
        let volume = Volume {
            id,
            project_id: who.project.clone(),
            user_id: who.user.clone(),
            name: wanted.name,
            description: wanted.description,
            size: 0,
            status: VolumeStatus::Managing,
            availability_zone: service.zone.clone(),
            multiattach: kind.multiattach(),
            volume_type_id: kind.id,
            host: Some(service.pool()),
            snapshot_id: None,
            source_volid: None,
            group_id: None,
            bootable: wanted.bootable,
            readonly: None,
            exported: false,
            target_password: None,
            metadata: wanted.metadata,
            image_metadata: Attributes::new(),
            sealed_key: None,
            migration_status: None,
            job: Some(self.queue.cast(&mut db, &topic(&service.host), &task)?),
            created_at: Timestamp::now(),
            updated_at: None,
        };
        volume.insert(&mut db).await?;
        db.commit().await?;
        // Whoever asks is told that it is being made, as of any other.
        Ok(Volume { status: VolumeStatus::Creating, ..volume })
    }

    /// Begins to make a snapshot of a volume of a disk that its back end has.
    pub async fn adopt_snapshot(
        &self,
        who: &Who,
        seen: &Volume,
        (source, about): (String, (Option<String>, Option<String>, Attributes)),
    ) -> Result<Snapshot> {
        let mut db = self.db.write().await?;
        let volume = again(&mut db, seen).await?;
        let unplaced = || Error::invalid(format!("Invalid volume: Volume {} has no backend.", volume.id));
        let host = volume.host.clone().ok_or_else(unplaced)?;
        same(false, volume.sealed_key.is_some())?;
        if let Some(id) = known_as(&mut db, &source).await? {
            return Err(Error::invalid(format!("{source} is already managed as {id}.")));
        }
        quotas::check_each(&mut db, who.project_or(&volume.project_id), "snapshots", &[&volume]).await?;
        let mut snapshot = new_snapshot(&volume, (who, &host), about);
        let (id, request) = (snapshot.id.clone(), who.request.clone());
        let task = AdoptSnapshot { snapshot: id, source, request, size: 0 };
        snapshot.job = Some(self.queue.cast(&mut db, &topic(&host), &task)?);
        snapshot.insert(&mut db).await?;
        db.commit().await?;
        Ok(snapshot)
    }

    /// Forgets a snapshot, whose disk stays as it is.
    pub async fn let_go_of_snapshot(&self, seen: &Snapshot) -> Result<()> {
        let mut db = self.db.write().await?;
        let snapshot = again(&mut db, seen).await?;
        if snapshot.status != SnapshotStatus::Available || snapshot.group_snapshot_id.is_some() {
            let text = "It must be available and must not be part of a group.";
            return Err(Error::invalid(format!("Invalid snapshot: Snapshot {}: {text}", snapshot.id)));
        }
        Snapshot::delete(&mut db, &snapshot.id).await?;
        Ok(db.commit().await?)
    }

    /// Forgets a volume, whose disk stays as it is.
    pub async fn let_go(&self, seen: &Volume) -> Result<()> {
        let mut db = self.db.write().await?;
        let volume = again(&mut db, seen).await?;
        may_leave(&mut db, &volume).await?;
        execute(
            &mut db,
            "DELETE FROM volume_transfers WHERE volume_id = $1 AND accepted = 0",
            values![volume.id],
        )
        .await?;
        Volume::delete(&mut db, &volume.id).await?;
        Ok(db.commit().await?)
    }

    /// What a back end has: names and bytes.
    pub async fn disks(&self, host: &str) -> Result<Vec<(String, u64)>> {
        let service = self.back_end(host).await?;
        Ok(self.queue.call(&topic(&service.host), &FindDisks::default(), PATIENCE).await?.found)
    }

    async fn back_end(&self, host: &str) -> Result<Service> {
        let services = Select::<Service>::new().all(&mut *self.db.read().await?).await?;
        let named = |service: &Service| service.host == host || service.pool() == host;
        let found = services.into_iter().find(|service| named(service) && host.contains('@'));
        found.ok_or_else(|| Error::invalid(format!("Backend {host} was not found.")))
    }
}

/// The volume or snapshot that a disk is, whichever of its names is given.
pub async fn known_as(db: &mut Connection, disk: &str) -> Result<Option<String>> {
    let name = disk.strip_suffix(".raw").unwrap_or(disk);
    let name = name.strip_prefix("kodiak-").unwrap_or(name);
    if let Some(id) = name.strip_prefix("volume-") {
        return Ok(Volume::get(db, id).await?.map(|volume| volume.id));
    }
    match name.strip_prefix("snapshot-") {
        Some(id) => Ok(Snapshot::get(db, id).await?.map(|snapshot| snapshot.id)),
        None => Ok(None),
    }
}
