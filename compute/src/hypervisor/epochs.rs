//! The highest placement epoch that this host has seen for each server: one file each, in `epochs/`.
//!
//! A file outlasts its guest, so that a delayed command cannot create the guest again.

use std::convert::Infallible;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kodiak_service::{Error, Result};

use super::blocking;
use super::error::{from_io, remove};
use super::records::{self, Records};
use crate::model::guest::{Command, Guest, ServerId};

/// Far longer than the deadline of any job.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

pub struct Epochs {
    folder: PathBuf,
    /// Whether writes are synced to disk.
    durable: bool,
}

impl Epochs {
    pub fn new(root: &Path, durable: bool) -> Epochs {
        Epochs { folder: root.join("epochs"), durable }
    }

    /// Refuses a stale epoch, and returns the recorded one. `id` must have been checked.
    pub async fn check(&self, id: &ServerId, epoch: i64) -> Result<i64> {
        let path = self.folder.join(&**id);
        let recorded = blocking(move || read(&path).map_err(from_io("read", &path))).await?;
        if epoch < recorded {
            return Err(Error::Conflict(format!(
                "The command for server {id} is stale: it has placement epoch {epoch}, and this host has seen \
                 {recorded}. Check where the server is now."
            )));
        }
        Ok(recorded)
    }

    /// Checks a command's epoch and records it. The caller holds the guest's lock.
    pub async fn admit(&self, guest: &Guest, command: &Command) -> Result<()> {
        let recorded = self.check(&guest.id, guest.epoch).await?;
        // The retention counts from the file's last write.
        if guest.epoch == recorded && (*command != Command::Destroy || recorded == 0) {
            return Ok(());
        }
        let (folder, id, epoch, durable) = (self.folder.clone(), guest.id.clone(), guest.epoch, self.durable);
        let written = blocking(move || {
            let written = records::write(&folder, &id, epoch.to_string().as_bytes(), durable);
            written.map_err(from_io("record an epoch in", &folder))
        });
        match written.await {
            // A full disk must not keep a guest running. If a delayed command creates it again, the reconciler removes it.
            Err(error) if *command == Command::Destroy => {
                tracing::warn!(server = %guest.id, %error, "removing a guest without recording its epoch");
                Ok(())
            }
            written => written,
        }
    }

    pub async fn keep_pruning(&self, records: &Records) -> Infallible {
        loop {
            if let Err(error) = self.prune(records).await {
                tracing::warn!(%error, "failed to remove the epochs of destroyed guests");
            }
            tokio::time::sleep(PRUNE_INTERVAL).await;
        }
    }

    /// Forgets the servers that have had no guest here for the retention time.
    pub async fn prune(&self, records: &Records) -> Result<()> {
        let folder = self.folder.clone();
        for id in blocking(move || expired(&folder).map_err(from_io("list", &folder))).await? {
            let path = self.folder.join(&*id);
            if let Ok(_lock) = records.lock(&id)?.try_lock_owned()
                && !records.folder(&id).exists()
                && is_expired(&path)
            {
                remove(&path)?;
            }
        }
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<i64> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        text => text?.parse().map_err(io::Error::other),
    }
}

fn is_expired(path: &Path) -> bool {
    let modified = fs::metadata(path).and_then(|file| file.modified());
    modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > RETENTION))
}

fn expired(folder: &Path) -> io::Result<Vec<ServerId>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut ids = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let id = name.to_str().filter(|name| records::is_server_id(name) && is_expired(&entry.path()));
        ids.extend(id.map(ServerId::from));
    }
    Ok(ids)
}
