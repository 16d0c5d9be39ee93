//! Restoring, growing and moving the volumes that a server already has.

use kodiak_service::{Error, Result};

use super::Conductor;
use super::volumes::{attachment_of, mapping, volume_of};
use crate::clients::Acting;
use crate::model::devices::VolumeMapping;
use crate::model::disk_plan::{Saved, growing_root};
use crate::model::plan::Change;
use crate::model::server::Server;
use crate::model::state::TaskState;
use crate::model::{ActionId, DeviceId};

impl Conductor {
    /// Unlike a new attachment, this accepts a volume that a failed rollback has left in an error status.
    pub(super) async fn hold_volume(
        &self,
        server: &Server,
        id: &DeviceId,
        action: &ActionId,
    ) -> Result<Vec<Change>> {
        let key = format!("{action}/{id}");
        let attachment = self.clients.volumes()?.reserve(server, volume_of(server, id)?, &key).await?;
        Ok(vec![Change::VolumeHeld(id.clone(), attachment)])
    }

    /// Nothing else writes to the volume meanwhile, so a second attempt gives the same result.
    pub(super) async fn restore_volume(&self, server: &Server, id: &DeviceId, saved: &Saved) -> Result<()> {
        let volumes = self.clients.volumes()?;
        let volume = volume_of(server, id)?;
        self.await_idle(server, volume).await?;
        volumes.detach_except(server, volume, attachment_of(server, id)?).await?;

        let start = || async {
            match saved {
                Saved::Snapshot(snapshot) => {
                    self.outlast(server, snapshot, "backing-up").await?;
                    volumes.revert(server, volume, snapshot).await
                }
                Saved::Backup(backup) => volumes.restore(server, volume, backup).await,
                Saved::Image(image) => volumes.reimage_reserved(server, volume, image).await,
            }
        };
        if start().await.is_err() {
            // The request of an interrupted attempt may have arrived just before this one.
            self.await_idle(server, volume).await?;
            start().await?;
        }
        let result = self.usable_volume(server, volume).await;
        if result.is_err()
            && volumes.protection(Acting::OwnerOf(server), volume).await.is_ok_and(|it| it.undamaged)
        {
            volumes.clear_error(server, volume).await?;
            return Err(Error::Conflict(format!(
                "Failed to roll back volume {volume}, which is undamaged. See `openstack volume message list`. Roll \
                 back again, or hard-reboot the server to use its disks, which may be from different times."
            )));
        }
        match result {
            Err(Error::Invalid(reason)) => Err(Error::Conflict(format!(
                "{reason} See `openstack volume message list`, and roll back again. To use the volume as it is, an \
                 administrator must run `openstack volume set --state available {volume}`."
            ))),
            result => result.map(drop),
        }
    }

    /// A volume that is smaller than the old flavor's disk has a size that the user chose, and keeps it.
    pub(super) async fn grow_root(&self, server: &Server) -> Result<()> {
        let Some(root) = growing_root(server) else { return Ok(()) };
        let id = volume_of(server, &root.id)?;
        let wanted = server.details.other_flavor().root_gib;
        self.await_idle(server, id).await?;
        let size = self.usable_volume(server, id).await?.size;
        // Earlier releases resized highly available servers without their root volumes.
        let is_chosen = size < server.details.flavor.root_gib && !server.details.is_highly_available();
        if is_chosen || size >= wanted {
            return Ok(());
        }

        let extended = self.clients.volumes()?.extend(server, id, wanted).await;
        self.await_idle(server, id).await?;
        // An interrupted attempt may have been faster.
        if self.usable_volume(server, id).await?.size >= wanted { Ok(()) } else { extended }
    }

    pub(super) async fn create_root_volume(
        &self,
        server: &Server,
        root: &VolumeMapping,
    ) -> Result<Vec<Change>> {
        let volume = self.clients.volumes()?.create(server, root).await?;
        self.usable_volume(server, &volume.id).await?;
        if let Some(id) = &server.image_id {
            let name =
                self.clients.images.get(Acting::OwnerOf(server), id).await?.and_then(|image| image.name);
            self.clients.volumes()?.set_origin(server, &volume.id, id, &name.unwrap_or_default()).await?;
        }
        let root = VolumeMapping { volume: Some(volume.id), ..root.clone() };
        Ok(vec![Change::RootVolume(Box::new(root))])
    }

    /// Keeps a volume that has become the root disk, except for a delete, which may have been planned without it.
    pub(super) async fn discard_root_volume(&self, server: &Server, id: &DeviceId) -> Result<()> {
        let is_deleting = server.task_state == Some(TaskState::Deleting);
        if mapping(server, id).is_some_and(|root| !(is_deleting && root.delete_on_termination)) {
            return Ok(());
        }
        for volume in self.clients.volumes()?.created_for(server, id).await? {
            self.await_idle(server, &volume.id).await?;
            self.delete_unless_needed(Acting::OwnerOf(server), &volume.id).await?;
        }
        Ok(())
    }

    pub(super) async fn store_volume(&self, server: &Server, id: &DeviceId) -> Result<()> {
        let volumes = self.clients.volumes()?;
        let id = volume_of(server, id)?;
        self.await_idle(server, id).await?;
        let started = volumes.move_to_store(server, id).await;
        self.await_idle(server, id).await?;
        if volumes.protection(Acting::OwnerOf(server), id).await?.in_store {
            return Ok(());
        }
        started?;
        Err(Error::Conflict(format!("Failed to move volume {id}. See `openstack volume message list`.")))
    }
}
