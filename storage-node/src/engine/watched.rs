//! A [`Disk`] decorator that retries reads and reports errors to the device's [`Health`].

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use kodiak_storage_api::Access;

use crate::engine::disk::{Disk, DiskFile, Space};
use crate::engine::fault::{self, Fault};
use crate::engine::health::{Failure, Health};

/// A disk or one of its files. Writes and syncs are never retried.
pub struct Watched<T: ?Sized> {
    inner: Arc<T>,
    health: Arc<Health>,
}

impl<T: ?Sized> Watched<T> {
    /// Watches `inner` for the device that has this health.
    pub fn new(inner: Arc<T>, health: Arc<Health>) -> Watched<T> {
        Watched { inner, health }
    }

    fn noted<R>(&self, operation: impl FnOnce() -> io::Result<R>) -> io::Result<R> {
        let _operation = self.health.deadline.operations.begin();
        operation().inspect_err(|error| {
            let expected = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
                || fault::is_unsupported(error);
            if !expected && matches!(Fault::of(error), Fault::BadBlock | Fault::Device) {
                self.health.suspect();
            }
        })
    }

    /// Another disk may be mounted in the place of one that is out.
    fn owns_paths(&self) -> io::Result<()> {
        match self.health.failure() {
            Some(Failure::Out) => Err(io::Error::other("the device is out of service")),
            _ => Ok(()),
        }
    }

    fn retried<R>(&self, operation: impl FnMut() -> io::Result<R>) -> io::Result<R> {
        self.noted(|| fault::retry(operation))
    }

    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(Watched::new(file, self.health.clone()))
    }
}

impl Disk for Watched<dyn Disk> {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.owns_paths()?;
        self.noted(|| self.inner.create(path)).map(|file| self.file(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.retried(|| self.inner.open(path)).map(|file| self.file(file))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.owns_paths()?;
        self.noted(|| self.inner.remove(path))
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.retried(|| self.inner.list(folder))
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        self.noted(|| self.inner.sync_folder(folder))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.retried(|| self.inner.read(path))
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.owns_paths()?;
        self.noted(|| self.inner.replace(path, content))
    }

    fn space(&self, folder: &Path) -> io::Result<Space> {
        self.retried(|| self.inner.space(folder))
    }
}

impl DiskFile for Watched<dyn DiskFile> {
    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let _operation = self.health.deadline.operations.begin();
        self.inner.write_at(slices, offset)
    }

    fn write_pages_at(&self, pages: &[u8], offset: u64) -> io::Result<()> {
        let _operation = self.health.deadline.operations.begin();
        self.inner.write_pages_at(pages, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let _stopwatch = self.health.latency.clone().begin(Access::Read);
        self.retried(|| self.inner.read_at(buffer, offset))
    }

    /// After an error the caller falls back to [`DiskFile::read_at`], on a thread that may wait for retries.
    fn try_read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        Ok(self.inner.try_read_at(buffer, offset).unwrap_or(false))
    }

    fn read_pages_at(&self, pages: &mut [u8], offset: u64) -> io::Result<()> {
        let _stopwatch = self.health.latency.clone().begin(Access::Read);
        self.retried(|| self.inner.read_pages_at(pages, offset))
    }

    fn is_uncached(&self, offset: u64) -> bool {
        self.inner.is_uncached(offset)
    }

    fn prefetch(&self, offset: u64) {
        let _operation = self.health.deadline.operations.begin();
        self.inner.prefetch(offset);
    }

    fn sync(&self) -> io::Result<()> {
        self.noted(|| self.inner.sync())
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.noted(|| self.inner.allocate(offset, len))
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.noted(|| self.inner.punch(offset, len))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.noted(|| self.inner.truncate(len))
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        self.retried(|| self.inner.next_data(offset))
    }

    fn size(&self) -> io::Result<u64> {
        self.retried(|| self.inner.size())
    }
}
