//! Keeps the temporary copy of an image from filling its file system, which usually holds the database too.

use std::path::Path;
use std::time::Duration;

use kodiak_service::{Error, Result};

/// Bytes that stay free. A small file system keeps a twentieth of its size.
const RESERVE: u64 = 256 << 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `write`, which puts at least `size` bytes into `file`, unless or until free space runs short.
pub async fn while_space_lasts<T>(
    file: &Path,
    size: u64,
    write: impl Future<Output = Result<T>>,
) -> Result<T> {
    let folder = file.parent().unwrap_or(file);
    check_space(folder, size)?;

    // Other copies grow at the same time, and the size of a conversion's result is unknown.
    let mut write = Box::pin(write);
    loop {
        match tokio::time::timeout(CHECK_INTERVAL, &mut write).await {
            Ok(result) => return result,
            Err(_) => check_space(folder, 0)?,
        }
    }
}

fn check_space(folder: &Path, size: u64) -> Result<()> {
    let space = rustix::fs::statvfs(folder).map_err(std::io::Error::from).map_err(Error::internal)?;
    let free = space.f_bavail * space.f_frsize;
    let needed = size.saturating_add(RESERVE.min(space.f_blocks * space.f_frsize / 20));
    if free >= needed {
        return Ok(());
    }
    tracing::warn!(folder = %folder.display(), free, needed, "too little free space for a temporary copy of an image");
    Err(Error::Full("for a temporary copy of the image"))
}
