//! A device's folder: its lock, and the checks that it is still there and writable.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::disk::Disk;
use crate::engine::fault::{self, Fault};
use crate::engine::health::{Failure, Health};
use crate::engine::private;
use crate::engine::watched::Watched;
use crate::node::{DeviceSettings, OpenError};

/// The subfolder of the RocksDB index.
pub const INDEX: &str = "index";
/// The subfolder of the log segments.
pub const VOLUMES: &str = "volumes";
const LOCK: &str = "lock";
const PROBE: &str = "probe";
/// The descriptors that must be free before an index is flushed or opened. Either needs fewer.
const SPARE_DESCRIPTORS: usize = 16;

/// A locked device folder. It stays locked while the device is closed and reopened.
pub struct Folder {
    /// The device's name.
    pub name: String,
    /// The folder's path.
    pub path: PathBuf,
    /// The device's disk, with retries.
    pub disk: Arc<dyn Disk>,
    /// The device's health.
    pub health: Arc<Health>,
    /// Keeps other processes out. While it is open, no other file can have its inode number.
    lock: File,
    /// Concurrent probes would share one temporary file, and the loser would report a healthy disk as failed.
    probing: Mutex<()>,
}

impl Folder {
    /// Creates the folder if necessary, locks it and makes it private.
    pub fn open(
        device: &DeviceSettings,
        disk: Arc<dyn Disk>,
        health: Arc<Health>,
    ) -> Result<Folder, OpenError> {
        let DeviceSettings { name, path } = device.clone();
        let failed = |error| OpenError::Io { device: name.clone(), source: fault::at_path(&path, &error) };
        private::create_folder(&path.join(VOLUMES)).map_err(failed)?;
        let lock = private::create_file(&path.join(LOCK)).map_err(failed)?;
        match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(errno @ rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::InUse { device: name, source: errno.into() });
            }
            Err(errno) => return Err(failed(errno.into())),
        }
        private::tighten(&path, |name| name == LOCK || name.starts_with(INDEX) || name.ends_with(".json"));
        private::tighten(&path.join(VOLUMES), |_| true);
        let disk: Arc<dyn Disk> = Arc::new(Watched::new(disk, health.clone()));
        // Log segments are only as durable as the names of the folders they are in.
        for named_in in [path.parent().unwrap_or(Path::new("/")), &path] {
            disk.sync_folder(named_in).map_err(failed)?;
        }
        Ok(Folder { name, path, disk, health, lock, probing: Mutex::new(()) })
    }

    /// Takes the device out if the path no longer leads to the folder that was opened. Open files outlive their
    /// names, so writes to a wiped or detached disk would otherwise go on succeeding.
    pub fn check_presence(&self) {
        let file = self.path.join(LOCK);
        let same = fault::retry(|| {
            let (opened, named) = (self.lock.metadata()?, std::fs::metadata(&file)?);
            Ok((opened.dev(), opened.ino()) == (named.dev(), named.ino()))
        });
        match same {
            Ok(true) => {}
            Ok(false) => self.vanished("the folder was replaced"),
            Err(error) if Fault::of(&error) == Fault::Transient => {}
            Err(error) => self.vanished(&fault::at_path(&file, &error).to_string()),
        }
    }

    /// Takes the device out because its files are gone.
    pub fn vanished(&self, evidence: &str) {
        let reason = format!(
            "{} was wiped, unmounted or replaced while in use ({evidence}). Mount or replace the disk, then \
             restart the node",
            self.path.display()
        );
        self.health.fail(Failure::Out, reason);
    }

    /// Tells a dead device from a bad block by writing and syncing a small file. A dead device is marked failed.
    pub fn probe(&self) {
        self.check_presence();
        if self.health.failure() >= Some(Failure::ReadOnly) {
            return;
        }
        let _probing = self.probing.lock();
        if let Err(error) = fault::retry(|| self.disk.replace(&self.path.join(PROBE), b"probe\n"))
            && matches!(Fault::of(&error), Fault::BadBlock | Fault::Device)
        {
            self.health.write_failed(&error);
        }
    }

    /// Whether the process can open the files that flushing or opening an index needs.
    pub fn has_spare_descriptors(&self) -> bool {
        (0..SPARE_DESCRIPTORS).map(|_| self.lock.try_clone()).collect::<io::Result<Vec<File>>>().is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::disk::SystemDisk;

    #[test]
    fn concurrent_probes_do_not_fail_a_healthy_device() {
        let path = tempfile::tempdir().expect("folder");
        let device = DeviceSettings { name: "d1".into(), path: path.path().join("d1") };
        let folder =
            Folder::open(&device, Arc::new(SystemDisk), Arc::new(Health::new("d1"))).expect("opened");
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..10).for_each(|_| folder.probe()));
            }
        });
        assert_eq!(folder.health.reason(), None);
    }
}
