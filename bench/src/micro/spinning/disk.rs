//! Log segments on simulated spinning disks. The indexes are not charged, as if they were on an SSD.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kodiak_storage_node::disk::{Disk, DiskFile, Space, SystemDisk};
use parking_lot::Mutex;

/// The sequential rate in bytes per second.
pub const RATE: f64 = 150e6;
const SEEK: Duration = Duration::from_millis(8);
/// So many of the bytes that the head has just passed are still in a cache.
const CACHE: u64 = 16 << 20;

/// The arm of one disk.
#[derive(Default)]
struct Head {
    /// What it has passed since its last seek.
    run: (PathBuf, Range<u64>),
    seeks: u64,
    busy: Duration,
    /// When the work so far ends. Unset while the disk only counts.
    busy_until: Option<Instant>,
}

impl Head {
    /// The head passes over a gap if that is faster than a seek.
    fn transfer(&mut self, file: &Path, bytes: Range<u64>) {
        let (last, run) = &self.run;
        let reach =
            run.start.max(run.end.saturating_sub(CACHE))..run.end + (SEEK.as_secs_f64() * RATE) as u64;
        if last != file || !reach.contains(&bytes.start) {
            self.run = (file.to_owned(), bytes.start..bytes.start);
            self.seek();
        }
        let further = bytes.end.saturating_sub(self.run.1.end);
        self.run.1.end += further;
        self.spend(Duration::from_secs_f64(further as f64 / RATE));
    }

    fn seek(&mut self) {
        self.seeks += 1;
        self.spend(SEEK);
    }

    fn spend(&mut self, time: Duration) {
        self.busy += time;
        let (Some(until), now) = (&mut self.busy_until, Instant::now()) else { return };
        *until = now.max(*until) + time;
        // A shorter sleep would overshoot by more than it lasts.
        if *until - now > Duration::from_millis(1) {
            std::thread::sleep(*until - now);
        }
    }
}

/// A disk for each folder of segments.
#[derive(Default)]
pub struct Spindles {
    heads: Mutex<HashMap<Option<PathBuf>, Arc<Mutex<Head>>>>,
    /// Only the segments under this folder are simulated.
    root: PathBuf,
}

impl Spindles {
    /// Leaves the segments outside `root` as they are.
    pub fn under(root: PathBuf) -> Spindles {
        Spindles { root, ..Spindles::default() }
    }

    /// The time that all disks have worked since the last reset.
    pub fn busy(&self) -> Duration {
        self.heads.lock().values().map(|head| head.lock().busy).sum()
    }

    /// Empties the caches, and returns the seeks since the last call. From now on, I/O takes its time if `waits`.
    pub fn reset(&self, waits: bool) -> u64 {
        let parked = || Head { busy_until: waits.then(Instant::now), ..Head::default() };
        self.heads.lock().values().map(|head| std::mem::replace(&mut *head.lock(), parked()).seeks).sum()
    }

    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        if !path.starts_with(&self.root) {
            return file;
        }
        let head = self.heads.lock().entry(path.parent().map(Path::to_owned)).or_default().clone();
        Arc::new(Segment { file, path: path.to_owned(), head })
    }
}

/// Passes methods on at no cost.
macro_rules! forward {
    ($self:ident => $to:expr; $($method:ident($($name:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $method(&$self, $($name: $kind),*) -> io::Result<$result> { $to.$method($($name),*) })*
    };
}

impl Disk for Spindles {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, SystemDisk.create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, SystemDisk.open(path)?))
    }

    forward! { self => SystemDisk;
        remove(path: &Path) -> ();
        list(folder: &Path) -> Vec<String>;
        sync_folder(folder: &Path) -> ();
        read(path: &Path) -> Vec<u8>;
        replace(path: &Path, content: &[u8]) -> ();
        space(folder: &Path) -> Space;
    }
}

struct Segment {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    head: Arc<Mutex<Head>>,
}

impl DiskFile for Segment {
    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let len: usize = slices.iter().map(|slice| slice.len()).sum();
        self.head.lock().transfer(&self.path, offset..offset + len as u64);
        self.file.write_at(slices, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.head.lock().transfer(&self.path, offset..offset + buffer.len() as u64);
        self.file.read_at(buffer, offset)
    }

    fn try_read_at(&self, _: &mut [u8], _: u64) -> io::Result<bool> {
        Ok(false)
    }

    fn sync(&self) -> io::Result<()> {
        self.head.lock().seek();
        Ok(())
    }

    forward! { self => self.file;
        allocate(offset: u64, len: u64) -> ();
        punch(offset: u64, len: u64) -> ();
        truncate(len: u64) -> ();
        next_data(offset: u64) -> Option<u64>;
        size() -> u64;
    }
}
