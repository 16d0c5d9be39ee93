//! Elements and responses that several operations share.

use http::{Response, StatusCode};
pub(super) use kodiak_store::request::{exact_millis, iso_millis};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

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

/// 204.
pub(super) fn gone() -> Answer {
    Ok(Response::builder().status(StatusCode::NO_CONTENT).body(empty())?)
}
