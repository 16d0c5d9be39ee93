//! Small files that are there wholly or not at all.

use std::io;
use std::path::Path;

/// Replaces a file that only its owner may read. When it returns, the new content is on stable storage; after a
/// crash before that it is the old or the new one.
///
/// # Errors
/// When the system refuses; the old file is then untouched.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    kodiak_fs::replace(path, content, kodiak_fs::PRIVATE)
}
