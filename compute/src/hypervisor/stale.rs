//! Keeps the folder of a stale guest under another name, until the control plane orders its deletion.
//!
//! A rename needs no free space, and the server can return to this host while its old disks wait.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};

use super::disks::Files;
use super::error::{from_io, remove};
use super::{Hypervisor, Inner, blocking};
use crate::model::guest::Guest;
use crate::model::stale::{StaleCopy, StaleDisks};

/// A file system with less free space than this is nearly full.
const FULL_PERCENT: u64 = 2;

impl Inner {
    /// Removes the record and the folder of a guest that has no domain any more. The caller holds its lock.
    pub(super) async fn remove_files(&self, guest: &Guest) -> Result<()> {
        if guest.is_stale() {
            let time = Timestamp::now().0 / 1_000_000;
            let copy = StaleCopy { server: guest.id.clone(), epoch: guest.epoch, time };
            let files = Files(self.records.folder(&guest.id));
            let kept = self.records.root().join(copy.name());
            blocking(move || set_aside(&files, &kept).map_err(from_io("rename", &files.0))).await?;
        }
        self.records.remove(&guest.id).await
    }
}

impl Hypervisor {
    /// The stale copies on this host.
    pub async fn stale_disks(&self) -> Result<StaleDisks> {
        let root = self.0.records.root().to_owned();
        blocking(move || list(&root).map_err(from_io("list", &root))).await
    }

    /// Deletes a stale copy, if it exists.
    pub async fn delete_stale(&self, copy: &StaleCopy) -> Result<()> {
        if !copy.is_valid() {
            return Err(Error::invalid(format!("Server id {:?} is not a UUID.", &*copy.server)));
        }
        let folder = self.0.records.root().join(copy.name());
        blocking(move || remove(&folder)).await
    }
}

fn set_aside(files: &Files, kept: &Path) -> io::Result<()> {
    if has_data(&files.disks())? || has_data(&files.kept())? {
        fs::rename(&files.0, kept)?;
        tracing::info!(folder = %kept.display(), "kept the local disks of a server that has left this host");
    }
    Ok(())
}

/// Whether a folder has a disk other than swap.
fn has_data(folder: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    for entry in entries {
        if !entry?.file_name().to_string_lossy().ends_with(".swap.raw") {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list(root: &Path) -> io::Result<StaleDisks> {
    let mut stale = StaleDisks::default();
    for entry in fs::read_dir(root)? {
        stale.copies.extend(entry?.file_name().to_str().and_then(StaleCopy::parse));
    }
    let space = rustix::fs::statvfs(root)?;
    stale.is_full = space.f_bavail < space.f_blocks / 100 * FULL_PERCENT;
    Ok(stale)
}
