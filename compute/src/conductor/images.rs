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
use crate::clients::images::{CONVERTED, Image, ImageRecord, Images};
use crate::clients::networks::Port;
use crate::clients::volumes::Snapshot;
use crate::hypervisor::SnapshotUpload;
use crate::model::devices::{ROOT_DEVICE, VolumeMapping};
use crate::model::guest::{BaseImage, ImageId};
use crate::model::plan::{Change, NewImage};
use crate::model::restore_point::{SETTINGS, Settings, is_backup};
use crate::model::server::Server;
use crate::model::{Metadata, gibibytes};
use crate::store;

/// Prefixes of properties that describe one image's bytes or origin, and are false of a snapshot.
const NOT_INHERITED: [&str; 11] = [
    "backup_state",
    "backup_type",
    "bdm_v2",
    "block_device_mapping",
    "cinder_encryption_",
    "image_",
    "img_signature",
    SETTINGS,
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
            _ if key.ends_with(CONVERTED) => {
                self.store(&image, self.source.download_raw(&image).await?).await?
            }
            Some(manifest) => self.chunks.copy(&manifest).await?,
            None => self.store(&image, self.source.download(&image).await?).await?,
        };
        if self.source.get(Acting::Service, &image).await?.is_none_or(|now| now.data_key() != *key) {
            return Err(Error::Conflict(format!("Image {image} was deleted or replaced.")));
        }
        self.db
            .group((key.clone(), data), |(key, data), db| Box::pin(store::base_images::pin(db, key, data)))
            .await
    }

    async fn store(&self, image: &ImageId, mut response: reqwest::Response) -> Result<Written> {
        let mut writer = self.chunks.write().await?;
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
        let mut record = record(server, image);
        // A snapshot gets none, because it may become a template that other projects see.
        if is_backup(&record.properties) {
            let settings = self.settings(server).await?;
            record.properties.insert(SETTINGS.into(), json!(settings).to_string());
        }
        self.clients.images.create(Acting::OwnerOf(server), record).await
    }

    async fn settings(&self, server: &Server) -> Result<Settings> {
        let details = &server.details;
        let mut ports: Vec<Port> = Vec::new();
        for nic in &details.nics {
            let Some(id) = nic.port_id() else { continue };
            ports.extend(self.clients.networks()?.get::<Port>(Acting::Service, id).await?);
        }
        let mut security_groups = ports.first().map(|port| port.security_groups.clone()).unwrap_or_default();
        security_groups.retain(|group| ports.iter().all(|port| port.security_groups.contains(group)));

        let mut volume_types = Metadata::new();
        for mapping in &details.volumes {
            let Some(id) = &mapping.volume else { continue };
            let volume = self.clients.volumes()?.get(Acting::OwnerOf(server), id).await?;
            volume_types.extend(volume.and_then(|it| it.volume_type).map(|kind| (id.to_string(), kind)));
        }

        Ok(Settings {
            flavor: details.flavor.id.to_string(),
            groups_by_network: ports
                .iter()
                .map(|port| (port.network_id.to_string(), port.security_groups.clone()))
                .collect(),
            networks: ports.into_iter().map(|port| port.network_id).collect(),
            security_groups,
            metadata: details.metadata.clone(),
            tags: details.tags.clone(),
            description: server.description.clone(),
            key: details.key.clone(),
            group: server.group_id.clone(),
            zone: details.placement.zone.clone(),
            config_drive: server.config_drive,
            volume_types,
        })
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
        // A backup that lacks a part replaces no older one.
        let mut restorable = Vec::new();
        for image in complete.collect::<Vec<_>>() {
            if !image.properties().contains_key("block_device_mapping")
                || self.is_restorable(server, image).await?
            {
                restorable.push(image);
            }
        }
        for image in restorable.into_iter().skip(keep) {
            if !image.properties().contains_key("block_device_mapping") {
                self.delete_image(server, &image.id).await?;
            } else if !image.protected {
                self.expire(server, image).await?;
            }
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
                self.clients.volumes()?.delete_snapshot(Acting::OwnerOf(server), &snapshot.id).await?;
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
            self.record_part(server, image, &snapshot).await?;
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
