//! Volumes that go to another back end.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Write, row, rows};
use kodiak_service::{Error, Result, values};

use super::place::{Demand, choose_near};
use super::relocate::Unit;
use super::volumes::not_copied;
use super::{Source, Volumes, Who, again, get};
use crate::drivers::Disk;
use crate::model::{Service, Snapshot, Volume, VolumeStatus, VolumeType, new_id, topic};
use crate::store;
use crate::tasks::{MoveAttached, MoveVolume, RekeyVolume};

impl Volumes {
    /// Begins to take a volume to a host, which is named with its back end.
    pub async fn migrate(&self, who: &Who, seen: &Volume, host: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        let volume = again(&mut db, seen).await?;
        let kind: VolumeType = get(&mut db, "volume type", &volume.volume_type_id).await?;
        let mut services = Select::<Service>::new().all(&mut db).await?;
        services.retain(|service| service.host == host || service.pool() == host);
        if services.is_empty() {
            return Err(Error::invalid(format!("No available service named {host}.")));
        }
        if services.iter().any(|service| Some(service.pool()) == volume.host) {
            return Err(Error::invalid("Destination host must be different than the current host."));
        }
        self.begin_move(&mut db, (volume, who), (&services, &kind), VolumeStatus::Maintenance).await?;
        Ok(db.commit().await?)
    }

    /// Begins to take a volume to one of these back ends, as one of this type.
    pub(super) async fn begin_move(
        &self,
        db: &mut Write,
        (mut volume, who): (Volume, &Who),
        (services, kind): (&[Service], &VolumeType),
        status: VolumeStatus,
    ) -> Result<()> {
        let is_attached = status == VolumeStatus::Retyping
            && matches!(volume.status, VolumeStatus::InUse | VolumeStatus::Reserved);
        let from = if is_attached {
            self.may_leave_attached(db, &volume).await?
        } else {
            may_leave(db, &volume).await?
        };
        not_copied(db, &volume.id).await?;
        let promised = store::promised(db).await?;
        let demand = Demand { size: volume.size, zone: None, kind };
        let mut services = services.to_vec();
        services.retain(|service| service.pool() != from);
        if is_attached {
            // The attachments name a socket on that node.
            services.retain(|service| from.split('@').next() == Some(service.machine()));
            // An older release does not know the task.
            services.retain(|service| service.capabilities.contains_key(Service::SURVIVES));
        }
        let chosen = choose_near(&self.settings.host, &services, &promised, demand);
        let chosen = chosen.ok_or_else(|| Error::invalid("No valid backend was found for the volume."))?;
        let sql = "SELECT host FROM volume_leftovers WHERE volume = $1";
        for left in rows(db, sql, values![volume.id]).await? {
            if sees_disks_of(chosen, &left.get::<String>("host")?) {
                // What it left there the last time is about to be deleted.
                return Err(Error::Conflict(
                    "The volume was just migrated off that backend. Try again shortly.".into(),
                ));
            }
        }
        if sees_disks_of(chosen, &from) && is_in_store(db, &from, &volume.id).await? {
            return self.move_without_copy(db, volume, chosen, kind).await;
        }
        let pools = (from, chosen.pool());
        let task = MoveVolume {
            volume: volume.id.clone(),
            size: volume.size,
            encrypted: volume.sealed_key.is_some(),
            status,
            zone: chosen.zone.clone(),
            kind: (kind.id.clone(), kind.multiattach()),
            request: who.request.clone(),
            carried: None,
            pools,
        };
        volume.migration_status = Some("migrating".into());
        let topic = topic(&task.pools.1);
        if is_attached {
            return self.begin(db, &mut volume, (status, &topic), &MoveAttached(task)).await;
        }
        self.begin(db, &mut volume, (status, &topic), &task).await
    }

    /// Like [`may_leave`], for a volume with attachments. Its own node checks for clients again.
    async fn may_leave_attached(&self, db: &mut Connection, volume: &Volume) -> Result<String> {
        if volume.target_password.is_some() {
            return Err(Error::invalid(format!(
                "Volume {} is attached over iSCSI. Detach it first.",
                volume.id
            )));
        }
        let detached = Volume { status: VolumeStatus::Available, exported: false, ..volume.clone() };
        let pool = may_leave(db, &detached).await?;
        if is_in_store(db, &pool, &volume.id).await? {
            // Another node could take it over, and serve it during the copy.
            return Err(Error::invalid(format!(
                "Volume {} must be detached to leave its backend.",
                volume.id
            )));
        }
        if self.exports.as_ref().is_some_and(|exports| exports.is_used(&volume.id)) {
            return Err(MoveAttached::refusal(&volume.id));
        }
        Ok(pool)
    }

