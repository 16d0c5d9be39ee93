//! Btrfs accounts for space in two ways that other file systems do not.
//!
//! - It frees an extent only when no part of it is in use. A hole or a truncation inside an extent frees nothing, so
//!   segments are not preallocated, and a hole counts as garbage until compaction has removed it.
//! - `statvfs` shows writes and deletions only after the next commit, by default up to 30 s later. The writer and
//!   compaction therefore ask for a commit when the difference matters.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FsWord, statfs, syncfs};

const MAGIC: FsWord = 0x9123_683e;

/// Whether a folder is on Btrfs.
pub fn holds(folder: &Path) -> io::Result<bool> {
    Ok(statfs(folder)?.f_type == MAGIC)
}

/// Brings the free space of the folder's file system up to date. A failure only delays that.
pub fn commit(folder: &Path) {
    if let Err(error) = File::open(folder).and_then(|folder| Ok(syncfs(folder)?)) {
        tracing::debug!(folder = %folder.display(), %error, "failed to commit the file system");
    }
}
