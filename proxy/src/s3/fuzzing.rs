//! Ways into this front's parsers, for `fuzz/`.

use bytes::Bytes;
use kodiak_auth::Secret;

use super::auth::chunked::ChunkedDecoder;
use super::auth::sigv4::{Claim, SigningKeys, Verified};
use super::bucket::CreateBucketConfiguration;
use super::cors::Cors;
use super::multipart::completion::CompleteMultipartUpload;
use super::object::delete::Delete;
use super::website::Website;
use super::xml;
use crate::policy::Policy;
use crate::store::BucketSetting;

/// An `aws-chunked` body that comes in pieces of `cut` bytes.
pub fn chunked(body: &[u8], cut: usize, expected: u64, trailer: bool) {
    let chains = [None, Some(Verified::without_chunks())];
    for signed in chains {
        let mut decoder = ChunkedDecoder::new(signed, trailer, expected);
        let mut decoded = 0;
        let refused = body.chunks(cut.max(1)).any(|piece| {
            let mut input = Bytes::copy_from_slice(piece);
            loop {
                match decoder.next(&mut input) {
                    Ok(Some(content)) => decoded += content.len() as u64,
                    Ok(None) => return false,
                    Err(_) => return true,
                }
            }
        });
        if !refused && decoder.finish().is_ok() {
            assert_eq!(decoded, expected);
        }
    }
}

/// A signed request: its path and query, and `name: value` lines.
pub fn signed_request(target: &str, headers: &str) {
    let mut request = http::Request::builder().uri(target);
    for line in headers.lines() {
        let Some((name, value)) = line.split_once(':') else { continue };
        request = request.header(name.trim(), value.trim());
    }
    let Ok(request) = request.body(()) else { return };
    let (parts, ()) = request.into_parts();
    let Ok(query) = super::query::parse(parts.uri.query().unwrap_or("")) else { return };
    let (secret, now) = (Secret::new("secret"), 1_700_000_000);
    if let Ok(Some(claim)) = Claim::parse(&parts, &query) {
        let verified = claim.verify(&parts, &secret, &SigningKeys::default(), (Some("us-east-1"), now));
        assert!(verified.is_err(), "forged: {target} {headers}");
    }
    if let Ok(Some(claim)) = super::auth::sigv2::Claim::parse(&parts, &query) {
        let verified = claim.verify(&parts, &query, Some("bucket"), (&secret, now));
        assert!(verified.is_err(), "forged: {target} {headers}");
    }
}

/// Each kind of XML body.
pub fn xml_body(body: &[u8]) {
    // Whatever comes is a document or an error.
    let _ = xml::parse::<CompleteMultipartUpload>(body);
    let _ = xml::parse::<Delete>(body);
    let _ = super::access::settings::parse_block(body);
    let _ = super::access::settings::parse_ownership(body);
    super::access::grants::fuzz(body);
    let _ = super::notification::document::parse(body, "us-east-1");
    let _ = super::lock::parse_configuration(body);
    let _ = super::lock::parse_retention(body, 1_700_000_000_000);
    let _ = super::lock::parse_legal_hold(body);
    let _ = super::lifecycle::parse(body);
    let _ = super::logging::parse(body);
    let _ = xml::parse::<CreateBucketConfiguration>(body);
    // What is accepted must be readable after it is stored.
    if let Ok(rules) = super::transfer::document::parse(body) {
        let again = super::transfer::document::parse(rules.document.as_bytes());
        assert_eq!(again.map(|again| again.target), Ok(rules.target));
    }
    if let Ok(cors) = Cors::parse(body) {
        assert!(Cors::decode(&cors.encode()).is_ok());
    }
    if let Ok(site) = Website::parse(body) {
        assert_eq!(site.encode().ok().and_then(|stored| Website::decode(&stored).ok()), Some(site));
    }
}

/// A policy for the bucket `b`, or a request for a limited key.
pub fn policy(body: &[u8]) {
    if let Ok((policy, stored)) = super::policy::parse_body(body, "b") {
        assert_eq!(Policy::decode(&stored).map(|stored| stored.is_public()), Ok(policy.is_public()));
    }
    let _ = super::keys::parse_terms(body);
}

/// The file of `kodiak apply`.
pub fn declaration(data: &[u8]) {
    super::apply::fuzz(data);
}

/// Encryption headers, bucket encryption configurations, stored envelopes and root key files.
pub fn encryption(data: &[u8]) {
    super::encryption::fuzz(data);
}

/// An identity or trust policy, a session token, stored IAM records, or IAM requests with one on each line.
pub fn iam(data: &[u8]) {
    kodiak_iam::fuzzing::run(data);
}
