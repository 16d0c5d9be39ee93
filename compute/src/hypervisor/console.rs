//! A guest's serial log and its VNC console.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use kodiak_service::{Error, Result};
use tokio::net::UnixStream;

use super::disks::Files;
use super::error::from_io;
use super::records::check_id;
use super::{Hypervisor, blocking};
use crate::model::guest::{Capability, ServerId};

/// The same limit as Nova's.
const MAX_LOG_BYTES: u64 = 100 << 10;

pub fn socket_name(id: &ServerId) -> String {
    format!("vnc-{id}.sock")
}

impl Hypervisor {
    /// The end of the guest's serial output: at most 100 KiB, and at most `lines` lines.
    pub async fn console_log(&self, id: &ServerId, lines: Option<usize>) -> Result<String> {
        check_id(id)?;
        let path = Files(self.0.records.folder(id)).console_log();
        let log = blocking(move || read_log(&path).map_err(from_io("read", &path))).await?;
        Ok(last_lines(&String::from_utf8_lossy(&log), lines.unwrap_or(usize::MAX)).into())
    }

    /// Connects to the guest's VNC server, which asks for no password.
    pub async fn open_console(&self, id: &ServerId) -> Result<UnixStream> {
        check_id(id)?;
        self.0.driver.require(Capability::Console)?;
        if !self.0.is_real() {
            return Err(Error::NotImplemented("Servers of the test driver have no console.".into()));
        }
        let name = socket_name(id);
        self.0.sandbox(id)?.connect(&name).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                Error::Conflict(format!("Server {id} has no console because it is not running."))
            }
            _ => from_io("connect to", name.as_ref())(error),
        })
    }
}

/// The end of the log, to move with the guest. It blocks.
pub fn export_log(files: &Files) -> Result<String> {
    let path = files.console_log();
    Ok(String::from_utf8_lossy(&read_log(&path).map_err(from_io("read", &path))?).into_owned())
}

/// Puts another host's log before what the guest writes here. It blocks.
pub fn import_log(files: &Files, log: &str) -> Result<()> {
    let path = files.console_log().with_extension("log.0");
    std::fs::write(&path, log).map_err(from_io("write", &path))
}

/// virtlogd renames a full log to `console.log.0`.
fn read_log(path: &Path) -> io::Result<Vec<u8>> {
    let newer = read_end(path, MAX_LOG_BYTES)?;
    let older = read_end(&path.with_extension("log.0"), MAX_LOG_BYTES - newer.len() as u64)?;
    Ok([older, newer].concat())
}

fn read_end(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(limit)))?;
    let mut content = Vec::new();
    file.take(limit).read_to_end(&mut content)?;
    Ok(content)
}

/// As in Nova, the text after the last line feed counts as a line, even if it is empty.
fn last_lines(log: &str, lines: usize) -> &str {
    let Some(skipped) = lines.checked_sub(1) else { return "" };
    log.rmatch_indices('\n').nth(skipped).map_or(log, |(at, _)| &log[at + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_cut_by_lines() {
        assert_eq!(last_lines("a\nb\nc", 0), "");
        assert_eq!(last_lines("a\nb\nc", 2), "b\nc");
        assert_eq!(last_lines("a\nb\n", 2), "b\n");
        assert_eq!(last_lines("a\nb\nc", 9), "a\nb\nc");
    }

    #[test]
    fn the_log_is_bounded_and_continues_across_a_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("console.log");
        assert!(read_log(&path).unwrap().is_empty());
        std::fs::write(folder.path().join("console.log.0"), "x".repeat(1 << 20) + "old ").unwrap();
        std::fs::write(&path, "new").unwrap();
        let log = read_log(&path).unwrap();
        assert!(log.len() as u64 == MAX_LOG_BYTES && log.ends_with(b"xold new"));
    }
}
