//! What a new volume inherits from its source.

use kodiak_service::db::{Connection, Record};
use kodiak_service::{Error, Result};

use super::again;
use super::images::picture;
use super::volumes::Source;
use crate::drivers::Disk;
use crate::model::{Backup, Original, Snapshot, SnapshotStatus, Volume, VolumeStatus, VolumeType};
use crate::tasks::{Origin, begin_restore};

/// Gives a new volume the attributes of its source, and returns where its data comes from.
pub(super) async fn inherit(
    db: &mut Connection,
    volume: &mut Volume,
    source: &Source,
) -> Result<Option<Origin>> {
    Ok(Some(match source {
        Source::Nothing => return Ok(None),
        Source::Image(image) => {
            volume.bootable = true;
            volume.image_metadata = image.about.clone();
            Origin::Image(picture(image)?)
        }
        Source::Snapshot(snapshot) => {
            if snapshot.status != SnapshotStatus::Available {
                return Err(Error::invalid(format!(
                    "Invalid snapshot: Originating snapshot status must be one of 'available' values. It is {}.",
                    snapshot.status
                )));
            }
            volume.snapshot_id = Some(snapshot.id.clone());
            if let Some(parent) = Volume::get(db, &snapshot.volume_id).await? {
                Original::of_snapshot(snapshot, &parent).apply_boot_attributes(volume);
            }
            Origin::Disk(Disk::Snapshot(snapshot.id.clone()))
        }
        Source::Volume(source) => {
            if !matches!(source.status, VolumeStatus::Available | VolumeStatus::InUse) {
                return Err(Error::invalid(format!(
                    "Invalid volume: Source volume must be available or in-use. It is {}.",
                    source.status
                )));
            }
            volume.source_volid = Some(source.id.clone());
            Original::from(source).apply_boot_attributes(volume);
            Origin::Disk(Disk::Volume(source.id.clone()))
        }
        Source::Backup(backup) => from_backup(db, volume, backup).await?,
    }))
}

async fn from_backup(db: &mut Connection, volume: &mut Volume, seen: &Backup) -> Result<Origin> {
    let backup = again(db, seen).await?;
    let manifest = backup.restorable_manifest()?;
    let original = backup.original();
    original.apply_name(volume);
    original.apply_boot_attributes(volume);
    let requested = std::mem::replace(&mut volume.metadata, original.metadata);
    volume.metadata.extend(requested);
    // A volume without a back end gets no job that would end the restore.
    if volume.host.is_some() {
        begin_restore(db, &backup.id).await?;
    }
    Ok(match backup.seal {
        Some(seal) => Origin::Sealed(manifest, seal),
        None => Origin::Backup(manifest),
    })
}

/// The type that a snapshot's volume had at the time. If that type has been deleted, the volume's current one.
pub(super) async fn type_of_snapshot(db: &mut Connection, snapshot: &Snapshot) -> Result<Option<String>> {
    let Some(volume) = Volume::get(db, &snapshot.volume_id).await? else { return Ok(None) };
    let then = VolumeType::get(db, &Original::of_snapshot(snapshot, &volume).volume_type_id).await?;
    Ok(Some(then.map_or(volume.volume_type_id, |kind| kind.id)))
}
