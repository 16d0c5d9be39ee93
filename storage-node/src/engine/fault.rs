//! Classification of I/O errors. The rest of the engine acts on a [`Fault`], never on an error number.

use std::io;
use std::path::Path;
use std::time::Duration;

use kodiak_storage_api::{NodeError, checked_json};
use rustix::io::Errno;

use crate::engine::disk::Disk;

/// The pauses before the second and third attempt of a read.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(50)];

/// What an I/O error says about the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The file system or the quota is full.
    Full,
    /// The system is short of descriptors or memory, or is busy. The stored data is not in question.
    Transient,
    /// These bytes cannot be read or written. Other parts of the device may be intact.
    BadBlock,
    /// The device is missing, read-only or inaccessible, or the error is unknown.
    Device,
}

const KNOWN: [(Errno, Fault); 22] = [
    (Errno::NOSPC, Fault::Full),
    (Errno::DQUOT, Fault::Full),
    (Errno::MFILE, Fault::Transient),
    (Errno::NFILE, Fault::Transient),
    (Errno::NOMEM, Fault::Transient),
    (Errno::NOBUFS, Fault::Transient),
    (Errno::NOLCK, Fault::Transient),
    (Errno::AGAIN, Fault::Transient),
    (Errno::INTR, Fault::Transient),
    (Errno::BUSY, Fault::Transient),
    (Errno::TIMEDOUT, Fault::Transient),
    (Errno::IO, Fault::BadBlock),
    // The block layer's medium and integrity errors.
    (Errno::NODATA, Fault::BadBlock),
    (Errno::ILSEQ, Fault::BadBlock),
    // Checksum and structure errors of ext4 and XFS.
    (Errno::BADMSG, Fault::BadBlock),
    (Errno::UCLEAN, Fault::BadBlock),
    (Errno::ACCESS, Fault::Device),
    (Errno::PERM, Fault::Device),
    (Errno::ROFS, Fault::Device),
    (Errno::NODEV, Fault::Device),
    (Errno::NXIO, Fault::Device),
    (Errno::STALE, Fault::Device),
];

impl Fault {
    /// Classifies an error of a system call.
    pub fn of(error: &io::Error) -> Fault {
        let errno = Errno::from_io_error(error);
        if let Some((_, fault)) = KNOWN.iter().find(|(known, _)| Some(*known) == errno) {
            return *fault;
        }
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Fault::Full,
            io::ErrorKind::Interrupted
            | io::ErrorKind::WouldBlock
            | io::ErrorKind::TimedOut
            | io::ErrorKind::OutOfMemory => Fault::Transient,
            _ => Fault::Device,
        }
    }

    /// Classifies the system error inside a RocksDB error, which exposes it only as `strerror` text.
    pub fn in_message(message: &str) -> Option<Fault> {
        let is_named = |errno: Errno| {
            let text = io::Error::from(errno).to_string();
            message.contains(text.split(" (os error").next().unwrap_or(&text))
        };
        KNOWN.iter().find(|(errno, _)| is_named(*errno)).map(|(_, fault)| *fault)
    }
}

/// Whether the file system lacks the operation, as ext3 lacks `fallocate`.
pub fn is_unsupported(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported || Errno::from_io_error(error) == Some(Errno::OPNOTSUPP)
}

/// The response to a failed read or write. It is never one that means "not found".
pub fn response(error: &io::Error) -> NodeError {
    match Fault::of(error) {
        Fault::Full => NodeError::Full,
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            NodeError::Corrupt("log record is truncated".into())
        }
        Fault::Transient | Fault::BadBlock | Fault::Device => NodeError::Unavailable(error.to_string()),
    }
}

/// Repeats an idempotent operation whose error may pass. That includes `EIO`, which a path or controller reset
/// also causes. Never use it for a sync: a second one can succeed after the kernel has dropped the data.
pub fn retry<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for pause in RETRY_PAUSES {
        match operation() {
            Err(error) if matches!(Fault::of(&error), Fault::Transient | Fault::BadBlock) => {
                std::thread::sleep(pause);
            }
            result => return result,
        }
    }
    operation()
}

/// The content of one of a device's small JSON files.
pub enum StateFile<T> {
    /// The file was read and parsed.
    Intact(T),
    /// The file does not exist.
    Missing,
    /// The file has a bad block, fails its checksum or cannot be parsed. Holds the reason.
    Damaged(String),
}

/// Reads a small JSON file. An error that says nothing about the file itself is returned as an error.
pub fn read_state<T: serde::de::DeserializeOwned>(disk: &dyn Disk, file: &Path) -> io::Result<StateFile<T>> {
    match disk.read(file) {
        Ok(bytes) => Ok(checked_json::from_slice(&bytes)
            .map_or_else(|error| StateFile::Damaged(error.to_string()), StateFile::Intact)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(StateFile::Missing),
        Err(error) if Fault::of(&error) == Fault::BadBlock => Ok(StateFile::Damaged(error.to_string())),
        Err(error) => Err(at_path(file, &error)),
    }
}

/// Adds the path to an error's message. The result is for reporting: it has no error number to classify.
pub fn at_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_same_class_as_a_number_and_inside_a_rocksdb_message() {
        for (errno, message, fault) in [
            (Errno::NOSPC, "No space left on device", Fault::Full),
            (Errno::MFILE, "Too many open files", Fault::Transient),
            (Errno::IO, "Input/output error", Fault::BadBlock),
            (Errno::ROFS, "Read-only file system", Fault::Device),
        ] {
            assert_eq!(Fault::of(&errno.into()), fault);
            assert_eq!(Fault::in_message(&format!("IO error: While open: 7.sst: {message}")), Some(fault));
        }
        assert_eq!(Fault::of(&io::Error::other("unknown")), Fault::Device);
        assert_eq!(Fault::in_message("Corruption: block checksum mismatch"), None);
    }

    #[test]
    fn only_errors_that_may_pass_are_retried() {
        for (errno, expected) in [(Errno::IO, 3), (Errno::MFILE, 3), (Errno::NOENT, 1), (Errno::NOSPC, 1)] {
            let mut attempts = 0;
            let result = retry::<()>(|| {
                attempts += 1;
                Err(errno.into())
            });
            assert_eq!((result.is_err(), attempts), (true, expected), "{errno}");
        }
    }
}