    /// Migrates within shared storage. A copy would overwrite its own source, and the cleanup would delete the only disk.
    async fn move_without_copy(
        &self,
        db: &mut Write,
        mut volume: Volume,
        target: &Service,
        kind: &VolumeType,
    ) -> Result<()> {
        if !Unit::of_volume(db, &volume).await?.is_idle(db, &self.queue).await? {
            return Err(Error::Conflict(format!("Volume {} is busy. Try again later.", volume.id)));
        }
        (volume.host, volume.availability_zone) = (Some(target.pool()), target.zone.clone());
        (volume.volume_type_id, volume.multiattach) = (kind.id.clone(), kind.multiattach());
        (volume.migration_status, volume.updated_at) = (Some("success".into()), Some(Timestamp::now()));
        volume.update(db).await?;
        Ok(())
    }

    /// Begins to write a volume anew as one of this type, which wants it encrypted when it is not, or the other way round.
    pub(super) async fn begin_rekey(
        &self,
        db: &mut Write,
        (mut volume, who): (Volume, &Who),
        kind: &VolumeType,
    ) -> Result<()> {
        let pool =
            volume.host.clone().filter(|_| volume.status == VolumeStatus::Available && !volume.exported);
        let used = || Error::invalid(format!("Invalid volume: Volume {} must be available.", volume.id));
        let pool = pool.ok_or_else(used)?;
        not_copied(db, &volume.id).await?;
        let task = RekeyVolume {
            volume: volume.id.clone(),
            size: volume.size,
            keys: (volume.sealed_key.clone(), self.key_for(kind, &Source::Nothing)?),
            kind: (kind.id.clone(), kind.multiattach()),
            before: new_id(),
            request: who.request.clone(),
            pool,
        };
        let topic = topic(&task.pool);
        self.begin(db, &mut volume, (VolumeStatus::Retyping, &topic), &task).await
    }

    /// Takes away what volumes left in this machine's back ends. One that is away holds up no other one.
    pub(super) async fn tidy_up(&self) -> Result<()> {
        let mut done = Ok(());
        for backend in &self.backends {
            done = done.and(backend.tidy_up(&self.db).await);
        }
        done
    }
}

/// The name of a pool's back end.
fn backend_name(pool: &str) -> &str {
    pool.rsplit_once('#').map_or("", |(_, name)| name)
}

/// Compares names, because a node with an older release does not report its storage as shared.
fn sees_disks_of(service: &Service, pool: &str) -> bool {
    let own = service.pool();
    own == pool || (service.location().is_some() && backend_name(&own) == backend_name(pool))
}

pub(super) async fn is_in_store(db: &mut Connection, pool: &str, volume: &str) -> Result<bool> {
    let key = format!("{}/{}", backend_name(pool), Disk::Volume(volume.to_owned()));
    Ok(row(db, "SELECT disk FROM volume_objects WHERE disk = $1", values![key]).await?.is_some())
}

/// The pool that the volume is in, if it can leave it.
pub(super) async fn may_leave(db: &mut Connection, volume: &Volume) -> Result<String> {
    let snapshots = Select::<Snapshot>::new().equal("volume_id", &volume.id).first(db).await?;
    let free = volume.status == VolumeStatus::Available && !volume.exported && volume.group_id.is_none();
    match &volume.host {
        Some(pool) if free && snapshots.is_none() => Ok(pool.clone()),
        Some(_) if free => Err(Error::invalid(format!(
            "Invalid volume: Volume {} has snapshots, which cannot leave its backend. Delete them first, or replace \
             them with backups.",
            volume.id
        ))),
        _ => Err(Error::invalid(format!(
            "Invalid volume: Volume {} is {}. To leave its backend it must be available, have no snapshots \
             and belong to no group.",
            volume.id, volume.status
        ))),
    }
}
