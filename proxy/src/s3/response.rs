//! Elements and responses that several operations share.

use http::{Response, StatusCode};
use kodiak_storage_api::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use time::OffsetDateTime;

use super::S3Front;
use super::call::{Call, bucket_of_host};
use super::error::Answer;
use super::xml::Xml;
use crate::http::empty;

/// What `encoding-type=url` leaves as it is.
const URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'*').remove(b'/');

/// The bucket's owner.
pub(super) fn owner(xml: &mut Xml, element: &str, call: &Call) {
    user(xml, element, call.owner_id());
}

pub(super) fn user(xml: &mut Xml, element: &str, id: &str) {
    xml.open(element);
    xml.element("ID", id);
    xml.element("DisplayName", id);
    xml.close(element);
}

impl S3Front {
    /// The URL of the request's object, in the addressing style of the request.
    pub(super) fn location(&self, call: &Call) -> String {
        let (host, key) = (call.header("host").unwrap_or("localhost"), encoded(call.key(), true));
        let scheme = call.client.scheme();
        match bucket_of_host(host, &self.settings.domains) {
            Some(_) => format!("{scheme}://{host}/{key}"),
            None => format!("{scheme}://{host}/{}/{key}", call.bucket_as_sent()),
        }
    }
}

/// A name, percent-encoded if that was asked for.
pub(super) fn encoded(text: &str, url: bool) -> std::borrow::Cow<'_, str> {
    if url { utf8_percent_encode(text, URL).to_string().into() } else { text.into() }
}

/// ISO 8601 with milliseconds.
pub(super) fn iso_millis(at: Timestamp) -> String {
    // Rounded up to seconds, as Last-Modified is: clients compare the two.
    exact_millis(at.micros().div_ceil(1_000_000) * 1000)
}

/// ISO 8601 for milliseconds since 1970.
pub(super) fn exact_millis(millis: u64) -> String {
    let (seconds, millis) = (millis / 1000, millis % 1000);
    let Ok(at) = OffsetDateTime::from_unix_timestamp(seconds as i64) else { return String::new() };
    let (hour, minute, second) = at.to_hms();
    let (year, month, day) = at.to_calendar_date();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millis:03}Z", u8::from(month))
}

/// 204.
pub(super) fn gone() -> Answer {
    Ok(Response::builder().status(StatusCode::NO_CONTENT).body(empty())?)
}
