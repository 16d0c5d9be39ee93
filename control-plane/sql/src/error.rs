//! Errors by meaning. Their status is decided here, their body in `kodiak_service::frame`, and nowhere else.

use std::io::ErrorKind;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde_json::{Value, json};

use crate::db::is_transient;

/// What a service's functions return.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request was not done, in words for whoever sent it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// Nobody has said who they are, or not so that it can be believed. Never says which.
    #[error("The request you have made requires authentication.")]
    Unauthenticated,
    /// They are who they say, and may not come in yet: why, and what they can do.
    #[error("{0}")]
    NotAdmitted(String),
    /// Whoever asks may not do this; the rule that says so.
    #[error("You are not authorized to perform the requested action: {0}.")]
    Forbidden(String),
    /// Nobody may do this, whatever their rights.
    #[error("{0}")]
    Refused(String),
    /// There is no such thing.
    #[error("Could not find {kind}: {id}.")]
    NotFound {
        /// What was looked for, as `user`.
        kind: &'static str,
        /// Its id.
        id: String,
    },
    /// Nothing is served at this path.
    #[error("The resource could not be found.")]
    NoRoute,
    /// The path does not know the method.
    #[error("The method is not allowed for the requested URL.")]
    MethodNotAllowed,
    /// The client asks for a version of the API that is not served.
    #[error("{0}")]
    VersionNotServed(String),
    /// The API has it, and this cloud does not.
    #[error("{0}")]
    NotImplemented(String),
    /// It cannot be done as things are.
    #[error("{0}")]
    Conflict(String),
    /// The key of a repeated request came with another request.
    #[error("The Idempotency-Key was already used for a different request.")]
    KeyReused,
    /// A quota does not allow it. Services differ in the status.
    #[error("{message}")]
    OverQuota {
        /// The service's status for it.
        status: StatusCode,
        /// The service's words.
        message: String,
    },
    /// The body is of a kind that the service does not take.
    #[error("{0}")]
    Unsupported(String),
    /// What the request was about has gone while it was under way.
    #[error("{0}")]
    Gone(String),
    /// The body is longer than the service takes.
    #[error("Request is too large.")]
    TooLarge,
    /// Too much is under way, or something that is needed does not answer. Trying again helps.
    #[error("{0}")]
    Unavailable(String),
    /// There is no room for it, in the place that is named. Trying again helps once somebody has made some.
    #[error("{full} {0}.", full = FULL)]
    Full(&'static str),
    /// An error that the API names and gives a status of its own, such as Neutron's `IpAddressInUse`.
    #[error("{message}")]
    Named {
        /// The response status.
        status: StatusCode,
        /// The name that clients match on.
        name: &'static str,
        /// What failed.
        message: String,
    },
    /// Our fault. The source is logged and not shown.
    #[error("An unexpected error prevented the server from fulfilling your request.")]
    Internal(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// What [`Error::Full`] says first: it is known by that where only its words are left.
pub const FULL: &str = "There is no room left";

/// The messages of [`Error::Unavailable`] when the database is the cause.
const DATABASE_UNAVAILABLE: &str = "The database is unavailable or timed out.";
#[doc(hidden)]
pub const DATABASE_TIMED_OUT: &str = "The database operation timed out.";
pub(crate) const TRANSACTION_FAILED: &str = "The database transaction failed.";
pub(crate) const POSTGRES_UNREACHABLE: &str = "PostgreSQL is unreachable";

/// Whether a formatted error was caused by a database outage.
#[doc(hidden)]
pub fn mentions_outage(text: &str) -> bool {
    let messages = [DATABASE_UNAVAILABLE, DATABASE_TIMED_OUT, TRANSACTION_FAILED, POSTGRES_UNREACHABLE];
    messages.iter().any(|message| text.contains(message))
}

const STORE_UNAVAILABLE: &str = "The object store is unavailable";

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Corrupt(String);

impl Error {
    /// Whether the database was unreachable or too slow. A write that failed this way may have been committed.
    pub fn is_database_unavailable(&self) -> bool {
        let messages = [DATABASE_UNAVAILABLE, DATABASE_TIMED_OUT, TRANSACTION_FAILED];
        matches!(self, Error::Unavailable(message) if messages.contains(&message.as_str()))
    }

    /// The cloud's object store has no quorum or is overloaded. Block devices wait until that has passed.
    pub fn store_unavailable(reason: impl std::fmt::Display) -> Error {
        Error::Unavailable(format!("{STORE_UNAVAILABLE}: {reason}."))
    }

    #[doc(hidden)]
    pub fn is_store_unavailable(&self) -> bool {
        matches!(self, Error::Unavailable(message) if message.starts_with(STORE_UNAVAILABLE))
    }

    /// An internal error for stored data that is damaged on every replica.
    pub fn corrupt(what: impl std::fmt::Display) -> Error {
        Error::internal(Corrupt(what.to_string()))
    }

    /// Whether it comes from [`Error::corrupt`], so that a retry does not help.
    pub fn is_corrupt(&self) -> bool {
        matches!(self, Error::Internal(source) if source.is::<Corrupt>())
    }

    /// What a disk said.
    pub fn of_disk(error: std::io::Error) -> Error {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Error::Full("on the disk"),
            _ => Error::internal(error),
        }
    }

    /// There is no such thing.
    pub fn not_found(kind: &'static str, id: impl Into<String>) -> Error {
        Error::NotFound { kind, id: id.into() }
    }

    /// The request makes no sense.
    pub fn invalid(message: impl Into<String>) -> Error {
        Error::Invalid(message.into())
    }

    /// Our fault.
    pub fn internal(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error::Internal(source.into())
    }

    /// The one place that gives meanings their status.
    pub fn status(&self) -> StatusCode {
        match self {
            Error::Invalid(_) => StatusCode::BAD_REQUEST,
            Error::Unauthenticated | Error::NotAdmitted(_) => StatusCode::UNAUTHORIZED,
            Error::Forbidden(_) | Error::Refused(_) => StatusCode::FORBIDDEN,
            Error::NotFound { .. } | Error::NoRoute => StatusCode::NOT_FOUND,
            Error::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Error::VersionNotServed(_) => StatusCode::NOT_ACCEPTABLE,
            Error::NotImplemented(_) => StatusCode::NOT_IMPLEMENTED,
            Error::Conflict(_) => StatusCode::CONFLICT,
            Error::KeyReused => StatusCode::UNPROCESSABLE_ENTITY,
            Error::OverQuota { status, .. } | Error::Named { status, .. } => *status,
            Error::Unsupported(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Error::Gone(_) => StatusCode::GONE,
            Error::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Error::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Error::Full(_) => StatusCode::INSUFFICIENT_STORAGE,
            Error::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Error {
        match error {
            error
                if matches!(error, sqlx::Error::PoolClosed | sqlx::Error::Io(_)) || is_transient(&error) =>
            {
                tracing::warn!(%error, "database unavailable");
                Error::Unavailable(DATABASE_UNAVAILABLE.into())
            }
            // Of SQLite and of PostgreSQL.
            sqlx::Error::Database(error) if matches!(error.code().as_deref(), Some("13" | "53100")) => {
                Error::Full("for the database")
            }
            // PostgreSQL rejects NUL as an invalid byte sequence. All other text is valid UTF-8.
            sqlx::Error::Database(error) if error.code().as_deref() == Some("22021") => Error::invalid(
                "The request contains a NUL character, which the database cannot store. Remove it.",
            ),
            error => Error::internal(error),
        }
    }
}

/// What the frame renders: it travels in the answer's extensions.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Failure {
    pub status: StatusCode,
    pub message: String,
    pub name: Option<&'static str>,
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        if let Error::Internal(source) = &self {
            tracing::error!(error = source, "request failed");
        }
        let status = self.status();
        let mut response = status.into_response();
        let name = match self {
            Error::Named { name, .. } => Some(name),
            Error::OverQuota { .. } => Some("OverQuota"),
            _ => None,
        };
        response.extensions_mut().insert(Failure { status, message: self.to_string(), name });
        response
    }
}

/// How a service writes its errors.
pub type ErrorBody = fn(StatusCode, &str) -> Value;

/// Glance's way, for whoever asks for JSON; and Keystone's, since that is where OpenStack's SDK looks for the message.
pub fn glance(status: StatusCode, message: &str) -> Value {
    let title = status.canonical_reason().unwrap_or("Error");
    let mut body = keystone(status, message);
    body["message"] = message.into();
    body["code"] = format!("{} {title}", status.as_u16()).into();
    body["title"] = title.into();
    body
}

/// Keystone's way, which Heat and Barbican share.
pub fn keystone(status: StatusCode, message: &str) -> Value {
    let title = status.canonical_reason().unwrap_or("Error");
    json!({ "error": { "code": status.as_u16(), "message": message, "title": title } })
}

/// Cinder's way, which Nova shares: the body's one name says what kind of failure it is.
pub fn cinder(status: StatusCode, message: &str) -> Value {
    let name = match status.as_u16() {
        400 => "badRequest",
        401 => "unauthorized",
        403 => "forbidden",
        404 => "itemNotFound",
        405 => "badMethod",
        409 => "conflictingRequest",
        413 => "overLimit",
        415 => "badMediaType",
        501 => "notImplemented",
        503 => "serviceUnavailable",
        _ => "computeFault",
    };
    json!({ name: { "code": status.as_u16(), "message": message } })
}

/// Neutron's format. The frame replaces `type` with the name of an [`Error::Named`].
pub fn neutron(status: StatusCode, message: &str) -> Value {
    let name = format!("HTTP{}", status.canonical_reason().unwrap_or("Error").replace(' ', ""));
    json!({ "NeutronError": { "type": name, "message": message, "detail": "" } })
}
