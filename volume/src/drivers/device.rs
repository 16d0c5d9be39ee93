//! A file, or a device of this machine, at any place.

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_service::nbd::{Device, Known};
use kodiak_service::{Error, Result};
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, pread};

use super::holes::{self, Next};

/// Bytes of zeros that are written at once where holes cannot be made.
const ZEROS: usize = 1 << 20;

/// A file that is open.
pub struct FileDevice {
    file: Arc<File>,
    size: u64,
}

impl FileDevice {
    /// Opens it. It is as long as it is now.
    pub async fn open(path: &Path) -> Result<FileDevice> {
        let path = path.to_owned();
        let open = move || {
            let mut file = OpenOptions::new().read(true).write(true).open(path)?;
            // Devices say nothing of their length otherwise.
            let size = file.seek(io::SeekFrom::End(0))?;
            // Most are read from one end to the other: the kernel reads ahead twice as much then.
            let _ = fadvise(&file, 0, None, Advice::Sequential);
            Ok(FileDevice { file: Arc::new(file), size })
        };
        work(open).await
    }

    async fn work<T: Send + 'static>(
        &self,
        work_on: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let file = self.file.clone();
        work(move || work_on(&file)).await
    }
}

/// Does something that waits for disks on a thread for that.
pub(super) async fn work<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await.map_err(Error::internal)?;
    done.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Error::Conflict("The volume data is missing.".into()),
        _ => Error::of_disk(error),
    })
}

/// Fills an empty buffer with so many bytes. It is not filled with zeros first: that would take as long as a copy.
fn read(file: &File, begin: u64, (bytes, length): (&mut Vec<u8>, usize)) -> io::Result<()> {
    bytes.reserve(length);
    while bytes.len() < length {
        let at = begin + bytes.len() as u64;
        match pread(file, spare_capacity(bytes), at) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // There may have been more room than was asked for.
    bytes.truncate(length);
    Ok(())
}

fn write_zeros(file: &File, mut range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; ZEROS];
    while range.start < range.end {
        let length = usize::try_from(range.end - range.start).map_or(ZEROS, |left| left.min(ZEROS));
        file.write_all_at(&zeros[..length], range.start)?;
        range.start += length as u64;
    }
    Ok(())
}

#[async_trait]
impl Device for FileDevice {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_writable(&self) -> bool {
        true
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        let length = usize::try_from(range.end - range.start).map_err(Error::internal)?;
        let read = move |file: &File| {
            let mut bytes = Vec::with_capacity(length);
            read(file, range.start, (&mut bytes, length))?;
            Ok(vec![bytes.into()])
        };
        self.work(read).await
    }

    async fn read_unless(&self, range: Range<u64>, known: Known) -> Result<Option<Vec<Bytes>>> {
        thread_local! {
            /// Memory that is in the processor's cache already: with new memory for each piece it takes half as long again.
            static AGAIN: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        let length = usize::try_from(range.end - range.start).map_err(Error::internal)?;
        let read = move |file: &File| {
            AGAIN.with_borrow_mut(|bytes| {
                bytes.clear();
                read(file, range.start, (bytes, length))?;
                Ok((!known(bytes)).then(|| vec![Bytes::copy_from_slice(bytes)]))
            })
        };
        self.work(read).await
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.work(move |file| file.write_all_at(&bytes, at)).await
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let zero = move |file: &File| match fallocate(file, flags, range.start, range.end - range.start) {
            Err(Errno::OPNOTSUPP | Errno::INVAL) => write_zeros(file, range),
            done => Ok(done?),
        };
        self.work(zero).await
    }

    async fn flush(&self) -> Result<()> {
        self.work(File::sync_all).await
    }

    async fn next_data(&self, at: u64) -> Result<u64> {
        Ok(match self.work(move |file| holes::next_data(file, at)).await? {
            Next::Data(next) => next,
            Next::End => self.size,
            Next::Unknown => at,
        })
    }
}
