//! Creating and expiring the scheduled backups of a whole server.

use futures_util::{StreamExt, stream};
use kodiak_service::schedule::{Made, Schedule};
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::Conductor;
use super::images::block_device;
use super::volumes::pauses;
use crate::clients::Acting;
use crate::clients::images::Image;
use crate::clients::volumes::Backup;
use crate::hypervisor::SnapshotUpload;
use crate::model::backup::{self, COMPLETE, EXPIRED, SERVER_BACKUP, STATE};
use crate::model::guest::ImageId;
use crate::model::server::Server;

/// An entry of a backup's `block_device_mapping`.
#[derive(Deserialize)]
struct Part {
    uuid: String,
    device_name: String,
}

/// `None` if the image's owner has made the property unreadable.
fn parts(image: &Image) -> Option<Vec<Part>> {
    serde_json::from_str(image.properties().get("block_device_mapping").map_or("[]", String::as_str)).ok()
}

fn has(image: &Image, property: &str, value: &str) -> bool {
    image.properties().get(property).is_some_and(|found| found == value)
}

impl Conductor {
    async fn backup_image(&self, server: &Server, id: &ImageId) -> Result<Image> {
        let image = self.clients.images.get(Acting::OwnerOf(server), id).await?;
        image
            .ok_or_else(|| Error::Conflict(format!("Image {id} was deleted before the backup was complete.")))
    }

    async fn set_state(&self, server: &Server, image: &ImageId, state: &str) -> Result<()> {
        self.clients.images.set_properties(Acting::OwnerOf(server), image, &[(STATE, state.into())]).await
    }

    /// A volume backup once it has ended, or `None` if it is gone.
    async fn await_backup(&self, server: &Server, id: &str) -> Result<Option<Backup>> {
        let mut pauses = pauses();
        loop {
            match self.clients.volumes()?.backup(Acting::OwnerOf(server), id).await? {
                Some(backup) if backup.status == "creating" => {}
                ended => return Ok(ended),
            }
            tokio::time::sleep(pauses.next().unwrap_or_default()).await;
        }
    }

    pub(super) async fn start_volume_backups(&self, server: &Server, id: &ImageId) -> Result<()> {
        let (image, mut entries) = (self.backup_image(server, id).await?, Vec::new());
        let mut snapshots = self.take_snapshots(server, id).await?;
        // A restored server names its disks in this order.
        snapshots.sort_by_key(|(mapping, _)| mapping.device.clone());
        for (mapping, snapshot) in snapshots {
            let backup =
                self.clients.volumes()?.create_backup(server, &snapshot, &image, &mapping.device).await?;
            let mut entry = block_device(mapping, "backup", snapshot.size);
            entry["uuid"] = backup.into();
            entries.push(entry);
        }
        self.set_block_devices(server, id, entries).await
    }

    pub(super) async fn complete_backup(&self, server: &Server, id: &ImageId) -> Result<()> {
        let changed = || Error::Conflict(format!("The block_device_mapping of image {id} was changed."));
        for part in parts(&self.backup_image(server, id).await?).ok_or_else(changed)? {
            let reason = match self.await_backup(server, &part.uuid).await? {
                Some(backup) if backup.is_complete() => continue,
                Some(backup) => backup.fail_reason.unwrap_or(backup.status),
                None => "it was deleted".into(),
            };
            return Err(Error::Conflict(format!("The backup of {} failed: {reason}", part.device_name)));
        }
        if server.details.root.is_none() {
            self.clients.images.upload(id, stream::empty().boxed()).await?;
        }
        self.set_state(server, id, COMPLETE).await
    }

    /// Deletes what a failed backup has made, which its image may not name yet.
    pub(super) async fn delete_volume_backups(&self, server: &Server, image: &ImageId) -> Result<()> {
        let volumes = self.clients.volumes()?;
        for mapping in &server.details.volumes {
            if let Some(volume) = &mapping.volume
                && let Some(backup) = volumes.backup_for(server, volume, image).await?
            {
                self.await_backup(server, &backup.id).await?;
                volumes.delete_backup(server, &backup.id).await?;
            }
        }
        Ok(())
    }

    /// The images that the server's schedule has made, the newest first.
    async fn scheduled_images(&self, server: &Server) -> Result<Vec<Image>> {
        let marks = [("instance_uuid", &*server.id), ("image_type", SERVER_BACKUP)];
        let mut images: Vec<Image> = Vec::new();
        loop {
            let mut query = [marks, [("owner", &*server.project_id), ("sort", "created_at:desc")]].concat();
            query.extend(images.last().map(|last| ("marker", &*last.id)));
            let query: Vec<(String, String)> =
                query.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
            let page = self.clients.images.list(Acting::OwnerOf(server), &query).await?;
            if page.is_empty() {
                break;
            }
            images.extend(page);
        }
        images.retain(|image| marks.iter().all(|(name, value)| has(image, name, value)));
        Ok(images)
    }

    /// The volume backups that an image names, if they name the image too.
    async fn volume_backups(&self, server: &Server, image: &Image) -> Result<Vec<Backup>> {
        let mut backups = Vec::new();
        for part in parts(image).unwrap_or_default() {
            let backup = self.clients.volumes()?.backup(Acting::OwnerOf(server), &part.uuid).await?;
            backups.extend(backup.filter(|backup| backup.is_part_of(&image.id)));
        }
        Ok(backups)
    }

    pub(super) async fn is_restorable(&self, server: &Server, image: &Image) -> Result<bool> {
        let complete =
            self.volume_backups(server, image).await?.into_iter().filter(Backup::is_complete).count();
        let is_whole = parts(image).is_some_and(|parts| parts.len() == complete);
        Ok(is_whole && image.status == "active" && has(image, STATE, COMPLETE))
    }

    /// A backup that lacks a part neither replaces an older one nor expires.
    pub(super) async fn expire_backups(&self, server: &Server) -> Result<()> {
        let Some(schedule) = backup::schedule(server) else { return Ok(()) };
        let (images, mut restorable) = (self.scheduled_images(server).await?, Vec::new());
        for image in &images {
            if self.is_restorable(server, image).await?
                && let Ok(at) = image.created_at.parse()
            {
                restorable.push(Made::new(image.id.to_string(), at, Some(true)));
            }
        }
        let expired = schedule.spare(&restorable);
        for image in &images {
            let is_interrupted = has(image, STATE, EXPIRED) && would_expire(&schedule, &restorable, image);
            if !image.protected && (expired.contains(&&*image.id) || is_interrupted) {
                self.expire(server, image).await?;
            }
        }
        Ok(())
    }

    /// The image is marked first and deleted last, so that the next run finishes an interrupted deletion.
    pub(super) async fn expire(&self, server: &Server, image: &Image) -> Result<()> {
        let backups = self.volume_backups(server, image).await?;
        if backups.iter().any(|backup| backup.status == "restoring") {
            return Ok(());
        }
        self.set_state(server, &image.id, EXPIRED).await?;
        for backup in backups {
            self.clients.volumes()?.delete_backup(server, &backup.id).await?;
        }
        self.delete_image(server, &image.id).await
    }
}

/// Whether the schedule would delete the image if it were whole. Its mark alone is no proof, since users can set it.
fn would_expire(schedule: &Schedule, restorable: &[Made], image: &Image) -> bool {
    let Ok(at) = image.created_at.parse() else { return false };
    let all = [restorable, &[Made::new(image.id.to_string(), at, Some(true))]].concat();
    schedule.spare(&all).contains(&&*image.id)
}
