//! A device's folder: its lock, and the checks that it is still there and writable.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::engine::disk::{Disk, Space};
use crate::engine::fault::{self, Fault};
use crate::engine::health::{Failure, Health};
use crate::engine::index_location::IndexLocation;
use crate::engine::watched::Watched;
use crate::engine::{ballast, private};
use crate::node::{DeviceSettings, OpenError};

/// The subfolder of the RocksDB index.
pub const INDEX: &str = "index";
/// The subfolder of the log segments.
pub const VOLUMES: &str = "volumes";
const LOCK: &str = "lock";
const PROBE: &str = "probe";
/// Marks a device that may have lost objects which nobody has looked for yet.
const UNCHECKED: &str = "unchecked";
/// Marks a device whose log had records that could not be identified. The operator deletes it.
const LOST_RECORDS: &str = "lost-records";
/// Marks a device whose data all has other replicas. A replay needs to know that before the device gets the rings.
pub const REPLICATED: &str = "replicated";
/// The descriptors that must be free before an index is flushed or opened. Either needs fewer.
const SPARE_DESCRIPTORS: usize = 16;
/// The inodes that must be free for the same. A flush creates a table for each column family.
const SPARE_INODES: u64 = 32;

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
    /// Where its index is.
    pub index: IndexLocation,
    /// Keeps other processes out. While it is open, no other file can have its inode number.
    lock: File,
    /// Concurrent probes would share one temporary file, and the loser would report a healthy disk as failed.
    probing: Mutex<()>,
    space: Mutex<Option<Space>>,
    lacks_inodes: AtomicBool,
    /// Whether the file [`UNCHECKED`] exists.
    is_unchecked: AtomicBool,
    /// Whether the file [`LOST_RECORDS`] exists.
    has_lost_records: AtomicBool,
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
        let operations = health.deadline.operations.clone();
        let _operation = operations.begin();
        private::create_folder(&path.join(VOLUMES)).map_err(failed)?;
        let lock = private::create_file(&path.join(LOCK)).map_err(failed)?;
        match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(errno @ rustix::io::Errno::WOULDBLOCK) => {
                return Err(OpenError::InUse { device: name, source: errno.into() });
            }
            Err(errno) => return Err(failed(errno.into())),
        }
        private::tighten(&path, |name| {
            [LOCK, ballast::FILE].contains(&name) || name.starts_with(INDEX) || name.ends_with(".json")
        });
        private::tighten(&path.join(VOLUMES), |_| true);
        let disk: Arc<dyn Disk> = Arc::new(Watched::new(disk, health.clone()));
        // Log segments are only as durable as the names of the folders they are in.
        for named_in in [path.parent().unwrap_or(Path::new("/")), &path] {
            disk.sync_folder(named_in).map_err(failed)?;
        }
        let [is_unchecked, has_lost_records] =
            [UNCHECKED, LOST_RECORDS].map(|name| path.join(name).exists().into());
        health.deadline.is_replicated.store(path.join(REPLICATED).exists(), Ordering::Relaxed);
        let folder = Folder {
            name,
            path,
            disk,
            health,
            lock,
            index: IndexLocation::default(),
            probing: Mutex::new(()),
            space: Mutex::default(),
            lacks_inodes: false.into(),
            is_unchecked,
            has_lost_records,
        };
        folder.measure();
        Ok(folder)
    }

    /// Updates [`Folder::last_space`] and the ballast, and notices a deleted marker.
    pub fn measure(&self) {
        if let Some(space) = self.measure_space().filter(|_| self.health.failure() < Some(Failure::ReadOnly))
        {
            let _operation = self.health.deadline.operations.begin();
            ballast::adjust(&self.path, space.available);
            self.lacks_inodes.store(ballast::lacks_inodes(&self.path), Ordering::Relaxed);
            if self.lost_records().is_some_and(|marker| matches!(marker.try_exists(), Ok(false))) {
                self.has_lost_records.store(false, Ordering::Release);
            }
        }
    }

    /// Updates [`Folder::last_space`].
    pub fn measure_space(&self) -> Option<Space> {
        let space = self.disk.space(&self.path).ok();
        *self.space.lock() = space;
        space
    }

    /// The file system's space a moment ago. Does not touch the disk.
    pub fn last_space(&self) -> Option<Space> {
        *self.space.lock()
    }

    /// Whether the file system was out of inodes a moment ago. Does not touch the disk.
    pub fn lacks_inodes(&self) -> bool {
        self.lacks_inodes.load(Ordering::Relaxed)
    }

    /// The marker file, while any object on the device could be missing or outdated.
    pub fn lost_records(&self) -> Option<PathBuf> {
        self.has_lost_records.load(Ordering::Acquire).then(|| self.path.join(LOST_RECORDS))
    }

    /// See [`Folder::lost_records`].
    pub fn mark_lost_records(&self) -> io::Result<()> {
        self.disk
            .replace(&self.path.join(LOST_RECORDS), b"")
            .map(|()| self.has_lost_records.store(true, Ordering::Release))
    }

    /// Reverts [`Folder::mark_lost_records`].
    pub fn unmark_lost_records(&self) -> io::Result<()> {
        let Some(marker) = self.lost_records() else { return Ok(()) };
        self.disk.remove(&marker).map(|()| self.has_lost_records.store(false, Ordering::Release))
    }

    /// Whether the node should look for lost objects.
    pub fn is_unchecked(&self) -> bool {
        self.is_unchecked.load(Ordering::Acquire)
    }

    /// Changes [`Folder::is_unchecked`], across restarts too if the disk allows it.
    pub fn set_unchecked(&self, is_unchecked: bool) {
        let path = self.path.join(UNCHECKED);
        if self.is_unchecked.swap(is_unchecked, Ordering::AcqRel) != is_unchecked
            && let Err(error) =
                if is_unchecked { self.disk.replace(&path, b"") } else { self.disk.remove(&path) }
        {
            tracing::warn!(file = %path.display(), %error, "failed to update a marker file");
        }
    }

    /// Takes the device out if the path no longer leads to the folder that was opened. Open files outlive their
    /// names, so writes to a wiped or detached disk would otherwise go on succeeding.
    pub fn check_presence(&self) {
        let _operation = self.health.deadline.operations.begin();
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
            "{} was wiped, unmounted or replaced while in use ({evidence}). Mount the disk again, or see \
             `kodiak device replace --help`",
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
        if let Err(error) = self.write_probe()
            && matches!(Fault::of(&error), Fault::BadBlock | Fault::Device)
        {
            self.health.write_failed(&error);
        }
    }

    /// Writes and syncs a small file.
    pub fn write_probe(&self) -> io::Result<()> {
        let _probing = self.probing.lock();
        fault::retry(|| self.disk.replace(&self.path.join(PROBE), b"probe\n"))
    }

    /// Whether the files that flushing or opening an index creates can get inodes.
    pub fn has_spare_inodes(&self) -> bool {
        let _operation = self.health.deadline.operations.begin();
        // A file system without a fixed number of inodes reports none.
        !rustix::fs::statvfs(self.index_path()).is_ok_and(|it| it.f_files > 0 && it.f_favail < SPARE_INODES)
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
