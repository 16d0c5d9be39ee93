//! Disk space and inodes that a device holds back, and gives up when another program fills its file system.
//!
//! A delete must append to the log, and a start must open the index, before either frees anything.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use parking_lot::Mutex;
use rand::Rng;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::engine::private;

pub(super) const FILE: &str = "ballast";
const SIZE: u64 = 4 << 20;
/// A folder of empty files.
const INODE_FOLDER: &str = "spare-inodes";
/// Each flush adds a table to each column family, and RocksDB merges them only after four flushes.
const INODES: u64 = 128;

static OUT_OF_SPACE: Shortage = Shortage::new(SIZE);
static OUT_OF_INODES: Shortage = Shortage::new(INODES);

/// Tracks one resource of all file systems.
struct Shortage {
    /// How much of it each device holds back.
    held: u64,
    /// The file systems that were full and have not had plenty of space since. The first device that frees its ballast
    /// would otherwise hide that from the others on the same file system, each of which needs space of its own.
    full: Mutex<BTreeSet<u64>>,
}

enum Action {
    Free,
    Allocate,
    Keep,
}

impl Shortage {
    const fn new(held: u64) -> Shortage {
        Shortage { held, full: Mutex::new(BTreeSet::new()) }
    }

    fn action(&self, file_system: u64, available: u64) -> Action {
        let mut full = self.full.lock();
        if available > 4 * self.held {
            full.remove(&file_system);
            return Action::Allocate;
        }
        if available < self.held / 2 {
            full.insert(file_system);
        }
        if full.contains(&file_system) { Action::Free } else { Action::Keep }
    }
}

/// Frees the ballast if the file system is full, and allocates it once there is plenty of space.
pub fn adjust(folder: &Path, available: u64) {
    // Failures are ignored: a device works without ballast.
    let Ok(file_system) = folder.metadata().map(|folder| folder.dev()) else { return };
    let _ = adjust_space(&folder.join(FILE), OUT_OF_SPACE.action(file_system, available));

    // A file system without a fixed number of inodes reports none.
    if let Some(stat) = statvfs(folder).ok().filter(|stat| stat.f_files > 0) {
        let _ = adjust_inodes(&folder.join(INODE_FOLDER), OUT_OF_INODES.action(file_system, stat.f_favail));
    }
}

/// Whether the file system has few inodes besides those that devices have held back. The limit is the one at which they
/// take them again, so freeing them does not hide the shortage.
pub fn lacks_inodes(folder: &Path) -> bool {
    let is_held = || folder.join(INODE_FOLDER).exists();
    statvfs(folder).is_ok_and(|stat| stat.f_files > 0 && stat.f_favail <= 4 * INODES && !is_held())
}

/// See [`private::tighten`].
pub fn tighten(folder: &Path) {
    let inodes = folder.join(INODE_FOLDER);
    if inodes.exists() {
        private::tighten(&inodes, |_| true);
    }
}

fn adjust_space(path: &Path, action: Action) -> io::Result<()> {
    match action {
        Action::Free => std::fs::remove_file(path),
        Action::Allocate if !path.metadata().is_ok_and(|file| holds_space(&file)) => {
            let file = private::create_file(path)?;
            // The result proves nothing: on ZFS the call succeeds after only checking the free space.
            let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, SIZE);
            if holds_space(&file.metadata()?) { Ok(()) } else { fill(file) }
        }
        Action::Allocate | Action::Keep => Ok(()),
    }
}

/// The length counts too, because ZFS reports the blocks of written data only some seconds later.
fn holds_space(file: &Metadata) -> bool {
    file.blocks() * 512 >= SIZE || file.len() >= SIZE
}

/// Writes bytes that the file system can neither compress nor deduplicate.
fn fill(mut file: File) -> io::Result<()> {
    let mut bytes = vec![0; SIZE as usize];
    rand::rng().fill_bytes(&mut bytes);
    file.write_all(&bytes)
}

fn adjust_inodes(folder: &Path, action: Action) -> io::Result<()> {
    let file = |number: u64| folder.join(number.to_string());
    match action {
        Action::Free => std::fs::remove_dir_all(folder),
        Action::Allocate if !file(INODES - 1).exists() => {
            private::create_folder(folder)?;
            (0..INODES).try_for_each(|number| private::create_file(&file(number)).map(drop))
        }
        Action::Allocate | Action::Keep => Ok(()),
    }
}
