//! A small disk that needs no mount, and whose power can fail at a chosen operation.

use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use kodiak_storage_node::disk::{Disk, DiskFile, Space};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::lossy::LossyDisk;

/// Counts everything in a folder against a capacity. RocksDB's writes count too, but cannot be refused, so
/// [`SmallDisk::lowest`] shows whether they would have been.
#[derive(Clone)]
pub struct SmallDisk(Arc<State>);

struct State {
    folder: PathBuf,
    /// `None` leaves the limit to the file system.
    total: Option<u64>,
    lossy: LossyDisk,
    /// What another program has taken.
    foreign: AtomicU64,
    lowest: AtomicU64,
    /// Changes to the disk so far, and the one at which the power fails.
    changes: AtomicU64,
    fails_at: AtomicU64,
}

struct SmallFile {
    inner: Arc<dyn DiskFile>,
    disk: SmallDisk,
}

/// The bytes that the files below a folder occupy.
pub fn used(folder: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}

impl SmallDisk {
    pub fn new(folder: &Path, total: impl Into<Option<u64>>) -> SmallDisk {
        SmallDisk(Arc::new(State {
            folder: folder.to_owned(),
            total: total.into(),
            lossy: LossyDisk::default(),
            foreign: 0.into(),
            lowest: u64::MAX.into(),
            changes: 0.into(),
            fails_at: u64::MAX.into(),
        }))
    }

    pub fn available(&self) -> u64 {
        let Some(total) = self.0.total else { return u64::MAX };
        let available = total.saturating_sub(used(&self.0.folder) + self.0.foreign.load(SeqCst));
        self.0.lowest.fetch_min(available, SeqCst);
        available
    }

    /// The least free space that was ever measured.
    pub fn lowest(&self) -> u64 {
        self.0.lowest.load(SeqCst)
    }

    /// Lets another program take all but this many bytes, or give some back.
    pub fn leave(&self, available: u64) {
        self.0.foreign.store(self.0.total.unwrap() - used(&self.0.folder) - available, SeqCst);
    }

    /// Cuts the power at the start of the change after the next `count`.
    pub fn fail_after(&self, count: u64) {
        self.0.fails_at.store(self.0.changes.load(SeqCst) + count, SeqCst);
    }

    pub fn has_failed(&self) -> bool {
        self.0.changes.load(SeqCst) > self.0.fails_at.load(SeqCst)
    }

    fn change(&self) {
        let number = self.0.changes.fetch_add(1, SeqCst);
        if number == self.0.fails_at.load(SeqCst) {
            self.0.lossy.cut(&mut StdRng::seed_from_u64(number));
        }
    }

    fn wrap(&self, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(SmallFile { inner, disk: self.clone() })
    }
}

impl Disk for SmallDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.change();
        Ok(self.wrap(self.0.lossy.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(self.0.lossy.open(path)?))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change();
        self.0.lossy.remove(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.0.lossy.list(folder)
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        self.change();
        self.0.lossy.sync_folder(folder)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0.lossy.read(path)
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.change();
        self.0.lossy.replace(path, content)
    }

    fn space(&self, folder: &Path) -> io::Result<Space> {
        match self.0.total {
            Some(total) => Ok(Space { available: self.available(), total }),
            None => self.0.lossy.space(folder),
        }
    }
}

impl DiskFile for SmallFile {
    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        if slices.is_empty() {
            return Ok(());
        }
        self.disk.change();
        self.inner.write_at(slices, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_at(buffer, offset)
    }

    fn try_read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        self.inner.try_read_at(buffer, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.change();
        self.inner.sync()
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        if len > self.disk.available() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.inner.allocate(offset, len)
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.disk.change();
        self.inner.punch(offset, len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.disk.change();
        self.inner.truncate(len)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        self.inner.next_data(offset)
    }

    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }
}
