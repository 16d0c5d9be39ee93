//! The crate's error type.

use std::fmt::Display;

/// Why the database cannot be created, started or changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operator must change something first.
    #[error("{0}")]
    Refused(String),
    /// A file operation or a request has failed.
    #[error("cannot {action}: {cause}")]
    Failed {
        /// What was attempted.
        action: String,
        /// The underlying errors, outermost first.
        cause: String,
    },
    /// Another program has failed.
    #[error(transparent)]
    Program(#[from] kodiak_host::Error),
}

/// The crate's result type.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn failed(action: impl Display, cause: impl Display) -> Error {
        Error::Failed { action: action.to_string(), cause: cause.to_string() }
    }
}

pub(crate) trait Context<T> {
    /// `action` completes the phrase "cannot ...".
    fn context(self, action: impl Display) -> Result<T>;
}

impl<T, E: std::error::Error> Context<T> for std::result::Result<T, E> {
    fn context(self, action: impl Display) -> Result<T> {
        self.map_err(|error| {
            let chain = std::iter::successors(Some(&error as &dyn std::error::Error), |it| (*it).source());
            Error::failed(action, chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
        })
    }
}
