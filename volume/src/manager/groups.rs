//! Groups of volumes: all are in one back end, so that they can be snapshotted at one moment.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write, execute};
use kodiak_service::{Error, Result, values};

use super::keys::same;
use super::place::{Demand, choose, choose_near};
use super::snapshots::new_snapshot;
use super::{QUOTAS, Volumes, Who, again, get, quotas};
use crate::drivers::Disk;
use crate::model::{
    AttachStatus, Attachment, Group, GroupSnapshot, GroupStatus, GroupType, Original, Service, Snapshot,
    SnapshotStatus, Volume, VolumeStatus, new_id, topic,
};
use crate::store;
use crate::tasks::{
    DeleteSnapshots, DeleteVolumes, MakeSnapshots, MakeVolumes, NewSnapshot, NewVolume, Origin,
};

/// The type of groups that are made as consistency groups, by Cinder's name.
const CONSISTENT: &str = "default_cgsnapshot_type";

/// A group's name and description.
pub type Labels = (Option<String>, Option<String>);

/// Which volumes come into a group, and which leave it.
#[derive(Clone, Debug, Default)]
pub struct Members {
    /// Their ids.
    pub added: Vec<String>,
    /// Their ids.
    pub removed: Vec<String>,
}

impl Volumes {
    /// Makes a group, in a back end that serves all its volume types.
    pub async fn create_group(
        &self,
        (who, labels): (&Who, Labels),
        (kind, types): (&str, &[String]),
        zone: Option<&str>,
    ) -> Result<Group> {
        let mut db = self.db.write().await?;
        let kind = group_type(&mut db, kind).await?;
        let mut wanted = Vec::new();
        for name in types {
            wanted.push(self.visible_type(&mut db, &who.project, name).await?);
        }
        if wanted.is_empty() {
            return Err(Error::invalid("volume_types must be provided to create group."));
        }
        QUOTAS.check(&mut db, &who.project, &[("groups", 1)]).await?;
        let promised = store::promised(&mut db).await?;
        let mut services = Select::<Service>::new().all(&mut db).await?;
        services.retain(|service| {
            let serves = |kind| {
                choose(std::slice::from_ref(service), &promised, Demand { size: 0, zone, kind }).is_some()
            };
            wanted.iter().all(serves)
        });
        let place = choose_near(
            &self.settings.host,
            &services,
            &promised,
            Demand { size: 0, zone, kind: &wanted[0] },
        );
        let place = place.ok_or_else(|| Error::invalid("No backend supports all of these volume types."))?;
        let group = Group {
            id: new_id(),
            project_id: who.project.clone(),
            user_id: who.user.clone(),
            name: labels.0,
            description: labels.1,
            status: GroupStatus::Available,
            availability_zone: place.zone.clone(),
            host: place.pool(),
            group_type_id: kind.id,
            volume_types: wanted.into_iter().map(|kind| kind.id).collect(),
            group_snapshot_id: None,
            source_group_id: None,
            created_at: Timestamp::now(),
        };
        group.insert(&mut db).await?;
        db.commit().await?;
        Ok(group)
    }

    /// The type that consistency groups have, which the first one makes.
    pub async fn consistent_type(&self) -> Result<String> {
        let mut db = self.db.write().await?;
        if let Some(kind) = Select::<GroupType>::new().equal("name", CONSISTENT).first(&mut db).await? {
            return Ok(kind.id);
        }
        let specs = [("consistent_group_snapshot_enabled".to_owned(), "<is> True".into())];
        let kind = GroupType {
            id: new_id(),
            name: CONSISTENT.into(),
            description: Some("Consistency groups".into()),
            is_public: true,
            group_specs: specs.into_iter().collect(),
            created_at: Timestamp::now(),
        };
        kind.insert(&mut db).await?;
        db.commit().await?;
        Ok(kind.id)
    }

