//! Maps failures to errors whose messages can be shown as a server's fault.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::{Command, Stdio};

use http::StatusCode;
use kodiak_service::{Error, Result};

use crate::model::restart::UNREACHABLE_DISK;

/// A failure that a retry is not expected to fix. Unlike `Error::Internal`, it keeps its message.
pub fn fault(message: impl Into<String>) -> Error {
    Error::Named {
        status: StatusCode::INTERNAL_SERVER_ERROR,
        name: "HypervisorError",
        message: message.into(),
    }
}

pub fn from_host(error: kodiak_host::Error) -> Error {
    if error.is_transient() { Error::Unavailable(error.to_string()) } else { fault(error.to_string()) }
}

/// Names the cause if QEMU could not start because an NBD server is away, or has closed the connection.
pub fn explain_start(error: Error) -> Error {
    const SIGNS: [&str; 3] =
        ["Failed to read initial magic", "Requested export not available", "Failed to connect to '"];
    let message = error.to_string();
    if !SIGNS.iter().any(|sign| message.contains(sign)) {
        return error;
    }
    let message = format!("{UNREACHABLE_DISK} Run `kodiak status`. {message}");
    if matches!(error, Error::Unavailable(_)) { Error::Unavailable(message) } else { fault(message) }
}

pub fn from_io(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| fault(format!("Failed to {action} {}: {error}", path.display()))
}

/// Removes a file or a folder if it exists.
pub fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(from_io("remove", path)),
    }
}

/// Runs a program to its end. It blocks.
pub fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    // An ordinary user's PATH often lacks the folders of mkfs and mkswap.
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let output = command.env("PATH", path).stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| fault(format!("Failed to run {program}: {error}. Run `kodiak doctor`.")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(fault(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
