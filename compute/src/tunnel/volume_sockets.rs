//! The sockets through which a host's guests reach volumes on other machines.
//!
//! Guests outlive the agent. Each socket therefore has a file, from which a restarted agent serves it again before it has
//! reached any gateway. The files are not synced: a guest does not outlive its machine, and starting it rewrites them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kodiak_host::{Host, SharedSocket};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::task::AbortHandle;

use super::sockets::{bind, file_error, remove};
use super::volume_relay::{self, JournalFile, MARKER};
use super::{Dial, Tunnel};
use crate::model::guest::{Guest, ServerId, VolumeDisk, VolumeId};

const FOLDER: &str = "volume-sockets";
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The volume sockets of one host. Clones share them.
#[derive(Clone)]
pub struct VolumeSockets(Option<Arc<Sockets>>);

struct Sockets {
    host: Host,
    dial: Arc<dyn Dial>,
    folder: PathBuf,
    /// Whether QEMU opens the volumes that this machine exports directly.
    has_exports: bool,
    /// By [`Saved::name`].
    served: Mutex<BTreeMap<String, Served>>,
}

/// The content of a socket's file.
#[derive(Clone, Serialize, Deserialize)]
struct Saved {
    server: ServerId,
    volume: VolumeId,
    epoch: i64,
    /// Whether the guest is the volume's only writer, which makes a replay safe. An earlier release did not record it.
    #[serde(default)]
    is_only_writer: bool,
}

impl Saved {
    /// Short enough for a socket address, and safe as a file name whatever the ids contain.
    fn name(&self) -> String {
        let digest = blake3::hash(format!("{}/{}", self.server, self.volume).as_bytes());
        format!("volume-{}", &digest.to_hex()[..32])
    }
}

