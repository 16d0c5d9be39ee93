//! The headers that are stored with an object, and how they are answered.

use http::HeaderValue;
use http::header::{ACCEPT_RANGES, ETAG, LAST_MODIFIED};
use http::response::Builder;
use kodiak_storage_api::{ObjectRecord, Row, Timestamp};
pub(in crate::s3) use kodiak_store::checksum::CHECKSUM_TYPE;

use crate::http::{expires_at, http_date, value_bytes};
use crate::s3::call::Call;
use crate::s3::checksum::Algorithm;
use crate::s3::error::S3Error;
use crate::s3::storage_class::STANDARD;
use crate::s3::tags;
use crate::s3::website;
use crate::store::{LISTED_MODIFIED, MODIFIED, NewObject};

/// Longest user metadata, names and values together.
const MAX_METADATA: usize = 2048;
/// Headers that are kept as they come.
pub(in crate::s3) const KEPT: [&str; 5] =
    ["cache-control", "content-disposition", "content-language", "expires", "x-robots-tag"];
/// The checksums of the parts of an object with a composite checksum, separated by commas.
pub(in crate::s3) const PART_CHECKSUMS: &str = "x-object-sysmeta-s3-checksum-parts";

/// What a request's headers store; `now` in seconds since 1970.
pub(in crate::s3) fn new_object(call: &Call, now: u64) -> Result<NewObject, S3Error> {
    let mut object = NewObject {
        content_type: call
            .header("content-type")
            .filter(|t| !t.is_empty())
            .unwrap_or("binary/octet-stream")
            .to_owned(),
        expires_at: expires_at(&call.headers, now).map_err(S3Error::invalid_argument)?,
        ..NewObject::default()
    };
    let tags = tags::of_header(call)?;
    if !tags.is_empty() {
        object.headers.push((tags::OBJECT.into(), tags));
    }
    let mut total = 0;
    for (name, value) in &call.headers {
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        if let Some(name) = name.as_str().strip_prefix("x-amz-meta-") {
            total += name.len() + value.len();
            keep_metadata(&mut object, format!("x-object-meta-{name}"), value);
        } else if KEPT.contains(&name.as_str()) {
            object.headers.push((name.as_str().to_owned(), value));
        } else if name.as_str() == website::REDIRECT_HEADER {
            object.headers.push(website::stored_redirect(value)?);
        } else if name.as_str() == "content-encoding" {
            // The transfer's own encoding is not the object's.
            let kept: Vec<&str> = value.split(',').filter(|coding| coding.trim() != "aws-chunked").collect();
            let kept = kept.join(",");
            if !kept.trim().is_empty() {
                object.headers.push(("content-encoding".into(), kept.trim().to_owned()));
            }
        }
    }
    if total > MAX_METADATA {
        return Err(S3Error::metadata_too_large());
    }
    crate::s3::access::upload::stamp(call, &mut object);
    Ok(object)
}

/// Keeps a metadata header; lines of the same name are one value, as in HTTP.
fn keep_metadata(object: &mut NewObject, name: String, value: String) {
    match object.headers.last_mut() {
        Some((last, held)) if *last == name => {
            held.push(',');
            held.push_str(&value);
        }
        _ => object.headers.push((name, value)),
    }
}

/// When an object was written.
pub(in crate::s3) fn modified(record: &ObjectRecord) -> Timestamp {
    written(record.header(MODIFIED), record.timestamp)
}

/// When the object of a row was written.
pub(in crate::s3) fn row_modified(row: &Row) -> Timestamp {
    written(row.extra(LISTED_MODIFIED), row.timestamp)
}

fn written(kept: Option<&str>, changed: Timestamp) -> Timestamp {
    let kept = kept.and_then(|micros| micros.parse().ok());
    kept.map_or(changed, |micros| Timestamp::from_micros(micros, 0))
}

/// Keeps a checksum with an object and in its listing row.
pub(in crate::s3) fn keep_checksum(object: &mut NewObject, algorithm: Algorithm, value: String, full: bool) {
    let kind = if full { "FULL_OBJECT" } else { "COMPOSITE" };
    object.headers.push((algorithm.stored().into(), value));
    object.headers.push((CHECKSUM_TYPE.into(), kind.into()));
    // A leading dash: shown by S3's listings only.
    object.listing.push(("-checksum".into(), algorithm.name().into()));
    object.listing.push(("-checksum-type".into(), kind.into()));
}

/// The checksum that an object has.
pub(in crate::s3) fn checksum(record: &ObjectRecord) -> Option<(Algorithm, &str)> {
    Algorithm::ALL.into_iter().find_map(|algorithm| Some((algorithm, record.header(algorithm.stored())?)))
}

/// The headers of an object's answer, but for length, range and type.
pub(in crate::s3) fn record_headers(
    mut builder: Builder,
    record: &ObjectRecord,
    etag: &str,
    class: &str,
) -> Builder {
    // The usual one is not mentioned.
    if class != STANDARD {
        builder = builder.header("x-amz-storage-class", class);
    }
    builder = builder
        .header(LAST_MODIFIED, http_date(modified(record)))
        .header(ETAG, ["\"", etag, "\""].concat())
        .header(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    for (name, value) in &record.headers {
        if let Some(name) = name.strip_prefix("x-object-meta-") {
            builder = builder.header(format!("x-amz-meta-{name}"), &*value_bytes(value));
        } else if KEPT.contains(&name.as_str()) || name == "content-encoding" {
            builder = builder.header(name.as_str(), &*value_bytes(value));
        } else if name == website::STORED_REDIRECT {
            builder = builder.header(website::REDIRECT_HEADER, &*value_bytes(value));
        } else if name == tags::OBJECT {
            builder = builder.header("x-amz-tagging-count", tags::count(value));
        }
    }
    expiry_header(builder, record.expires_at)
}

/// Shows Swift's `X-Delete-At`.
pub(super) fn expiry_header(builder: Builder, expiry: Option<u64>) -> Builder {
    match expiry {
        // The name by which Swift's users know the rule.
        Some(at) => builder.header(
            "x-amz-expiration",
            format!(
                "expiry-date=\"{}\", rule-id=\"swift-object-expiration\"",
                http_date(Timestamp::from_micros(at.saturating_mul(1_000_000), 0))
            ),
        ),
        None => builder,
    }
}

/// The checksum headers of an answer.
pub(in crate::s3) fn checksum_headers(builder: Builder, record: &ObjectRecord) -> Builder {
    let Some((algorithm, value)) = checksum(record) else { return builder };
    let kind = record.header(CHECKSUM_TYPE).unwrap_or("FULL_OBJECT");
    builder.header(algorithm.header(), value).header("x-amz-checksum-type", kind)
}
