//! Streams a guest's root disk, flattened to raw, into an image. No copy of the disk is made on the host.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kodiak_service::nbd::{Client, Device};
use kodiak_service::{Error, Result};
use tokio::net::UnixStream;

use super::commands::Operation;
use super::disks::{self, Files};
use super::error::{fault, from_host, from_io, remove};
use super::libvirt::Connection;
use super::xml::element;
use super::{Inner, image_server};
use crate::model::guest::{BaseImage, ImageId, RootDisk, ServerId};

const EXPORT: &str = "root";
const READ_BYTES: u64 = 1 << 20;
const READS_IN_FLIGHT: usize = 4;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);
const EXPORT_POLL: Duration = Duration::from_millis(10);

pub fn socket_name(id: &ServerId) -> String {
    format!("snapshot-{id}.sock")
}

impl Inner {
    /// Ends the backup job of a snapshot, if there is one. The caller holds the guest's lock.
    pub(super) async fn end_snapshot(&self, libvirt: &Connection, id: &ServerId) -> Result<()> {
        if self.is_real() && libvirt.state(id).await?.is_on() {
            libvirt.abort_job(id).await?;
        }
        self.sandbox(id)?.expose("snapshot", []).await.map_err(from_host)?;
        remove(&Files(self.records.folder(id)).snapshot_scratch())
    }
}

impl Operation<'_> {
    pub async fn snapshot(&self, image: &ImageId) -> Result<()> {
        let (hypervisor, guest) = (self.hypervisor, self.guest);
        let root = guest.root.as_ref().ok_or_else(|| Error::invalid("The server has no local root disk."))?;
        if !hypervisor.is_real() {
            self.freeze(Duration::ZERO).await?;
            // A test guest has no disk. Its id stands for the content.
            let content = Bytes::from(guest.id.to_string());
            return hypervisor.snapshots.upload(image, stream::iter([Ok(content)]).boxed()).await;
        }
        let socket = hypervisor.host.shared_socket(&socket_name(&guest.id)).map_err(from_host)?;
        hypervisor.end_snapshot(&self.libvirt, &guest.id).await?;
        let (sandbox, name) = (hypervisor.sandbox(&guest.id)?, socket_name(&guest.id));
        sandbox.remove_socket(&name).map_err(from_host)?;
        // Dropping the process ends it.
        let _server = if self.state().await?.is_on() {
            let disk = self.files().root(guest);
            self.on_files(move |files| disks::create_scratch(files, &disk)).await?;
            self.expose("snapshot", vec![self.files().snapshot_scratch()]).await?;
            // A backup of the whole server has frozen it for its volumes already.
            let was_frozen = hypervisor.is_frozen(&guest.id);
            if !was_frozen {
                self.freeze(Duration::ZERO).await?;
            }
            let exported = self.export_running(&socket.inside).await;
            exported.and(if was_frozen {
                self.end_freeze().await
            } else {
                hypervisor.thaw(&guest.id).await
            })?;
            None
        } else {
            Some(self.export_stopped(root, &socket.outside).await?)
        };
        let upload = async {
            hypervisor.snapshots.upload(image, read_export(sandbox.connect(&name).await).await?).await
        };
        let uploaded = self.unless_abandoned(upload).await;
        uploaded.and(hypervisor.end_snapshot(&self.libvirt, &guest.id).await)
    }

    /// Has QEMU export the disk as it is at this moment, while the guest continues.
    async fn export_running(&self, socket: &Path) -> Result<()> {
        let files = self.files();
        let disk = element("disk")
            .with("name", self.definition()?.root_target()?)
            .with("type", "file")
            .with("exportname", EXPORT)
            .child(element("driver").with("type", "qcow2"))
            .child(element("scratch").with("file", files.snapshot_scratch().display()));
        let backup = element("domainbackup")
            .with("mode", "pull")
            .child(element("server").with("transport", "unix").with("socket", socket.display()))
            .child(element("disks").child(disk));
        self.libvirt.begin_backup(&self.guest.id, backup.to_string()).await
    }

    async fn export_stopped(&self, root: &RootDisk, socket: &Path) -> Result<tokio::process::Child> {
        let images = self.hypervisor.host.shared_socket(image_server::SOCKET).map_err(from_host)?.outside;
        // The sockets' full paths may be too long, so the program runs in their folder.
        let folder = images.parent().unwrap_or(&images);
        let folder = folder.canonicalize().map_err(from_io("resolve", folder))?;
        let (backing, overlay) = (backing_options(&root.image)?, self.files().root(self.guest));
        self.on_files(move |_| disks::overlay_size(&overlay).map(drop)).await?;
        let file = serde_json::json!({"driver": "file", "filename": self.files().root(self.guest).to_string_lossy()});
        let disk = serde_json::json!({"driver": "qcow2", "file": file, "backing": backing});
        // If Kodiak is killed, the server must not keep its lock on the disk.
        let mut command = tokio::process::Command::new("setpriv");
        command.args(["--pdeathsig=KILL", "qemu-nbd", "--read-only", "--export-name", EXPORT]);
        command
            .arg(format!("--socket=/proc/self/cwd/{}", socket_name(&self.guest.id)))
            .arg(format!("json:{disk}"));
        command.current_dir(folder).stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| fault(format!("Failed to run qemu-nbd: {error}")))?;
        let started = Instant::now();
        while !socket.exists() && started.elapsed() < EXPORT_TIMEOUT {
            if child.try_wait().map_err(Error::internal)?.is_some() {
                let output = child.wait_with_output().await.map_err(Error::internal)?;
                return Err(fault(String::from_utf8_lossy(&output.stderr).trim()));
            }
            tokio::time::sleep(EXPORT_POLL).await;
        }
        Ok(child)
    }
}

/// QEMU's options for the image under a root disk.
fn backing_options(image: &BaseImage) -> Result<serde_json::Value> {
    if image.is_iso() {
        return Ok(serde_json::Value::Null);
    }
    let format = disks::image_format(image)?;
    let server = serde_json::json!({"type": "unix", "path": image_server::SOCKET});
    let mut backing = serde_json::json!({
        "driver": format,
        "file": {"driver": "nbd", "server": server, "export": image.id},
    });
    if format == "qcow2" {
        backing["backing"] = serde_json::Value::Null;
    }
    Ok(backing)
}

async fn read_export(connection: std::io::Result<UnixStream>) -> Result<BoxStream<'static, Result<Bytes>>> {
    fn unreadable(error: impl std::fmt::Debug) -> Error {
        tracing::warn!(?error, "failed to read a root disk for a snapshot");
        Error::Unavailable("Failed to read the server's root disk.".into())
    }
    let connection = connection.map_err(unreadable)?;
    let disk = Arc::new(Client::open(connection.into_split(), EXPORT).await.map_err(unreadable)?);
    let size = disk.size();
    let reads = stream::iter((0..size).step_by(READ_BYTES as usize)).map(move |start| {
        let disk = disk.clone();
        async move { disk.read(start..size.min(start + READ_BYTES)).await.map_err(unreadable) }
    });
    let pieces = reads.buffered(READS_IN_FLIGHT).flat_map(|read| match read {
        Ok(pieces) => stream::iter(pieces.into_iter().map(Ok).collect::<Vec<_>>()),
        Err(error) => stream::iter(vec![Err(error)]),
    });
    Ok(pieces.boxed())
}
