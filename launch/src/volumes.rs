//! Volumes that servers boot from, and their move into the object store.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Source;
use crate::api::{Cloud, Error, IMAGE, Request, Result, VOLUME, choose, poll, unless};
use crate::protection::{RestorePoint, Survives};
use crate::ssh::image_user;

/// Compute takes two or three passes, 10 seconds apart, to delete a volume that its snapshots no longer keep.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// A volume in the volume service.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// The id.
    pub id: String,
    /// The name, which need not be unique.
    pub name: Option<String>,
    /// The size in GiB.
    pub size: u64,
    /// Cinder's status, such as `available`.
    pub status: String,
    bootable: String,
    #[serde(default)]
    volume_image_metadata: BTreeMap<String, String>,
}

impl Volume {
    /// The name, or the id if it has none.
    pub fn label(&self) -> &str {
        self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.id)
    }

    pub(crate) fn login_user(&self) -> Option<&str> {
        image_user(self.image_property("os_admin_user"), self.image_property("os_distro"))
    }

    fn image_property(&self, name: &str) -> Option<&str> {
        self.volume_image_metadata.get(name).map(String::as_str)
    }
}

impl From<&Volume> for Source {
    fn from(volume: &Volume) -> Source {
        Source {
            id: volume.id.clone(),
            name: volume.label().to_owned(),
            entry: None,
            disk_gib: 0,
            has_volumes: true,
            ram_mib: volume.image_property("min_ram").and_then(|text| text.parse().ok()).unwrap_or(0),
            login_user: volume.login_user().map(str::to_owned),
        }
    }
}

#[derive(Deserialize)]
struct VolumeProtection {
    in_store: bool,
    survives: Survives,
}

impl Cloud {
    /// The volumes that a new server can boot from.
    pub async fn bootable_volumes(&self) -> Result<Vec<Volume>> {
        let mut volumes: Vec<Volume> = self.list(VOLUME, "volumes", &[("status", "available")]).await?;
        volumes.retain(|volume| volume.bootable == "true");
        Ok(volumes)
    }

    /// The project's one volume with this name or id.
    pub async fn find_volume(&self, wanted: &str) -> Result<Volume> {
        let volumes: Vec<Volume> = self.list(VOLUME, "volumes", &[]).await?;
        choose("volume", wanted, volumes, |it| [&it.id, it.label()])
    }

    pub(crate) async fn find_volume_by_id(&self, id: &str) -> Result<Option<Volume>> {
        unless(StatusCode::NOT_FOUND, self.fetch(Request::get(VOLUME, &["volumes", id]), "volume").await)
    }

    /// Waits until a volume has left `status`. Returns `None` if it no longer exists.
    pub(crate) async fn volume_after(&self, id: &str, status: &str) -> Result<Option<Volume>> {
        poll(|| self.find_volume_by_id(id), |found| found.as_ref().is_none_or(|it| it.status != status)).await
    }

    /// Whether the volume has snapshots, and all of them are parts of these snapshots of a server.
    pub async fn is_kept_only_by(&self, volume: &Volume, points: &[RestorePoint]) -> Result<bool> {
        let mut mappings: Vec<Value> = Vec::new();
        for point in points {
            let image: Value = self.fetch(Request::get(IMAGE, &["images", &point.id]), "").await?;
            let text = image["block_device_mapping"].as_str().unwrap_or_default();
            mappings.extend(serde_json::from_str::<Vec<Value>>(text).unwrap_or_default());
        }

        let snapshots: Vec<Value> = self.list(VOLUME, "snapshots", &[("volume_id", &volume.id)]).await?;
        let is_part = |snapshot: &Value| mappings.iter().any(|it| it["snapshot_id"] == snapshot["id"]);
        Ok(!snapshots.is_empty() && snapshots.iter().all(is_part))
    }

    /// Waits up to a minute for compute to delete a deleted server's volume. Returns whether it is gone.
    pub async fn await_deletion(&self, volume: &Volume) -> Result<bool> {
        let gone = poll(|| self.find_volume_by_id(&volume.id), |found: &Option<Volume>| found.is_none());
        Ok(tokio::time::timeout(DELETION_TIMEOUT, gone).await.ok().transpose()?.is_some())
    }

    /// Moves a volume into the object store, unless it is there already, and waits for the copy.
    pub async fn move_volume_to_store(&self, volume: &Volume) -> Result<Survives> {
        self.required_store_type().await?;
        self.send(Request::post(VOLUME, &["volumes", &volume.id, "move-to-store"], json!({}))).await?;
        self.volume_after(&volume.id, "retyping").await?;

        let request = Request::get(VOLUME, &["volumes", &volume.id, "protection"]);
        let protection: VolumeProtection = self.fetch(request, "protection").await?;
        if protection.in_store {
            return Ok(protection.survives);
        }

        let mut request = Request::get(VOLUME, &["messages"]);
        request.query = vec![("resource_uuid", volume.id.clone()), ("sort", "created_at:desc".into())];
        let messages: Value = self.fetch(request, "messages").await.unwrap_or_default();
        let reason = messages[0]["user_message"].as_str().unwrap_or("See the node's log.");
        Err(Error::conflict(format!("The volume {} was not moved. {reason}", volume.label())))
    }
}
