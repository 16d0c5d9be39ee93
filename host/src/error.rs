//! Why an operation on the host failed.

use std::io;

/// The result of an operation on the host.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on the host failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The machine lacks something. Retrying does not help.
    #[error("this machine cannot run servers: {0}. Run `kodiak doctor` for details")]
    Prerequisite(String),
    /// The `[host]` section does not fit the machine or the request. Retrying does not help.
    #[error("{0}")]
    Settings(String),
    /// The operation needs a namespace, and there is none.
    #[error("the host's network namespace is not running; it starts with the first server")]
    NotRunning,
    /// A daemon or a command failed, possibly because another one is restarting.
    #[error("{program} failed: {reason}")]
    Program {
        /// The name of the daemon or command.
        program: String,
        /// Its last output or its exit status.
        reason: String,
    },
    /// A system call failed.
    #[error("failed to {action}: {source}")]
    Io {
        /// What was attempted.
        action: String,
        /// The cause.
        source: io::Error,
    },
}

impl Error {
    /// Whether the same call may succeed later without the operator's help.
    pub fn is_transient(&self) -> bool {
        !matches!(self, Error::Prerequisite(_) | Error::Settings(_))
    }

    pub(crate) fn program(program: &str, reason: impl Into<String>) -> Error {
        Error::Program { program: program.into(), reason: reason.into() }
    }
}

/// Names the action that an I/O error belongs to.
pub(crate) trait Context<T> {
    fn context(self, action: impl Into<String>) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: impl Into<String>) -> Result<T> {
        self.map_err(|source| Error::Io { action: action.into(), source: source.into() })
    }
}