    /// Begins to make a group like another one, or like one was when a snapshot of it was made.
    pub async fn copy_group(
        &self,
        (who, labels): (&Who, Labels),
        (source, snapshot): (&Group, Option<&GroupSnapshot>),
    ) -> Result<Group> {
        let mut db = self.db.write().await?;
        let source = again(&mut db, source).await?;
        let members = Select::<Volume>::new().equal("group_id", &source.id).all(&mut db).await?;
        let mut group = Group {
            id: new_id(),
            project_id: who.project.clone(),
            user_id: who.user.clone(),
            name: labels.0,
            description: labels.1,
            status: GroupStatus::Creating,
            group_snapshot_id: snapshot.map(|snapshot| snapshot.id.clone()),
            source_group_id: snapshot.is_none().then(|| source.id.clone()),
            created_at: Timestamp::now(),
            ..source
        };
        let busy = |it: &&Volume| !matches!(it.status, VolumeStatus::Available | VolumeStatus::InUse);
        if snapshot.is_none()
            && let Some(busy) = members.iter().find(busy)
        {
            return Err(Error::invalid(format!("Invalid volume: Volume {} is {}.", busy.id, busy.status)));
        }
        let mut copies = Vec::new();
        for volume in members {
            let copy = Volume {
                id: new_id(),
                project_id: who.project.clone(),
                user_id: who.user.clone(),
                status: VolumeStatus::Creating,
                group_id: Some(group.id.clone()),
                readonly: None,
                exported: false,
                target_password: None,
                created_at: group.created_at,
                updated_at: None,
                snapshot_id: None,
                source_volid: Some(volume.id.clone()),
                ..volume.clone()
            };
            copies.push((copy, Disk::Volume(volume.id)));
        }
        if let Some(snapshot) = snapshot {
            copies = from_snapshots(&mut db, copies, &snapshot.id).await?;
        }
        QUOTAS.check(&mut db, &who.project, &[("groups", 1)]).await?;
        let made: Vec<&Volume> = copies.iter().map(|(volume, _)| volume).collect();
        quotas::check_each(&mut db, &who.project, "volumes", &made).await?;
        let new = |(volume, from): &(Volume, Disk)| NewVolume {
            id: volume.id.clone(),
            size: volume.size,
            from: Some(Origin::Disk(from.clone())),
            key: volume.sealed_key.clone(),
            backup: None,
        };
        let task = MakeVolumes {
            volumes: copies.iter().map(new).collect(),
            group: Some(group.id.clone()),
            request: who.request.clone(),
        };
        let job = self.queue.cast(&mut db, &topic(&group.host), &task)?;
        for (mut volume, _) in copies {
            who.limit_schedule(&mut volume);
            volume.job = Some(job.clone());
            volume.insert(&mut db).await?;
        }
        group.status = GroupStatus::Creating;
        group.insert(&mut db).await?;
        db.commit().await?;
        Ok(group)
    }

