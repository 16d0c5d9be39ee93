//! What both fronts need of HTTP: bodies, ranges, conditions, dates.

mod body;
mod buffered;
mod conditions;
mod expiry;
pub(crate) mod form;
mod payload;
mod progress;
mod range;
mod text;

use std::borrow::Cow;

use async_trait::async_trait;
pub(crate) use kodiak_store::request::{Client, has_header};
pub use kodiak_store::request::{
    RequestContext, ResponseBody, empty, full, header, http_date, iso_date, parse_http_date, streamed,
};
pub use kodiak_store::store::Payload;

pub use body::{RequestBody, RequestBodyError};
pub use conditions::{Conditions, Decision, etags};
pub use expiry::expires_at;
pub(crate) use expiry::{EXPIRY_HEADERS, has_expiry};
pub use payload::{PayloadError, payload};
pub(crate) use progress::Progress;
pub use range::{Ranges, RequestedRanges};
pub(crate) use text::{decode_text, decode_text_as};

/// A protocol: Swift or S3.
#[async_trait]
pub trait Front: Send + Sync + 'static {
    /// A short name for logs and metrics: `swift`, `s3`.
    fn name(&self) -> &'static str;

    /// Whether requests for this host are the front's, whatever their path.
    fn claims(&self, _host: &str) -> bool {
        false
    }

    /// Whether the server is about to stop, so that clients should not reuse their connections.
    fn is_stopping(&self) -> bool {
        false
    }

    /// What records the requests of this front's listener.
    fn observer(&self) -> Option<std::sync::Arc<crate::observe::Observer>> {
        None
    }

    /// Answers one request. Never fails: errors are answers.
    async fn handle(
        &self,
        request: http::Request<RequestBody>,
        context: RequestContext,
    ) -> http::Response<ResponseBody>;
}

/// A header's value as text that can be stored. One that is not UTF-8 is kept byte by byte behind a NUL,
/// which no header holds.
pub fn stored_value(value: &http::HeaderValue) -> String {
    match std::str::from_utf8(value.as_bytes()) {
        Ok(text) => text.to_owned(),
        Err(_) => {
            std::iter::once('\0').chain(value.as_bytes().iter().map(|byte| char::from(*byte))).collect()
        }
    }
}

/// The value of a header that was stored by [`stored_value`].
pub fn value_bytes(stored: &str) -> Cow<'_, [u8]> {
    match stored.strip_prefix('\0') {
        None => stored.as_bytes().into(),
        Some(bytes) => bytes.chars().filter_map(|byte| u8::try_from(byte).ok()).collect(),
    }
}

/// The token of an `Authorization: Bearer` header.
pub(crate) fn bearer_token(headers: &http::HeaderMap) -> Option<&str> {
    let (scheme, token) =
        headers.get(http::header::AUTHORIZATION)?.as_bytes().split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| std::str::from_utf8(token).ok().map(str::trim))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_stored_byte_by_byte() {
        for bytes in [&b"plain"[..], "\u{e4}".as_bytes(), b"\xe4\xff cut", b""] {
            let value = http::HeaderValue::from_bytes(bytes).expect("a value");
            assert_eq!(&*value_bytes(&stored_value(&value)), bytes);
        }
    }
}