/// Dropping it closes the socket and its connections.
struct Served {
    /// What applies to the next connection.
    saved: watch::Sender<Saved>,
    task: AbortHandle,
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl VolumeSockets {
    /// For a machine that exports all volumes itself.
    pub fn direct() -> VolumeSockets {
        VolumeSockets(None)
    }

    /// For a joined host: every volume goes through a tunnel. `folder` is the hypervisor's.
    pub fn on_host(host: Host, dial: Arc<dyn Dial>, folder: impl AsRef<Path>) -> VolumeSockets {
        VolumeSockets::new(host, dial, folder.as_ref(), false)
    }

    /// For the hypervisor of a control node. With `has_peers`, the volumes of other nodes go through a tunnel.
    pub fn on_control_node(
        host: Host,
        dial: Arc<dyn Dial>,
        folder: impl AsRef<Path>,
        has_peers: bool,
    ) -> VolumeSockets {
        match (host.is_system(), has_peers) {
            // The system's QEMU cannot enter the folder of the exports.
            (true, _) => VolumeSockets::on_host(host, dial, folder),
            (false, true) => VolumeSockets::new(host, dial, folder.as_ref(), true),
            (false, false) => VolumeSockets::direct(),
        }
    }

    fn new(host: Host, dial: Arc<dyn Dial>, folder: &Path, has_exports: bool) -> VolumeSockets {
        let (folder, served) = (folder.join(FOLDER), Mutex::default());
        VolumeSockets(Some(Arc::new(Sockets { host, dial, folder, has_exports, served })))
    }

    /// Serves the sockets of a guest's volumes, and returns the guest with the paths that QEMU must open.
    pub async fn localize(&self, guest: &Guest) -> Result<Guest> {
        self.serve_all(guest, false).await
    }

    /// The same for the target of a live migration. The attachments still name another host, from which the volume service
    /// concludes that the guest uses tunnels. It therefore does, until the sockets are released.
    pub async fn localize_incoming(&self, guest: &Guest) -> Result<Guest> {
        self.serve_all(guest, true).await
    }

    async fn serve_all(&self, guest: &Guest, is_incoming: bool) -> Result<Guest> {
        let mut guest = guest.clone();
        let Some(sockets) = &self.0 else { return Ok(guest) };
        let mut served = sockets.served.lock().await;
        for disk in &mut guest.volumes {
            let is_only_writer = !disk.shareable && !disk.read_only;
            let saved = Saved {
                server: guest.id.clone(),
                volume: disk.id.clone(),
                epoch: guest.epoch,
                is_only_writer,
            };
            // Another server can move a multiattach volume to another node, and only a tunnel follows it.
            let needs_tunnel = disk.shareable || is_incoming || sockets.folder.join(saved.name()).exists();
            if sockets.has_exports && !needs_tunnel && disk.socket.symlink_metadata().is_ok() {
                continue;
            }
            sockets.save(&saved)?;
            disk.socket = sockets.serve(&mut served, saved)?;
        }
        Ok(guest)
    }

    /// Closes a server's sockets and their connections, except for those of `keep`.
    pub async fn release(&self, server: &ServerId, keep: &[VolumeDisk]) -> Result<()> {
        let Some(sockets) = &self.0 else { return Ok(()) };
        let mut served = sockets.served.lock().await;
        for saved in sockets.load()? {
            if saved.server == *server && keep.iter().all(|disk| disk.id != saved.volume) {
                served.remove(&saved.name());
                remove(&sockets.socket(&saved)?.outside)?;
                sockets.journal(&saved).remove().await?;
                remove(&sockets.folder.join(saved.name()))?;
            }
        }
        Ok(())
    }

    /// Serves the sockets that an earlier process left. All sockets close with the last clone of this value.
    pub async fn run(&self) -> Infallible {
        while let Some(sockets) = &self.0
            && let Err(error) = sockets.restore().await
        {
            tracing::error!(?error, "failed to serve the volume sockets of guests");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        std::future::pending().await
    }
}

impl Sockets {
    fn socket(&self, saved: &Saved) -> Result<SharedSocket> {
        self.host.shared_socket(&format!("{}.sock", saved.name())).map_err(Error::internal)
    }

    fn journal(&self, saved: &Saved) -> JournalFile {
        let name = saved.name();
        JournalFile { host: self.host.clone(), marker: self.folder.join(&name).with_extension(MARKER), name }
    }

    /// Returns the socket's path as QEMU sees it. Open connections continue when the epoch changes.
    fn serve(&self, served: &mut BTreeMap<String, Served>, saved: Saved) -> Result<PathBuf> {
        let (name, socket) = (saved.name(), self.socket(&saved)?);
        if let Some(known) = served.get(&name).filter(|_| socket.outside.exists()) {
            known.saved.send_replace(saved);
            return Ok(socket.inside);
        }
        let journal = self.journal(&saved);
        let (saved, current) = watch::channel(saved);
        let next = move || {
            let Saved { server, volume, epoch, is_only_writer } = current.borrow().clone();
            let tunnel = Tunnel::Volume { server, volume, epoch, protects_writes: true };
            (tunnel, is_only_writer.then(|| journal.clone()))
        };
        let task = tokio::spawn(volume_relay::serve(bind(&socket.outside)?, self.dial.clone(), next));
        served.insert(name, Served { saved, task: task.abort_handle() });
        Ok(socket.inside)
    }

    async fn restore(&self) -> Result<()> {
        let mut served = self.served.lock().await;
        self.load()?.into_iter().try_for_each(|saved| self.serve(&mut served, saved).map(drop))
    }

    fn save(&self, saved: &Saved) -> Result<()> {
        let path = self.folder.join(saved.name());
        fs::create_dir_all(&self.folder).map_err(file_error("create", &self.folder))?;
        let content = serde_json::to_vec(saved).map_err(Error::internal)?;
        kodiak_fs::replace(&path, &content, kodiak_fs::PRIVATE).map_err(file_error("write", &path))
    }

    fn load(&self) -> Result<Vec<Saved>> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(file_error("list", &self.folder))?,
        };
        let mut all = Vec::new();
        for entry in entries {
            let path = entry.map_err(file_error("list", &self.folder))?.path();
            if path.extension().is_some_and(|extension| extension == MARKER) {
                continue;
            }
            let content = fs::read(&path).map_err(file_error("read", &path))?;
            match serde_json::from_slice::<Saved>(&content) {
                Ok(saved) if path.ends_with(saved.name()) => all.push(saved),
                // Left by a crash.
                _ => remove(&path)?,
            }
        }
        Ok(all)
    }
}
