//! The images that servers boot from, and those that their snapshots go into.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use kodiak_service::chunks::{Chunks, Written};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::nbd::{Device, Exports};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use super::Conductor;
use crate::clients::Acting;
use crate::clients::images::{Image, ImageRecord, Images};
use crate::clients::volumes::Snapshot;
use crate::hypervisor::SnapshotUpload;
use crate::model::devices::{ROOT_DEVICE, VolumeMapping};
use crate::model::guest::{BaseImage, ImageId};
use crate::model::plan::{Change, NewImage};
use crate::model::server::Server;
use crate::model::{Metadata, gibibytes};
use crate::store;

/// Prefixes of properties that describe one image's bytes or origin, and are false of a snapshot.
const NOT_INHERITED: [&str; 10] = [
    "backup_state",
    "backup_type",
    "bdm_v2",
    "block_device_mapping",
    "cinder_encryption_",
    "image_",
    "img_signature",
    "min_",
    "owner_specified.",
    "root_device_name",
];

/// Finds an image's data among the chunks that compute reads too.
#[async_trait]
pub trait ImageManifests: Send + Sync {
    /// The chunk manifest of an active image, unless its data is elsewhere.
    async fn manifest(&self, image: &str) -> Result<Option<String>>;
}

/// Compute's own references to image data, which outlive the images.
#[derive(Clone)]
pub struct BaseImages {
    /// With the shared write lock, which changes to chunks need.
    pub db: Database,
    pub chunks: Chunks,
    pub manifests: Option<Arc<dyn ImageManifests>>,
    pub source: Images,
}

impl BaseImages {
    /// Keeps the data that `key` names. See [`Image::data_key`].
    pub async fn pin(&self, key: &ImageId) -> Result<()> {
        if self.db.group(key.clone(), |key, db| Box::pin(store::base_images::touch(db, key))).await? {
            return Ok(());
        }
        let image = ImageId::from(key.split('_').next().unwrap_or_default());
        let shared = match &self.manifests {
            Some(manifests) => manifests.manifest(&image).await?,
            None => None,
        };
        let data = match shared {
            Some(manifest) => self.chunks.copy(&manifest).await?,
            None => self.download(&image).await?,
        };
        if self.source.get(Acting::Service, &image).await?.is_none_or(|now| now.data_key() != *key) {
            return Err(Error::Conflict(format!("Image {image} was deleted or replaced.")));
        }
        self.db
            .group((key.clone(), data), |(key, data), db| Box::pin(store::base_images::pin(db, key, data)))
            .await
    }

    async fn download(&self, image: &ImageId) -> Result<Written> {
        let (mut response, mut writer) = (self.source.download(image).await?, self.chunks.write().await?);
        let interrupted = |_| Error::Unavailable(format!("The download of image {image} was interrupted."));
        while let Some(bytes) = response.chunk().await.map_err(interrupted)? {
            writer.push(bytes).await?;
        }
        writer.finish().await
    }

    pub async fn release_unused(&self, time: Timestamp) -> Result<()> {
        self.db.group(time, |time, db| Box::pin(store::base_images::release_unused(db, *time))).await
    }
}

#[async_trait]
impl Exports for BaseImages {
    async fn open(&self, image: &str) -> Result<Arc<dyn Device>> {
        let manifest = store::base_images::manifest(&mut *self.db.read().await?, image).await?;
        let manifest = manifest.ok_or_else(|| Error::not_found("base image", image))?;
        Ok(Arc::new(self.chunks.read(&manifest).await?.random().await?))
    }
}

/// The image for a snapshot, with what it inherits from the server's image.
fn record(server: &Server, image: &NewImage) -> ImageRecord {
    let details = &server.details;
    let mut properties = details.image_properties.clone();
    let min_ram = properties.get("min_ram").and_then(|text| text.parse().ok()).unwrap_or(0);
    properties.retain(|name, _| !NOT_INHERITED.iter().any(|prefix| name.starts_with(prefix)));
    // A volume's image metadata has these beside the properties.
    for name in ["checksum", "container_format", "disk_format", "size"] {
        properties.remove(name);
    }
    properties.insert("base_image_ref".into(), server.image_id.as_deref().unwrap_or_default().into());
    properties.insert("instance_uuid".into(), server.id.to_string());
    properties.insert("user_id".into(), server.user_id.clone());
    properties.extend(image.properties.clone());
    ImageRecord {
        id: image.id.clone(),
        name: image.name.clone(),
        disk_format: "raw",
        container_format: "bare",
        visibility: "private",
        min_disk: gibibytes(details.root_size(&details.flavor)),
        min_ram,
        properties,
    }
}

impl Conductor {
    pub(super) async fn create_image(&self, server: &Server, image: &NewImage) -> Result<()> {
        self.clients.images.create(Acting::OwnerOf(server), record(server, image)).await
    }

