//! Finds the holes of files, also on file systems that report them late or not at all.

use std::fs::File;
use std::io;

use rustix::fs::{SeekFrom, fstatfs, seek};
use rustix::io::Errno;

/// The kernel's number for every FUSE file system.
const FUSE: i64 = 0x6573_5546;

/// What a file has at or after an offset.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// The first offset that is not in a hole.
    Data(u64),
    /// Only a hole follows.
    End,
    /// Holes are not reported, as by block devices and by GlusterFS with sharding.
    Unknown,
}

/// Never skips a write that has returned, even if it was not flushed.
pub fn next_data(file: &File, at: u64) -> io::Result<Next> {
    let ask = || match seek(file, SeekFrom::Data(at)) {
        Ok(next) => Ok(Next::Data(next)),
        Err(Errno::NXIO) => Ok(Next::End),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(Next::Unknown),
        Err(error) => Err(io::Error::from(error)),
    };
    let next = ask()?;
    if next == Next::Data(at) || next == Next::Unknown || fstatfs(file)?.f_type != FUSE {
        return Ok(next);
    }
    // GlusterFS reports a hole where a write still waits in its client's write-behind cache.
    file.sync_data()?;
    ask()
}
