//! Serves the socket of one volume on a host, so that its guest loses no acknowledged write.

use std::convert::Infallible;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use kodiak_host::Host;
use kodiak_service::{Error, Result};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::durable::{self, Journal};
use super::sockets::{RETRY_PAUSE, file_error, open_tunnel, remove};
use super::{Dial, Tunnel};

/// The extension of a [`JournalFile::marker`].
pub const MARKER: &str = "journal";

/// Where the journal of a volume socket is.
#[derive(Clone)]
pub struct JournalFile {
    pub host: Host,
    pub name: String,
    /// An empty file, without which the journal is void. A release without journals deletes it, so a journal that went
    /// stale during a downgrade is not replayed.
    pub marker: PathBuf,
}

impl JournalFile {
    async fn path(&self) -> Result<PathBuf> {
        Ok(self.host.memory_folder().await.map_err(Error::internal)?.join(&self.name))
    }

    fn exists(&self) -> Result<bool> {
        self.marker.try_exists().map_err(file_error("find", &self.marker))
    }

    /// `None` if there is no journal and none can be created.
    async fn open(&self) -> Result<Option<Journal>> {
        if self.exists()? {
            let path = self.path().await?;
            return Journal::open(&path).map(Some).map_err(file_error("open", &path));
        }
        let created = self.create().await.inspect_err(|error| {
            tracing::warn!(
                ?error,
                "failed to create a volume's journal; each write is flushed, which is slower"
            );
        });
        Ok(created.ok())
    }

    async fn create(&self) -> Result<Journal> {
        let path = self.path().await?;
        remove(&path)?;
        let journal = Journal::open(&path).map_err(file_error("create", &path))?;
        fs::write(&self.marker, "").map_err(file_error("create", &self.marker))?;
        Ok(journal)
    }

    pub async fn remove(&self) -> Result<()> {
        if !self.exists()? {
            return Ok(());
        }
        // The memory folder ends with the host.
        if let Ok(path) = self.path().await {
            remove(&path)?;
        }
        remove(&self.marker)
    }
}

/// Serves one connection at a time: a new one ends the old. `next` gives its tunnel, and its journal if replay is safe.
pub async fn serve(
    listener: UnixListener,
    dial: Arc<dyn Dial>,
    next: impl Fn() -> (Tunnel, Option<JournalFile>),
) -> Infallible {
    let mut connection = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                connection.shutdown().await;
                let (tunnel, journal) = next();
                connection.spawn(relay(client, dial.clone(), tunnel, journal));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection for a volume");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn relay(client: UnixStream, dial: Arc<dyn Dial>, tunnel: Tunnel, file: Option<JournalFile>) {
    let journal = match file {
        Some(file) => file.open().await,
        None => Ok(None),
    };
    let journal = match journal {
        Ok(journal) => journal,
        Err(error) => {
            tracing::error!(?tunnel, ?error, "failed to open a volume's journal; its guest stays paused");
            return sleep(RETRY_PAUSE).await;
        }
    };
    let Some(export) = open_tunnel(&*dial, &tunnel).await else { return };
    let pid = client.peer_cred().ok().and_then(|peer| peer.pid()).map(i32::cast_unsigned);
    match journal {
        Some(journal) => durable::relay(client, pid, export, journal).await,
        None => durable::write_through(client, export).await,
    }
}