    /// Changes a group's name and description, and which volumes are in it.
    pub async fn update_group(
        &self,
        seen: &Group,
        labels: (Option<Option<String>>, Option<Option<String>>),
        members: Members,
    ) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut group = again(&mut db, seen).await?;
        if group.status != GroupStatus::Available {
            return Err(Error::invalid(format!("Invalid group: Group {} must be available.", group.id)));
        }
        for id in members.removed {
            let mut volume: Volume = get(&mut db, "volume", &id).await?;
            if volume.group_id.as_ref() != Some(&group.id) {
                return Err(Error::invalid(format!("Cannot remove volume {id}, which is not in the group.")));
            }
            volume.group_id = None;
            volume.update(&mut db).await?;
        }
        for id in members.added {
            let mut volume: Volume = get(&mut db, "volume", &id).await?;
            self.move_if_shared(&mut db, &mut volume, &group.host).await?;
            let fits = volume.project_id == group.project_id
                && volume.host.as_ref() == Some(&group.host)
                && group.volume_types.contains(&volume.volume_type_id);
            let free = matches!(volume.status, VolumeStatus::Available | VolumeStatus::InUse);
            if !fits || !free || volume.group_id.is_some() {
                return Err(Error::invalid(format!(
                    "Cannot add volume {id}: it must be available or in-use, belong to no group, and match \
                     the group's volume types and backend."
                )));
            }
            volume.group_id = Some(group.id.clone());
            volume.update(&mut db).await?;
        }
        group.name = labels.0.unwrap_or(group.name);
        group.description = labels.1.unwrap_or(group.description);
        group.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// Begins to take a group away, with its volumes if that is said.
    pub async fn delete_group(&self, seen: &Group, with_volumes: bool) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut group = again(&mut db, seen).await?;
        let refuse = |why: &str| Err(Error::invalid(format!("Invalid group: Group {} {why}.", group.id)));
        if !with_volumes && !matches!(group.status, GroupStatus::Available | GroupStatus::Error) {
            return refuse("must be available or in error");
        }
        if Select::<GroupSnapshot>::new().equal("group_id", &group.id).first(&mut db).await?.is_some() {
            return refuse("has existing snapshots");
        }
        let members = Select::<Volume>::new().equal("group_id", &group.id).all(&mut db).await?;
        if !members.is_empty() && !with_volumes {
            return refuse("still contains volumes: the delete-volumes flag is required to delete it");
        }
        let ids: Vec<String> = members.iter().map(|volume| volume.id.clone()).collect();
        let places: Vec<&str> = ids.iter().map(String::as_str).collect();
        let attachments = store::among::<Attachment>(&mut db, "volume_id", &places).await?;
        if attachments.iter().any(|one| one.status == AttachStatus::Attached) {
            return refuse("has attached volumes");
        }
        attachments.iter().try_for_each(Attachment::ensure_not_by_compute)?;
        if !store::among::<Snapshot>(&mut db, "volume_id", &places).await?.is_empty() {
            return refuse("has volumes with snapshots");
        }
        let task = DeleteVolumes { volumes: ids, snapshots: Vec::new(), group: Some(group.id.clone()) };
        let job = self.queue.cast(&mut db, &topic(&group.host), &task)?;
        for mut volume in members {
            self.end_work(&mut db, &volume).await?;
            (volume.status, volume.job) = (VolumeStatus::Deleting, Some(job.clone()));
            volume.update(&mut db).await?;
        }
        group.status = GroupStatus::Deleting;
        group.update(&mut db).await?;
        Ok(db.commit().await?)
    }

    /// Begins to make a snapshot of all volumes of a group at one moment.
    pub async fn snapshot_group(&self, (who, labels): (&Who, Labels), seen: &Group) -> Result<GroupSnapshot> {
        let mut db = self.db.write().await?;
        let group = again(&mut db, seen).await?;
        let members = Select::<Volume>::new().equal("group_id", &group.id).all(&mut db).await?;
        let busy = |it: &&Volume| !matches!(it.status, VolumeStatus::Available | VolumeStatus::InUse);
        if let Some(busy) = members.iter().find(busy) {
            return Err(Error::invalid(format!("Invalid volume: Volume {} is {}.", busy.id, busy.status)));
        }
        if members.is_empty() || group.status != GroupStatus::Available {
            let text = "must be available and must not be empty";
            return Err(Error::invalid(format!("Invalid group: Group {} {text}.", group.id)));
        }
        let all: Vec<&Volume> = members.iter().collect();
        let project = who.project_or(&group.project_id);
        quotas::check_each(&mut db, project, "snapshots", &all).await?;
        let whole = GroupSnapshot {
            id: new_id(),
            project_id: project.to_owned(),
            user_id: who.user.clone(),
            group_id: group.id.clone(),
            group_type_id: group.group_type_id.clone(),
            name: labels.0,
            description: labels.1,
            status: GroupStatus::Creating,
            created_at: Timestamp::now(),
        };
        let mut parts = Vec::new();
        for volume in &members {
            let labels = (whole.name.clone(), whole.description.clone(), Attributes::new());
            let mut part = new_snapshot(volume, (who, &group.host), labels);
            part.group_snapshot_id = Some(whole.id.clone());
            parts.push(part);
        }
        let new =
            |it: &Snapshot| NewSnapshot { id: it.id.clone(), volume: it.volume_id.clone(), size: it.size };
        let task = MakeSnapshots {
            snapshots: parts.iter().map(new).collect(),
            group_snapshot: Some(whole.id.clone()),
            request: who.request.clone(),
        };
        let job = self.queue.cast(&mut db, &topic(&group.host), &task)?;
        for mut part in parts {
            part.job = Some(job.clone());
            part.insert(&mut db).await?;
        }
        whole.insert(&mut db).await?;
        db.commit().await?;
        Ok(whole)
    }

    /// Begins to take a snapshot of a group away.
    pub async fn delete_group_snapshot(&self, seen: &GroupSnapshot, who: &Who) -> Result<()> {
        let mut db = self.db.write().await?;
        let mut whole = again(&mut db, seen).await?;
        if !matches!(whole.status, GroupStatus::Available | GroupStatus::Error) {
            let text = format!("Invalid group snapshot: {} must be available or in error.", whole.id);
            return Err(Error::invalid(text));
        }
        let parts = Select::<Snapshot>::new().equal("group_snapshot_id", &whole.id).all(&mut db).await?;
        let Some(host) = parts.first().map(|part| part.host.clone()) else {
            GroupSnapshot::delete(&mut db, &whole.id).await?;
            return Ok(db.commit().await?);
        };
        let task = DeleteSnapshots {
            snapshots: parts.into_iter().map(|part| part.id).collect(),
            group_snapshot: Some(whole.id.clone()),
            request: who.request.clone(),
        };
        let job = self.queue.cast(&mut db, &topic(&host), &task)?;
        let sql = "UPDATE volume_snapshots SET status = $1, job = $2 WHERE group_snapshot_id = $3";
        execute(&mut db, sql, values![SnapshotStatus::Deleting, job, whole.id]).await?;
        whole.status = GroupStatus::Deleting;
        whole.update(&mut db).await?;
        Ok(db.commit().await?)
    }
}

/// The copies that a snapshot has the bytes of.
async fn from_snapshots(
    db: &mut Write,
    copies: Vec<(Volume, Disk)>,
    whole: &str,
) -> Result<Vec<(Volume, Disk)>> {
    let parts = Select::<Snapshot>::new().equal("group_snapshot_id", whole).all(db).await?;
    let mut restored = Vec::new();
    for (volume, disk) in copies {
        let Some(part) = parts.iter().find(|part| disk == Disk::Volume(part.volume_id.clone())) else {
            continue;
        };
        same(part.sealed_key.is_some(), volume.sealed_key.is_some())?;
        let Original { bootable, image_metadata, .. } = Original::of_snapshot(part, &volume);
        let (snapshot_id, size, sealed_key) = (Some(part.id.clone()), part.size, part.sealed_key.clone());
        let volume =
            Volume { snapshot_id, source_volid: None, size, sealed_key, bootable, image_metadata, ..volume };
        restored.push((volume, Disk::Snapshot(part.id.clone())));
    }
    Ok(restored)
}

/// The group type with this id or name.
pub async fn group_type(db: &mut Connection, wanted: &str) -> Result<GroupType> {
    let found = match GroupType::get(db, wanted).await? {
        Some(found) => Some(found),
        None => Select::new().equal("name", wanted).first(db).await?,
    };
    found.ok_or_else(|| Error::not_found("group type", wanted))
}