    /// An image that its owner has protected stays.
    pub(super) async fn delete_image(&self, server: &Server, image: &ImageId) -> Result<()> {
        match found(self.clients.images.delete(Acting::OwnerOf(server), image).await) {
            Err(Error::Refused(reason)) => tracing::warn!(%image, reason, "the image was not deleted"),
            result => drop(result?),
        }
        Ok(())
    }

    pub(super) async fn rotate_backups(&self, server: &Server, backup_type: &str, keep: usize) -> Result<()> {
        let backups = self.clients.images.backups(Acting::OwnerOf(server), &server.id, backup_type).await?;
        let wanted = [("instance_uuid", &*server.id), ("image_type", "backup"), ("backup_type", backup_type)];
        let is_ours = |properties: Metadata| {
            wanted.iter().all(|(name, value)| properties.get(*name).is_some_and(|found| found == value))
        };
        let complete = backups.iter().filter(|image| image.status == "active" && is_ours(image.properties()));
        for image in complete.skip(keep).collect::<Vec<_>>() {
            self.delete_image(server, &image.id).await?;
        }
        Ok(())
    }

    /// Makes the snapshot in this image the server's root disk.
    pub(super) async fn adopt_snapshot(&self, server: &Server, id: &ImageId) -> Result<Vec<Change>> {
        let image = self.clients.images.get(Acting::OwnerOf(server), id).await?;
        let image: Image = image.ok_or_else(|| Error::not_found("image", &**id))?;
        let virtual_size = server.details.root_size(&server.details.flavor);
        let base = BaseImage { id: image.data_key(), format: "raw".into(), virtual_size };
        self.base_images.pin(&base.id).await?;
        Ok(vec![Change::Root(base), Change::ShelvedImage(Some(image.id))])
    }

    pub(super) async fn delete_shelved_image(&self, server: &Server) -> Result<Vec<Change>> {
        if let Some(image) = &server.details.shelved_image {
            self.delete_image(server, image).await?;
        }
        Ok(vec![Change::ShelvedImage(None)])
    }

    pub(super) async fn delete_snapshots(&self, server: &Server, image: &ImageId) -> Result<()> {
        for snapshot in self.clients.volumes()?.snapshots_for(server, image).await? {
            // One that failed can be deleted too.
            self.await_snapshot(server, &snapshot).await.ok();
            self.outlast(server, &snapshot.id, "backing-up").await?;
            if snapshot.status != "deleting" {
                self.clients.volumes()?.delete_snapshot(server, &snapshot.id).await?;
            }
            // The next action may delete the volume, which a snapshot prevents.
            self.outlast(server, &snapshot.id, "deleting").await?;
        }
        Ok(())
    }

    /// Snapshots each volume for an image, and waits for the snapshots.
    pub(super) async fn take_snapshots<'a>(
        &self,
        server: &'a Server,
        image: &ImageId,
    ) -> Result<Vec<(&'a VolumeMapping, Snapshot)>> {
        let mut taken = Vec::new();
        for mapping in &server.details.volumes {
            let Some(volume) = &mapping.volume else { continue };
            taken.push((mapping, self.clients.volumes()?.create_snapshot(server, volume, image).await?));
        }
        for (_, snapshot) in &taken {
            self.await_snapshot(server, snapshot).await?;
        }
        Ok(taken)
    }

    pub(super) async fn set_block_devices(
        &self,
        server: &Server,
        image: &ImageId,
        entries: Vec<Value>,
    ) -> Result<()> {
        let properties = [
            ("block_device_mapping", json!(entries).to_string()),
            ("bdm_v2", "True".into()),
            ("root_device_name", format!("/dev/{ROOT_DEVICE}")),
        ];
        self.clients.images.set_properties(Acting::OwnerOf(server), image, &properties).await
    }

    /// Leaves the image without data, and names a snapshot of each volume in its `block_device_mapping`.
    pub(super) async fn snapshot_volumes(&self, server: &Server, image: &ImageId) -> Result<()> {
        let mut entries = Vec::new();
        for (mapping, snapshot) in self.take_snapshots(server, image).await? {
            let mut entry = block_device(mapping, "snapshot", snapshot.size);
            entry["snapshot_id"] = snapshot.id.into();
            entries.push(entry);
        }
        self.set_block_devices(server, image, entries).await?;
        self.clients.images.upload(image, stream::empty().boxed()).await
    }
}

/// An entry of an image's `block_device_mapping`, without the id of its source.
pub(super) fn block_device(mapping: &VolumeMapping, source_type: &str, size: i64) -> Value {
    let mut entry = json!({
        "source_type": source_type,
        "destination_type": "volume",
        "volume_size": size,
        "device_name": format!("/dev/{}", mapping.device),
        "boot_index": (mapping.device == ROOT_DEVICE).then_some(0),
        "delete_on_termination": mapping.delete_on_termination,
        "tag": mapping.tag,
    });
    if let Some(disc) = mapping.disc {
        (entry["device_type"], entry["disk_bus"]) = (json!("cdrom"), json!(disc.bus));
        entry["boot_index"] = json!(disc.boot_index);
    }
    entry
}
