//! Creating, attaching and releasing a server's volumes.

use std::time::Duration;

use kodiak_service::db::Select;
use kodiak_service::{Error, Result};

use super::Conductor;
use crate::clients::Acting;
use crate::clients::volumes::{Snapshot, Volume};
use crate::model::devices::VolumeMapping;
use crate::model::guest::{ImageId, VolumeId};
use crate::model::hardware::Features;
use crate::model::host::{Role, Service};
use crate::model::plan::Change;
use crate::model::requirements::{check_image, check_memory};
use crate::model::server::Server;
use crate::model::{ActionId, AttachmentId, DeviceId};

/// The statuses of a volume whose data is being replaced.
const FILLING: [&str; 4] = ["creating", "downloading", "restoring-backup", "reverting"];
/// The other statuses that end by themselves.
const BUSY: [&str; 4] = ["backing-up", "extending", "retyping", "uploading"];

/// The pauses between two looks at a volume or snapshot that is being filled.
pub(super) fn pauses() -> impl Iterator<Item = Duration> {
    (0..).map(|look: u64| Duration::from_millis((20 + look * 20).min(1000)))
}

pub(super) fn mapping<'a>(server: &'a Server, id: &DeviceId) -> Option<&'a VolumeMapping> {
    server.details.volumes.iter().find(|mapping| mapping.id == *id)
}

fn detached() -> Error {
    Error::Conflict("The volume is no longer attached to the server.".into())
}

pub(super) fn volume_of<'a>(server: &'a Server, id: &DeviceId) -> Result<&'a VolumeId> {
    mapping(server, id).and_then(|mapping| mapping.volume.as_ref()).ok_or_else(detached)
}

pub(super) fn attachment_of<'a>(server: &'a Server, id: &DeviceId) -> Result<&'a AttachmentId> {
    mapping(server, id).and_then(|mapping| mapping.attachment.as_ref()).ok_or_else(detached)
}

impl Conductor {
    /// The volume once it is no longer being filled, or `None` if it is gone.
    async fn await_volume(&self, server: &Server, id: &VolumeId) -> Result<Option<Volume>> {
        self.outlast_volume(server, id, &FILLING).await
    }

    /// The volume once the volume service has no job for it, or `None` if it is gone.
    pub(super) async fn await_idle(&self, server: &Server, id: &VolumeId) -> Result<Option<Volume>> {
        self.outlast_volume(server, id, &[FILLING, BUSY].concat()).await
    }

    async fn outlast_volume(
        &self,
        server: &Server,
        id: &VolumeId,
        statuses: &[&str],
    ) -> Result<Option<Volume>> {
        let mut pauses = pauses();
        loop {
            match self.clients.volumes()?.get(Acting::OwnerOf(server), id).await? {
                Some(volume) if statuses.contains(&volume.status.as_str()) => {}
                settled => return Ok(settled),
            }
            tokio::time::sleep(pauses.next().unwrap_or_default()).await;
        }
    }

    pub(super) async fn usable_volume(&self, server: &Server, id: &VolumeId) -> Result<Volume> {
        match self.await_volume(server, id).await? {
            Some(volume) if !volume.status.starts_with("error") => Ok(volume),
            Some(volume) => Err(Error::invalid(format!("Volume {id} has status {}.", volume.status))),
            None => {
                Err(Error::invalid(format!("Volume {id} was not found in project {}.", server.project_id)))
            }
        }
    }

    pub(super) async fn check_volumes(&self, server: &Server) -> Result<()> {
        for id in server.details.volumes.iter().filter_map(|mapping| mapping.volume.as_ref()) {
            self.usable_volume(server, id).await?;
        }
        Ok(())
    }

    pub(super) async fn await_snapshot(&self, server: &Server, snapshot: &Snapshot) -> Result<()> {
        let mut pauses = pauses();
        loop {
            let now = self.clients.volumes()?.snapshot(Acting::OwnerOf(server), &snapshot.id).await?;
            match now.as_ref().map(|snapshot| &*snapshot.status) {
                Some("available" | "backing-up") => return Ok(()),
                Some("creating") => tokio::time::sleep(pauses.next().unwrap_or_default()).await,
                _ => {
                    return Err(Error::Conflict(format!(
                        "The snapshot of volume {} failed.",
                        snapshot.volume_id
                    )));
                }
            }
        }
    }

    /// Waits while a snapshot has this status.
    pub(super) async fn outlast(&self, server: &Server, snapshot: &str, status: &str) -> Result<()> {
        let (volumes, mut pauses) = (self.clients.volumes()?, pauses());
        while volumes.snapshot(Acting::OwnerOf(server), snapshot).await?.is_some_and(|it| it.status == status)
        {
            tokio::time::sleep(pauses.next().unwrap_or_default()).await;
        }
        Ok(())
    }

