//! Clears new space on storage that may hand out a deleted volume's blocks, and cannot shrink a disk.
//!
//! Before a disk gains space, a file records where that begins. The disk appears to end there until the space is cleared. A failure
//! or crash therefore exposes nothing, and leaves the disk's own data usable.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};

use super::{Disk, Driver, Room};

/// A driver whose new space reads as zeros, over one whose space does not.
pub struct Clearing<D> {
    inner: D,
    state: PathBuf,
}

/// Zeroes a device from an offset to its end.
pub async fn clear_from(device: &dyn Device, from: u64) -> Result<()> {
    if from < device.size() {
        device.zero(from..device.size()).await?;
    }
    device.flush().await
}

impl<D: Driver> Clearing<D> {
    /// Its files are `STATE.uncleared-DISK`.
    pub fn new(inner: D, state: &Path) -> Clearing<D> {
        Clearing { inner, state: Path::new(".").join(state) }
    }

    fn file(&self, disk: &Disk) -> PathBuf {
        let mut path = self.state.clone().into_os_string();
        path.push(format!(".uncleared-{disk}"));
        path.into()
    }

    async fn limit(&self, disk: &Disk) -> Result<Option<u64>> {
        match tokio::fs::read_to_string(self.file(disk)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => text.map_err(Error::of_disk)?.parse().map(Some).map_err(Error::internal),
        }
    }

    async fn set_limit(&self, disk: &Disk, limit: Option<u64>) -> Result<()> {
        let path = self.file(disk);
        let written = tokio::task::spawn_blocking(move || match limit {
            Some(limit) => kodiak_fs::replace(&path, limit.to_string().as_bytes(), kodiak_fs::PRIVATE),
            None => remove_durably(&path),
        });
        written.await.map_err(Error::internal)?.map_err(Error::of_disk)
    }

    async fn clear(&self, disk: &Disk, from: u64) -> Result<()> {
        clear_from(&*self.inner.open(disk).await?, from).await?;
        self.set_limit(disk, None).await
    }
}

/// A limit that returned after a power failure would hide the tenant's data.
fn remove_durably(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => std::fs::File::open(path.with_file_name("."))?.sync_all(),
    }
}

#[async_trait]
impl<D: Driver> Driver for Clearing<D> {
    /// Also clears a disk that an earlier attempt has left.
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        self.set_limit(disk, Some(0)).await?;
        self.inner.create(disk, size).await?;
        self.clear(disk, 0).await
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        let end = self.open(from).await?.size();
        // After a failure, `to` is either the copy or the disk that it replaces.
        self.set_limit(to, Some(self.limit(to).await?.map_or(end, |old| old.min(end)))).await?;
        self.inner.copy(from, to, size).await?;
        if size <= end && self.limit(from).await?.is_some() {
            // Nothing needs the hidden space, and the source's guest is paused.
            return self.set_limit(to, Some(end)).await;
        }
        self.clear(to, end).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        // The storage may have rounded the size up, and the tenant sees all of it.
        let end = self.open(disk).await?.size();
        if size <= end {
            return Ok(());
        }
        self.set_limit(disk, Some(end)).await?;
        self.inner.resize(disk, size).await?;
        self.clear(disk, end).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.inner.delete(disk).await?;
        self.set_limit(disk, None).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        // In this order, because the disk may be growing.
        let device = self.inner.open(disk).await?;
        Ok(match self.limit(disk).await? {
            Some(size) if size < device.size() => Arc::new(Limited { device, size }),
            _ => device,
        })
    }

    async fn path(&self, _: &Disk) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    async fn room(&self) -> Result<Room> {
        self.inner.room().await
    }
}

/// The first bytes of a device.
struct Limited {
    device: Arc<dyn Device>,
    size: u64,
}

impl Limited {
    /// Tasks can take a volume's size from its row, so they are checked here.
    fn up_to(&self, end: u64) -> Result<&dyn Device> {
        if end > self.size {
            return Err(Error::Conflict(
                "The volume's space was never cleared. Restore or delete it.".into(),
            ));
        }
        Ok(&*self.device)
    }
}

#[async_trait]
impl Device for Limited {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_writable(&self) -> bool {
        self.device.is_writable()
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.up_to(range.end)?.read(range).await
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.up_to(at + bytes.len() as u64)?.write(at, bytes).await
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        self.up_to(range.end)?.zero(range).await
    }

    async fn flush(&self) -> Result<()> {
        self.device.flush().await
    }

    async fn next_data(&self, at: u64) -> Result<u64> {
        Ok(self.device.next_data(at).await?.min(self.size))
    }
}
