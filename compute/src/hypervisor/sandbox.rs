//! Decides which files, sockets and images a guest's QEMU can reach.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use kodiak_host::Sandbox;
use kodiak_service::Result;

use super::commands::Operation;
use super::error::from_host;
use super::{Inner, image_server};
use crate::model::guest::ServerId;

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

impl Inner {
    pub(super) fn sandbox(&self, id: &ServerId) -> Result<Sandbox> {
        self.host.sandbox(id).map_err(from_host)
    }

    /// A restarted export has a new socket, to which QEMU reconnects.
    pub(super) async fn keep_sandboxes_current(&self) -> Infallible {
        loop {
            if let Err(error) = self.host.refresh_sandboxes().await {
                tracing::debug!(%error, "failed to refresh the sockets of guests");
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}

impl Operation<'_> {
    /// Prepares the sandbox before QEMU starts. Its label lists the images that it may read.
    pub async fn create_sandbox(&self) -> Result<()> {
        let (hypervisor, guest, files) = (self.hypervisor, self.guest, self.files());
        if !hypervisor.is_real() {
            return Ok(());
        }
        let mut own = vec![files.root(guest), files.rescue(), files.config_drive(), files.nvram()];
        own.extend(guest.blank_disks.iter().map(|disk| files.blank(guest, disk)));
        // Saved memory can be from a definition that had the UEFI variables here.
        own.push(format!("/run/state/libvirt/qemu/nvram/{}_VARS.fd", guest.id).into());
        let images = guest.root.iter().map(|root| &root.image).chain(&guest.rescue);
        let label: Vec<&str> = images.map(|image| &*image.id).collect();
        hypervisor.sandbox(&guest.id)?.create(&own, &label.join("\n")).await.map_err(from_host)?;
        let socket = hypervisor.host.shared_socket(image_server::SOCKET).map_err(from_host)?;
        self.expose("images", vec![socket.inside]).await?;
        self.expose_volumes().await
    }

    pub async fn expose(&self, group: &str, paths: Vec<PathBuf>) -> Result<()> {
        self.hypervisor.sandbox(&self.guest.id)?.expose(group, paths).await.map_err(from_host)
    }

    /// Adds the guest's volumes. Earlier ones stay until [`Self::conceal_other_volumes`].
    pub async fn expose_volumes(&self) -> Result<()> {
        self.expose("wanted volumes", self.volume_sockets()).await
    }

    /// Call it once QEMU has exactly the guest's volumes.
    pub async fn conceal_other_volumes(&self) -> Result<()> {
        self.expose("attached volumes", self.volume_sockets()).await
    }

    fn volume_sockets(&self) -> Vec<PathBuf> {
        self.guest.volumes.iter().map(|volume| volume.socket.clone()).collect()
    }
}
