//! Disk space that a device holds back, and gives up when another program fills its file system.
//!
//! A delete must append to the log, and a start must open the index, before either frees anything.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::engine::private;

pub(super) const FILE: &str = "ballast";
const SIZE: u64 = 4 << 20;

/// Frees the ballast if the file system is full, and allocates it once there is plenty of space.
pub fn adjust(folder: &Path, available: u64) {
    let path = folder.join(FILE);
    // Failures are ignored: a device works without ballast.
    if available < SIZE / 2 {
        let _ = std::fs::remove_file(path);
    } else if available > 4 * SIZE
        && !path.metadata().is_ok_and(|file| file.blocks() > 0)
        && let Ok(file) = private::create_file(&path)
    {
        let _ = fallocate(file, FallocateFlags::KEEP_SIZE, 0, SIZE);
    }
}
