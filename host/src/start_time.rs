//! A process's start time. It is released API, so it cannot be in the hidden module `process`.

use std::fs;
use std::io::{self, ErrorKind};

use rustix::io::Errno;

use crate::process::Process;

/// When a process started, in clock ticks since boot. This tells it from a later process with the same pid.
/// `None` means that it has exited, and never that it could not be examined.
pub fn process_start_time(pid: u32) -> io::Result<Option<u64>> {
    match fs::read(format!("/proc/{pid}/stat")) {
        Ok(stat) => Ok(Process::parse(&String::from_utf8_lossy(&stat)).map(|process| process.start_time)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(None),
        Err(error) => Err(error),
    }
}
