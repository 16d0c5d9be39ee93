//! Copies files that are mostly holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{SeekFrom, copy_file_range, ioctl_ficlone, seek};
use rustix::io::Errno;

use super::holes::{Next, next_data};

/// Bytes from one look at whether anybody still waits to the next.
const STEP: u64 = 16 << 20;
/// The smallest run of zeros that [`copy_by_reading`] turns into a hole.
const BLOCK: usize = 64 << 10;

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
        let begin = match next_data(from, at)? {
            Next::Data(begin) => begin,
            Next::End => return Ok(()),
            Next::Unknown => return copy_by_reading(from, to, at..length, wanted),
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

/// Reads a whole range, and leaves holes in the copy where it has zeros.
fn copy_by_reading(from: &File, to: &File, range: Range<u64>, wanted: &Wanted) -> io::Result<()> {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    let mut buffer = vec![0; 16 * BLOCK];
    for start in range.clone().step_by(buffer.len()) {
        wanted.check()?;
        buffer.truncate(usize::try_from(range.end - start).unwrap_or(usize::MAX));
        from.read_exact_at(&mut buffer, start)?;
        for (at, block) in (start..).step_by(BLOCK).zip(buffer.chunks(BLOCK)) {
            if *block != ZEROS[..block.len()] {
                to.write_all_at(block, at)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_copy_by_reading_is_equal_and_sparse() {
        let (from, mut to) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let mut bytes = vec![0; (8 << 20) + 5];
        for at in [0, (1 << 20) - 1, 1 << 20, bytes.len() - 1] {
            bytes[at] = 7;
        }
        from.write_all_at(&bytes, 0).unwrap();
        let (range, (wanted, waiting)) = (0..bytes.len() as u64, Wanted::new());
        copy_by_reading(&from, &to, range.clone(), &wanted).unwrap();
        let mut copied = Vec::new();
        to.read_to_end(&mut copied).unwrap();
        assert!(copied == bytes);
        assert!(to.metadata().unwrap().blocks() * 512 < 1 << 20);
        drop(waiting);
        assert!(copy_by_reading(&from, &to, range, &wanted).is_err());
    }
}
