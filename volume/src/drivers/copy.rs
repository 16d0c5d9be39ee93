//! Copies files that are mostly holes.

use std::fs::File;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, copy_file_range, ioctl_ficlone, seek};
use rustix::io::Errno;

/// Bytes from one look at whether anybody still waits to the next.
const STEP: u64 = 16 << 20;

/// Whether anybody still waits for work on another thread. Work that nobody waits for must not show its result any more:
/// somebody else may have taken back what it was for.
#[derive(Clone, Default)]
pub struct Wanted(Arc<Mutex<bool>>);

/// Whoever waits. Dropped, it ends the work, or waits until its result is there.
pub struct Waiting(Wanted);

impl Wanted {
    /// Work, and who waits for it.
    pub fn new() -> (Wanted, Waiting) {
        let wanted = Wanted(Arc::new(Mutex::new(true)));
        (wanted.clone(), Waiting(wanted))
    }

    /// Goes on only if somebody waits.
    pub fn check(&self) -> io::Result<()> {
        if *self.0.lock() { Ok(()) } else { Err(io::Error::other("the operation was cancelled")) }
    }

    /// Shows the result if somebody waits. Nobody stops waiting meanwhile.
    pub fn show(&self, show: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let wanted = self.0.lock();
        if *wanted { show() } else { Err(io::Error::other("the operation was cancelled")) }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        *self.0.0.lock() = false;
    }
}

/// Copies what is not a hole into an empty file. Where the file system can, both share their blocks, at once, until one of
/// them is written to.
pub fn copy(from: &File, to: &File, wanted: &Wanted) -> io::Result<()> {
    match ioctl_ficlone(to, from) {
        Ok(()) => return Ok(()),
        Err(Errno::OPNOTSUPP | Errno::INVAL | Errno::XDEV | Errno::NOTTY | Errno::NOSYS) => {}
        Err(error) => return Err(error.into()),
    }
    let length = from.metadata()?.len();
    to.set_len(length)?;
    let mut at = 0;
    while at < length {
        let begin = match seek(from, SeekFrom::Data(at)) {
            Ok(begin) => begin,
            // Only a hole follows.
            Err(Errno::NXIO) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let end = seek(from, SeekFrom::Hole(begin))?;
        at = begin;
        while at < end {
            wanted.check()?;
            let (mut source, mut target) = (at, at);
            let step = usize::try_from((end - at).min(STEP)).unwrap_or(usize::MAX);
            let copied = copy_file_range(from, Some(&mut source), to, Some(&mut target), step)?;
            if copied == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            at += copied as u64;
        }
    }
    Ok(())
}
