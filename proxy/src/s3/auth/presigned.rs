//! Moves the options in a request's query to its headers, where handlers read them.
//!
//! A presigner cannot set headers for the client that uses its URL, so it puts them in the query.

use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};

use crate::s3::error::S3Error;

/// The parameters of signature version 4 itself.
const SIGNATURE: [&str; 8] = [
    "X-Amz-Algorithm",
    "X-Amz-Content-Sha256",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Security-Token",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
];
/// Standard headers that an upload's query can carry. Browsers set some of these on their own, so a real header
/// takes precedence.
const DEFAULTS: [&str; 5] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "content-type"];
const CRC32: &str = "x-amz-checksum-crc32";
const EMPTY_CRC32: &str = "AAAAAA==";

/// Merges the options of a version 2 request. Call this first: the signature covers headers, but not the query.
pub(super) fn merge_v2(parts: &mut Parts, query: &[(String, String)]) -> Result<(), S3Error> {
    query.iter().try_for_each(|(name, value)| merge(parts, name, value).map(drop))
}

/// Merges the options of a verified version 4 request. Returns whether there were any.
pub(super) fn merge_v4(parts: &mut Parts, query: &[(String, String)]) -> Result<bool, S3Error> {
    // By default the AWS SDK for JavaScript signs the checksum of the body it has when it presigns, which is empty.
    let placeholder = query.iter().any(|(name, value)| name == CRC32 && value == EMPTY_CRC32);
    let mut merged = false;
    for (name, value) in query {
        let name = name.as_str();
        if !(SIGNATURE.contains(&name)
            || placeholder && matches!(name, CRC32 | "x-amz-sdk-checksum-algorithm"))
        {
            merged |= merge(parts, name, value)?;
        }
    }
    Ok(merged)
}

/// Adds one parameter to the headers if it is an option. Returns whether it was added.
fn merge(parts: &mut Parts, name: &str, value: &str) -> Result<bool, S3Error> {
    let is_upload = matches!(parts.method, Method::PUT | Method::POST);
    let is_default = is_upload && DEFAULTS.iter().any(|header| header.eq_ignore_ascii_case(name));
    let is_amz = name.get(..6).is_some_and(|start| start.eq_ignore_ascii_case("x-amz-"));
    if !(is_amz || is_default || is_upload && name.eq_ignore_ascii_case("content-md5") || is_condition(name))
    {
        return Ok(false);
    }
    let invalid = |message: &'static str| S3Error::invalid_argument(message).with("ArgumentName", name);
    let not_a_header = || invalid("A query parameter is not a valid HTTP header.");
    let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| not_a_header())?;
    let value = HeaderValue::from_str(value.trim()).map_err(|_| not_a_header())?;
    match parts.headers.get(&header) {
        None => parts.headers.try_insert(header, value).map(|_| true).map_err(|_| not_a_header()),
        Some(sent) if is_default || *sent == value => Ok(false),
        Some(_) => Err(invalid("The request gives two different values for one option.")),
    }
}

fn is_condition(name: &str) -> bool {
    let conditions = ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since"];
    conditions.iter().any(|header| header.eq_ignore_ascii_case(name))
}