    pub(super) async fn create_volume(&self, server: &Server, id: &DeviceId) -> Result<Vec<Change>> {
        let mapping = mapping(server, id).ok_or_else(detached)?;
        let volume = self.clients.volumes()?.create(server, mapping).await?;
        let mut changes = vec![Change::VolumeCreated(id.clone(), volume.id.clone())];
        if mapping.has_snapshot_properties {
            let properties = self.usable_volume(server, &volume.id).await?.volume_image_metadata;
            check_image(&properties)?;
            Features::check(server.details.hardware_version, &properties, &server.details.flavor)?;
            check_memory(&properties, &server.details.flavor)?;
            // A volume without properties has those of the request's imageRef.
            if !properties.is_empty() || server.image_id.is_none() {
                changes.push(Change::ImageProperties(properties));
            }
        }
        Ok(changes)
    }

    pub(super) async fn reserve_volume(
        &self,
        server: &Server,
        id: &DeviceId,
        action: &ActionId,
    ) -> Result<Vec<Change>> {
        let volume = self.usable_volume(server, volume_of(server, id)?).await?;
        let attachment =
            self.clients.volumes()?.reserve(server, &volume.id, &format!("{action}/{id}")).await?;
        Ok(vec![Change::VolumeReserved(id.clone(), attachment)])
    }

    pub(super) async fn connect_volume(&self, server: &Server, id: &DeviceId) -> Result<Vec<Change>> {
        let device = &mapping(server, id).ok_or_else(detached)?.device;
        let volume = self.usable_volume(server, volume_of(server, id)?).await?;
        let mut connection =
            self.clients.volumes()?.connect(server, attachment_of(server, id)?, device).await?;
        connection.shareable = volume.multiattach;
        Ok(vec![Change::VolumeConnected(id.clone(), connection)])
    }

    pub(super) async fn complete_attachment(&self, server: &Server, id: &DeviceId) -> Result<()> {
        self.clients.volumes()?.complete(server, attachment_of(server, id)?).await
    }

    pub(super) async fn reimage(&self, server: &Server, id: &DeviceId, image: &ImageId) -> Result<()> {
        let volume = volume_of(server, id)?;
        // An interrupted attempt may still be writing it.
        self.await_volume(server, volume).await?;
        self.clients.volumes()?.reimage(server, volume, image).await
    }

    pub(super) async fn disconnect_volume(&self, server: &Server, id: &DeviceId) -> Result<Vec<Change>> {
        if let Ok(volume) = volume_of(server, id) {
            let volumes = self.clients.volumes()?;
            match self.is_single_machine().await? {
                true => volumes.release(server, volume).await?,
                false => volumes.detach(server, volume).await?,
            }
        }
        Ok(vec![Change::VolumeDisconnected(id.clone())])
    }

    /// Whether the only hypervisor is a control node's own. Only then is a host's word that a guest has let go enough.
    async fn is_single_machine(&self) -> Result<bool> {
        let hosts = Select::<Service>::new().equal("role", Role::Compute).limit(2);
        let hosts = hosts.all(&mut *self.db.read().await?).await?;
        Ok(matches!(hosts.as_slice(), [only] if only.node.is_some() && only.is_up()))
    }

    pub(super) async fn delete_volume(&self, server: &Server, id: &DeviceId) -> Result<()> {
        let volumes = self.clients.volumes()?;
        let doomed = match mapping(server, id).map(|mapping| mapping.volume.clone()) {
            Some(Some(volume)) => vec![volume],
            Some(None) => {
                volumes.created_for(server, id).await?.into_iter().map(|volume| volume.id).collect()
            }
            None => Vec::new(),
        };
        for volume in doomed {
            if let Some(volume) = self.await_volume(server, &volume).await? {
                self.defer_deletion(server, &volume).await?;
                self.delete_unless_needed(Acting::OwnerOf(server), &volume.id).await?;
            }
        }
        Ok(())
    }

    /// A volume that has snapshots or other attachments stays, and the action goes on.
    pub(super) async fn delete_unless_needed(&self, owner: Acting<'_>, volume: &VolumeId) -> Result<()> {
        match self.clients.volumes()?.delete(owner, volume).await {
            Err(error) if error.status().is_client_error() => {
                tracing::warn!(%volume, %error, "the volume was not deleted");
            }
            result => result?,
        }
        Ok(())
    }
}
