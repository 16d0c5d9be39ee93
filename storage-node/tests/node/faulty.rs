//! A disk whose operations fail as a test dictates.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

use kodiak_storage_node::disk::{Disk, DiskFile, Space, SystemDisk};
use rustix::io::Errno;

/// A kind of disk operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Reads these bytes of a log segment.
    ReadAt(Range<u64>),
    /// Any other read: opens or lists, reads a small file, or asks for a size.
    Inspect,
    /// Reserves or frees space with `fallocate`.
    Allocate,
    /// Any other change.
    Write,
}

impl Operation {
    pub fn is_read(&self) -> bool {
        matches!(self, Operation::ReadAt(_) | Operation::Inspect)
    }
}

type Rule = Box<dyn FnMut(&Path, &Operation) -> Option<Errno> + Send>;

/// The system's disk, with a rule that picks the operations that fail.
#[derive(Clone, Default)]
pub struct FaultyDisk(Arc<Mutex<Option<Rule>>>, Arc<(Mutex<Option<PathBuf>>, Condvar)>);

struct FaultyFile {
    path: PathBuf,
    inner: Arc<dyn DiskFile>,
    disk: FaultyDisk,
}

impl FaultyDisk {
    /// From now on, an operation fails with the error that `rule` returns for it.
    pub fn fail(&self, rule: impl FnMut(&Path, &Operation) -> Option<Errno> + Send + 'static) {
        *self.0.lock().unwrap() = Some(Box::new(rule));
    }

    /// From now on, reads that include one byte of a segment fail with `EIO`.
    pub fn bad_block(&self, (segment, offset): (PathBuf, u64)) {
        self.fail(move |path, operation| {
            let hit = matches!(operation, Operation::ReadAt(range) if range.contains(&offset));
            (hit && path == segment).then_some(Errno::IO)
        });
    }

    /// From now on, writes below a folder block. `None` lets them go on.
    pub fn hang(&self, folder: Option<PathBuf>) {
        *self.1.0.lock().unwrap() = folder;
        self.1.1.notify_all();
    }

    /// From now on nothing fails.
    pub fn heal(&self) {
        *self.0.lock().unwrap() = None;
    }

    pub fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    fn check(&self, path: &Path, operation: Operation) -> io::Result<()> {
        let hangs = |folder: &mut Option<PathBuf>| {
            !operation.is_read() && folder.as_ref().is_some_and(|it| path.starts_with(it))
        };
        drop(self.1.1.wait_while(self.1.0.lock().unwrap(), hangs));
        let errno = self.0.lock().unwrap().as_mut().and_then(|rule| rule(path, &operation));
        errno.map_or(Ok(()), |errno| Err(errno.into()))
    }

    fn wrap(&self, path: &Path, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(FaultyFile { path: path.to_owned(), inner, disk: self.clone() })
    }
}

impl Disk for FaultyDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check(path, Operation::Write)?;
        Ok(self.wrap(path, SystemDisk.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check(path, Operation::Inspect)?;
        Ok(self.wrap(path, SystemDisk.open(path)?))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check(path, Operation::Write)?;
        SystemDisk.remove(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.check(folder, Operation::Inspect)?;
        SystemDisk.list(folder)
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        self.check(folder, Operation::Write)?;
        SystemDisk.sync_folder(folder)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.check(path, Operation::Inspect)?;
        SystemDisk.read(path)
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.check(path, Operation::Write)?;
        SystemDisk.replace(path, content)
    }

    fn space(&self, folder: &Path) -> io::Result<Space> {
        self.check(folder, Operation::Inspect)?;
        SystemDisk.space(folder)
    }
}

impl FaultyFile {
    fn checked(&self, operation: Operation) -> io::Result<&dyn DiskFile> {
        self.disk.check(&self.path, operation).map(|()| &*self.inner)
    }
}

impl DiskFile for FaultyFile {
    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.checked(Operation::Write)?.write_at(slices, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.checked(Operation::ReadAt(offset..offset + buffer.len() as u64))?.read_at(buffer, offset)
    }

    fn try_read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
        self.checked(Operation::ReadAt(offset..offset + buffer.len() as u64))?.try_read_at(buffer, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.checked(Operation::Write)?.sync()
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.checked(Operation::Allocate)?.allocate(offset, len)
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.checked(Operation::Allocate)?.punch(offset, len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.checked(Operation::Write)?.truncate(len)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        self.checked(Operation::Inspect)?.next_data(offset)
    }

    fn size(&self) -> io::Result<u64> {
        self.checked(Operation::Inspect)?.size()
    }
}
