//! Disk space that a device holds back, and gives up when another program fills its file system.
//!
//! A delete must append to the log, and a start must open the index, before either frees anything.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use crate::engine::private;

pub(super) const FILE: &str = "ballast";
const SIZE: u64 = 4 << 20;

/// The file systems that were full and have not had plenty of space since. The first device that frees its ballast
/// would otherwise hide that from the others on the same file system, each of which needs space of its own.
static FULL: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Frees the ballast if the file system is full, and allocates it once there is plenty of space.
pub fn adjust(folder: &Path, available: u64) {
    let path = folder.join(FILE);
    // Failures are ignored: a device works without ballast.
    let Ok(file_system) = folder.metadata().map(|folder| folder.dev()) else { return };
    let is_full = {
        let mut full = FULL.lock();
        if available < SIZE / 2 {
            full.insert(file_system);
        } else if available > 4 * SIZE {
            full.remove(&file_system);
        }
        full.contains(&file_system)
    };

    if is_full {
        let _ = std::fs::remove_file(path);
    } else if available > 4 * SIZE
        && !path.metadata().is_ok_and(|file| file.blocks() > 0)
        && let Ok(file) = private::create_file(&path)
    {
        let _ = fallocate(file, FallocateFlags::KEEP_SIZE, 0, SIZE);
    }
}
