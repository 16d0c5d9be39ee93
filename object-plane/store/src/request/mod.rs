//! What the store knows of an HTTP request: its ID, client, headers and dates, and the body of its response.

mod body;
mod client;
mod date;

use std::net::SocketAddr;

pub use body::{ResponseBody, empty, full, streamed};
pub use client::Client;
pub use date::{exact_millis, http_date, iso_date, iso_millis, parse_http_date};

/// What the server knows of a request besides its message.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// Goes into the answer and every log line: `tx`, random hex, and the time in hex.
    pub id: String,
    /// The client.
    pub peer: SocketAddr,
}

/// The value of a header, if it is there and is text.
pub fn header<'a>(headers: &'a http::HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(find_header(headers, name)?.as_bytes()).ok()
}

/// Whether a header is present.
pub fn has_header(headers: &http::HeaderMap, name: &str) -> bool {
    find_header(headers, name).is_some()
}

/// A request is searched for dozens of absent headers. With few headers, a scan is faster than parsing and hashing
/// each name.
fn find_header<'a>(headers: &'a http::HeaderMap, name: &str) -> Option<&'a http::HeaderValue> {
    const FEW: usize = 12;
    if headers.keys_len() > FEW {
        return headers.get(name);
    }
    let is_named = |key: &str| key == name || key.eq_ignore_ascii_case(name);
    headers.get(headers.keys().find(|key| is_named(key.as_str()))?)
}
