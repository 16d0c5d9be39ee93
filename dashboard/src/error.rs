//! Failures, as the user sees them.

pub mod log;

use askama::Template;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde_json::Value;

use crate::i18n::t;
use crate::s3::Element;
use crate::ui::Html;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Characters of a service's error message that are shown.
const MAX_MESSAGE: usize = 600;

/// A failure with its message. It renders as an alert.
#[derive(Debug, Template)]
#[template(path = "error.html")]
pub struct Error {
    pub status: StatusCode,
    pub message: String,
    /// The failed API request's id. Show it only through [`Error::logged_id`].
    pub request_id: Option<String>,
}

impl Error {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Error {
        Error { status, message: message.into(), request_id: None }
    }

    pub fn invalid(message: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn bad_characters() -> Error {
        Error::invalid(t("The input contains characters that are not allowed."))
    }

    pub fn not_found() -> Error {
        Error::new(StatusCode::NOT_FOUND, t("This page does not exist."))
    }

    pub fn expired() -> Error {
        Error::new(StatusCode::UNAUTHORIZED, t("Your session has expired. Log in again."))
    }

    /// A service's response could not be used.
    pub fn unexpected(cause: impl std::fmt::Display) -> Error {
        tracing::warn!(%cause, "unexpected API response");
        Error::new(StatusCode::BAD_GATEWAY, t("The service sent an unexpected response: {}").with(cause))
    }

    /// Reads the message and request id of an API's error response.
    pub async fn from_response(response: reqwest::Response) -> Error {
        let status = response.status();
        let id = ["x-openstack-request-id", "x-trans-id", "x-amz-request-id"]
            .iter()
            .find_map(|name| response.headers().get(*name));
        let request_id = id.and_then(|id| id.to_str().ok()).map(str::to_owned);
        let message = message(&response.text().await.unwrap_or_default());
        let message = if message.is_empty() { status.to_string() } else { message };
        Error { status, message: message.chars().take(MAX_MESSAGE).collect(), request_id }
    }

    /// Logs the failure, and returns the request id if the log now has it. The services do not log refused requests,
    /// and many are only the dashboard's probes, so this happens when an error is shown.
    pub fn logged_id(&self) -> Option<&str> {
        self.request_id.as_deref().filter(|id| log::write(id, self.status, &self.message))
    }

    /// Replaces the message if the status is `status`.
    pub fn explain(mut self, status: StatusCode, message: impl Into<String>) -> Error {
        if self.status == status {
            self.message = message.into();
        }
        self
    }
}

/// OpenStack's APIs nest `message` under different keys. S3 sends XML, and Swift text or a short HTML page.
fn message(body: &str) -> String {
    if let Ok(Value::Object(object)) = serde_json::from_str(body) {
        let nested = object.values().find_map(|inner| inner.get("message"));
        let message = object.get("message").or(nested).and_then(Value::as_str).unwrap_or(body);
        return without_exception(message).to_owned();
    }
    if (body.starts_with("<?xml") || body.starts_with("<ErrorResponse"))
        && let Ok(error) = Element::parse(body)
    {
        return error.find("Error").unwrap_or(&error).get("Message").to_owned();
    }
    let paragraph = body.strip_prefix("<html>").and_then(|page| page.split_once("<p>")?.1.split_once("</p>"));
    paragraph.map_or(body, |(text, _)| text).trim().to_owned()
}

/// Cinder starts some messages with the name of an exception class, such as `VolumeLimitExceeded: `.
pub fn without_exception(message: &str) -> &str {
    let is_class = |name: &str| {
        let humps =
            name.as_bytes().windows(2).filter(|it| it[0].is_ascii_uppercase() && it[1].is_ascii_lowercase());
        name.bytes().all(|byte| byte.is_ascii_alphabetic()) && humps.count() > 1
    };
    message.split_once(": ").filter(|(name, _)| is_class(name)).map_or(message, |(_, rest)| rest)
}

/// Turns 404 into `None`.
pub fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        other => other.map(Some),
    }
}

/// Turns 403 into `None`.
pub fn if_allowed<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.status == StatusCode::FORBIDDEN => Ok(None),
        other => other.map(Some),
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.status, Html::of(&self)).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::message;

    #[test]
    fn messages_are_read_from_each_apis_error_body() {
        for body in [
            r#"{"error": {"code": 400, "message": "no"}}"#,
            r#"{"NeutronError": {"type": "Bad", "message": "no"}}"#,
            r#"{"message": "no", "code": "400 Bad Request"}"#,
            "<html><h1>Conflict</h1><p>no</p></html>",
            r#"{"overLimit": {"message": "VolumeLimitExceeded: no"}}"#,
            "<?xml version=\"1.0\"?><Error><Code>Bad</Code><Message>no</Message></Error>",
            "<ErrorResponse><Error><Message>no</Message></Error></ErrorResponse>",
            "no\n",
        ] {
            assert_eq!(message(body), "no");
        }
        assert_eq!(message(r#"{"message": "Invalid: no"}"#), "Invalid: no");
    }
}
