//! Serves the socket of one volume on a host, so that its guest loses no acknowledged write.

use std::convert::Infallible;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kodiak_host::Host;
use kodiak_service::{Error, Result};
use kodiak_tunnel::durable::{self, Journal};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::sockets::{RETRY_PAUSE, file_error, open_tunnel, remove};
use super::{Dial, Tunnel};

/// The extension of a [`JournalFile::marker`].
pub const MARKER: &str = "journal";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Where the journal of a volume socket is.
#[derive(Clone)]
pub struct JournalFile {
    pub host: Host,
    pub name: String,
    /// A file with the machine's boot id, without which the journal is void. No guest outlives a reboot. A release without
    /// journals deletes the file, so a journal that went stale during a downgrade is not replayed.
    pub marker: PathBuf,
}

impl JournalFile {
    async fn path(&self) -> Result<PathBuf> {
        Ok(self.host.memory_folder().await.map_err(Error::internal)?.join(&self.name))
    }

    fn exists(&self) -> Result<bool> {
        match fs::read(&self.marker) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            marker => Ok(marker.map_err(file_error("read", &self.marker))? == boot_id()?),
        }
    }

    /// `None` if there is no journal and none can be created.
    async fn open(&self) -> Result<Option<Journal>> {
        if self.exists()? {
            let path = self.path().await?;
            match Journal::open(&path) {
                // Only a missing or empty file needs space, so there is nothing to replay.
                Err(error) if error.kind() == ErrorKind::StorageFull => remove(&self.marker)?,
                opened => return opened.map(Some).map_err(file_error("open", &path)),
            }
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
        fs::write(&self.marker, boot_id()?).map_err(file_error("create", &self.marker))?;
        Ok(journal)
    }

    pub async fn remove(&self) -> Result<()> {
        // The memory folder ends with the host.
        if self.exists()?
            && let Ok(path) = self.path().await
        {
            remove(&path)?;
        }
        remove(&self.marker)
    }
}

fn boot_id() -> Result<Vec<u8>> {
    fs::read(BOOT_ID).map_err(file_error("read", Path::new(BOOT_ID)))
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
    durable::serve(client, export, journal).await;
}

#[cfg(test)]
mod tests {
    use kodiak_host::{Settings, SystemSettings};

    use super::*;

    fn journal_file(folder: &Path, system: Option<SystemSettings>) -> JournalFile {
        let host = Host::new(Settings { folder: folder.into(), system, ..Settings::default() });
        JournalFile { host, name: "volume".into(), marker: folder.join("volume.journal") }
    }

    #[tokio::test]
    async fn only_a_journal_of_this_boot_is_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        // A private host that is not running has no memory folder.
        let file = journal_file(folder.path(), None);
        fs::write(&file.marker, boot_id().unwrap()).unwrap();
        assert!(file.open().await.is_err());
        // The marker is not synced, so a power failure can leave it empty.
        for marker in ["an earlier boot", ""] {
            fs::write(&file.marker, marker).unwrap();
            assert!(file.open().await.unwrap().is_none());
            file.remove().await.unwrap();
            assert!(!file.marker.exists());
        }
    }

    #[tokio::test]
    async fn a_damaged_journal_pauses_the_guest_and_one_that_had_no_space_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = journal_file(folder.path(), Some(SystemSettings::default()));
        assert!(file.open().await.unwrap().is_some());
        let path = file.path().await.unwrap();
        fs::write(&path, [0; 4096]).unwrap();
        assert!(file.open().await.is_err());

        // This device is empty, and each write to it fails as on a full file system.
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        assert!(file.open().await.is_ok());
        file.remove().await.unwrap();
        fs::remove_dir(path.parent().unwrap()).unwrap();
    }
}
