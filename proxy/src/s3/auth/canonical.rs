//! The canonical form of a request that signature version 4 signs.

use std::borrow::Cow;

use http::request::Parts;
use percent_encoding::percent_decode;

use crate::http::EXPIRY_HEADERS;
use crate::s3::error::S3Error;

/// Which runs of characters in a header value are signed as one space. Clients differ.
#[derive(Clone, Copy)]
pub(super) enum Folding {
    /// As the AWS SDK for Go does.
    Spaces,
    /// Tabs and Unicode spaces too, as botocore does.
    Whitespace,
}

/// The headers that a signature covers.
pub(super) struct SignedHeaders<'a> {
    /// Separated by semicolons.
    pub(super) names: &'a str,
    pub(super) presigned: bool,
    pub(super) folding: Folding,
    /// The body's SHA-256 in hex, for a service whose requests do not state it.
    pub(super) body_hash: Option<&'a str>,
}

/// Writes the canonical request to `out`.
pub(super) fn canonical_request(
    parts: &Parts,
    signed: &SignedHeaders<'_>,
    out: &mut String,
) -> Result<(), S3Error> {
    out.push_str(parts.method.as_str());
    out.push('\n');
    out.push_str(&encoded(parts.uri.path(), true));
    out.push('\n');
    query(parts.uri.query().unwrap_or(""), out);
    out.push('\n');
    headers(parts, signed, out)?;
    out.push('\n');
    out.push_str(signed.names);
    out.push('\n');
    let stated = || parts.headers.get("x-amz-content-sha256").map(|value| value.to_str());
    match signed.body_hash.map(Ok).or_else(stated) {
        Some(Ok(hash)) => out.push_str(hash),
        Some(Err(_)) => return Err(S3Error::signature()),
        None => out.push_str(hash_of_query(parts.uri.query()).unwrap_or("UNSIGNED-PAYLOAD")),
    }
    Ok(())
}

/// The hash of the payload that a presigned URL names; it is plain letters, or cannot fit.
fn hash_of_query(query: Option<&str>) -> Option<&str> {
    query?.split('&').find_map(|pair| pair.strip_prefix("X-Amz-Content-Sha256="))
}

/// The canonical encoding of a path or of a query's name or value. Most need no change.
fn encoded(text: &str, keep_slash: bool) -> Cow<'_, str> {
    let is_kept = |byte: u8| {
        byte.is_ascii_alphanumeric()
            || matches!(byte, b'-' | b'_' | b'.' | b'~')
            || keep_slash && byte == b'/'
    };
    if text.bytes().all(is_kept) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len());
    encode(text.as_bytes(), keep_slash, &mut out);
    out.into()
}

/// Undoes percent-encoding and does it again in the one way that is signed.
fn encode(text: &[u8], keep_slash: bool, out: &mut String) {
    for byte in percent_decode(text) {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(char::from(byte)),
            b'/' if keep_slash => out.push('/'),
            _ => {
                const HEX: &[u8; 16] = b"0123456789ABCDEF";
                out.push('%');
                out.push(char::from(HEX[usize::from(byte >> 4)]));
                out.push(char::from(HEX[usize::from(byte & 15)]));
            }
        }
    }
}

fn query(text: &str, out: &mut String) {
    if text.is_empty() {
        return;
    }
    // In a query, `+` is a space, as in `query::parse`.
    let text = if text.contains('+') { &text.replace('+', "%20") } else { text };
    let mut pairs: Vec<(Cow<'_, str>, Cow<'_, str>)> = Vec::with_capacity(8);
    for pair in text.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = encoded(name, false);
        if name != "X-Amz-Signature" {
            pairs.push((name, encoded(value, false)));
        }
    }
    pairs.sort();
    for (index, (name, value)) in pairs.iter().enumerate() {
        if index > 0 {
            out.push('&');
        }
        out.push_str(name);
        out.push('=');
        out.push_str(value);
    }
}

fn headers(parts: &Parts, signed: &SignedHeaders<'_>, out: &mut String) -> Result<(), S3Error> {
    let SignedHeaders { names: signed_headers, presigned, folding, .. } = *signed;
    let mut host = false;
    for name in signed_headers.split(';') {
        host |= name == "host";
        out.push_str(name);
        out.push(':');
        for (index, value) in parts.headers.get_all(name).iter().enumerate() {
            if index > 0 {
                out.push(',');
            }
            trimmed(value.as_bytes(), folding, out)?;
        }
        out.push('\n');
    }
    if !host {
        return Err(S3Error::denied("The host header must be signed."));
    }
    // A header that means something must not be added to a signed request by somebody else.
    let signed = |name: &str| {
        signed_headers.as_bytes().split(|byte| *byte == b';').any(|signed| signed == name.as_bytes())
    };
    let unsigned = parts.headers.keys().find(|name| {
        let name = name.as_str();
        let must_be_signed = match presigned {
            true if EXPIRY_HEADERS.contains(&name) => true,
            true if name == "x-amz-content-sha256" => false,
            _ => name.starts_with("x-amz-"),
        };
        must_be_signed && !signed(name)
    });
    match unsigned {
        Some(name) => Err(S3Error::denied("There were headers present in the request which were not signed")
            .with("HeadersNotSigned", name.as_str())),
        None => Ok(()),
    }
}

/// Trims, and makes one space of several.
fn trimmed(value: &[u8], folding: Folding, out: &mut String) -> Result<(), S3Error> {
    let text = std::str::from_utf8(value).map_err(|_| S3Error::signature())?;
    if text.bytes().all(|byte| byte.is_ascii_graphic()) {
        out.push_str(text);
        return Ok(());
    }
    let mut space = false;
    for c in text.trim().chars() {
        let c = if matches!(folding, Folding::Whitespace) && c.is_whitespace() { ' ' } else { c };
        if c != ' ' || !space {
            out.push(c);
        }
        space = c == ' ';
    }
    Ok(())
}
