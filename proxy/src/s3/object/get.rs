//! Reading objects.

use http::response::Builder;
use http::{Response, StatusCode};
use kodiak_storage_api::ObjectRecord;

use super::metadata::{
    CHECKSUM_TYPE, PART_CHECKSUMS, checksum, checksum_headers, expiry_header, modified, record_headers,
};
use super::versions::{self, Opened, Requested};
use crate::http::{
    Conditions, Decision, Payload, Ranges, RequestedRanges, empty, etags, parse_http_date, payload,
};
use crate::large::{self, Large, symlink};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::encryption;
use crate::s3::error::{Answer, S3Error};
use crate::store::transfer::{has_replication, part_sizes};
use crate::store::{LARGE_ETAG_SUFFIX, OpenObject, StoreError};

/// The number of headers in a typical response.
const USUAL_HEADERS: usize = 12;
/// Query parameters that replace headers of an answer.
const RESPONSES: [(&str, &str); 6] = [
    ("response-cache-control", "cache-control"),
    ("response-content-disposition", "content-disposition"),
    ("response-content-encoding", "content-encoding"),
    ("response-content-language", "content-language"),
    ("response-content-type", "content-type"),
    ("response-expires", "expires"),
];

impl S3Front {
    /// The object or the version that the request names, or what it is a symlink to; its bytes may be those
    /// of a Swift large object's segments.
    pub(in crate::s3) async fn open(&self, call: &Call) -> Result<Opened, S3Error> {
        self.open_requested(call, Requested::of(call)?).await
    }

    /// What an object stands for, if it is a symlink.
    pub(in crate::s3) async fn followed(
        &self,
        call: &Call,
        object: OpenObject,
    ) -> Result<OpenObject, S3Error> {
        if !symlink::is_link(object.record()) {
            return Ok(object);
        }
        let followed = Box::pin(symlink::follow_guarded(&self.store, &self.guard(call), object)).await;
        followed.map_err(|broken| S3Error::from(StoreError::from(*broken)))
    }

    /// The segments of an object that is a Swift manifest.
    pub(in crate::s3) async fn large(
        &self,
        call: &Call,
        object: &OpenObject,
    ) -> Result<Option<Large>, S3Error> {
        if !large::is_manifest(object.record()) {
            return Ok(None);
        }
        let large = Box::pin(large::open_guarded(&self.store, &self.guard(call), object)).await?;
        Ok(large.map(|large| Large { etag: large.etag + LARGE_ETAG_SUFFIX, ..large }))
    }

    pub(in crate::s3) async fn get_object(&self, call: &Call) -> Answer {
        let Opened { mut object, large, version } = self.open(call).await?;
        self.unlock(call, &mut object).await?;
        let record = object.record();
        let etag = large.as_ref().map_or(record.etag.as_str(), |large| large.etag.as_str());
        let modified = modified(record).micros().div_ceil(1_000_000);
        let mut builder = Response::builder();
        if let Some(headers) = builder.headers_mut() {
            headers.reserve(USUAL_HEADERS);
        }
        let builder =
            expiry_header(versions::with_version(builder, version.as_deref()), object.link_expiry());
        let mut builder =
            record_headers(builder, record, etag, &self.class_of_object(call.record.as_deref(), &object));
        let known_as = [etag, etag.trim_end_matches(LARGE_ETAG_SUFFIX)];
        match Conditions::from_headers(&call.headers, "").decide(&known_as, modified) {
            Decision::Proceed => {}
            Decision::NotModified => return Ok(builder.status(StatusCode::NOT_MODIFIED).body(empty())?),
            Decision::PreconditionFailed => return Err(S3Error::precondition_failed()),
        }
        let bytes: &dyn Payload = large.as_ref().map_or(&object as &dyn Payload, |large| &large.segments);
        let (ranges, part) = ranges(call, record, (etag, modified), bytes.length())?;
        if let Some(part) = part {
            builder = builder.header("x-amz-mp-parts-count", part.of);
        }
        if call.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled")) {
            builder = match part {
                Some(part) => part_checksum_headers(builder, record, part),
                None if ranges == Ranges::Whole => checksum_headers(builder, record),
                None => builder,
            };
        }
        if ranges == Ranges::Unsatisfiable {
            return Err(S3Error::invalid_range().with("ActualObjectSize", bytes.length().to_string()));
        }
        let mut response = payload(builder, &record.content_type, bytes, ranges, call.is_head()).await?;
        // The lock and expiry of a symlink's target say nothing about the symlink.
        if object.path().object() == call.key() && object.path().container() == call.bucket() {
            self.add_lock(record, response.headers_mut());
            let bucket = call.record.as_deref().ok_or_else(|| call.missing_bucket())?;
            self.add_expiration(call, bucket, record, response.headers_mut());
            if has_replication(bucket) {
                Box::pin(self.add_replication_status((bucket, call.key()), record, response.headers_mut()))
                    .await;
            }
        }
        self.withhold(call, response.headers_mut());
        for (parameter, name) in RESPONSES {
            if let Some(value) = call.query(parameter) {
                let value = http::HeaderValue::from_bytes(value.as_bytes());
                let value =
                    value.map_err(|_| S3Error::invalid_argument("A response header is not valid."))?;
                response.headers_mut().insert(name, value);
            }
        }
        if let Some(bucket) =
            call.record.as_deref().filter(|bucket| self.store.notifications().reports_reads(bucket))
        {
            Box::pin(self.store.notifications().report_read(
                (bucket, &call.path()),
                (record, version.as_deref()),
                call.is_head(),
                crate::store::Actor::origin(call),
            ))
            .await;
        }
        encryption::reported(response, call, record)
    }
}

/// One part of a multipart object.
#[derive(Clone, Copy)]
struct Part {
    index: usize,
    of: usize,
}

/// An object with a full-object checksum keeps none for its parts, so it has one to show only if it has one part.
fn part_checksum_headers(builder: Builder, record: &ObjectRecord, part: Part) -> Builder {
    let value = record.header(PART_CHECKSUMS).and_then(|all| all.split(',').nth(part.index));
    match checksum(record).zip(value) {
        Some(((algorithm, _), value)) => {
            builder.header(algorithm.header(), value).header("x-amz-checksum-type", "COMPOSITE")
        }
        None if part.of == 1 && record.header(CHECKSUM_TYPE) == Some("FULL_OBJECT") => {
            checksum_headers(builder, record)
        }
        None => builder,
    }
}

/// The bytes that a GET asks for, by `Range` or `partNumber`, and with the latter the part.
fn ranges(
    call: &Call,
    record: &ObjectRecord,
    (etag, modified): (&str, u64),
    length: u64,
) -> Result<(Ranges, Option<Part>), S3Error> {
    let same = |condition| match parse_http_date(condition) {
        Some(since) => modified <= since,
        None => etags(condition).iter().any(|tag| tag == etag),
    };
    let requested = call.header("range").and_then(RequestedRanges::parse);
    let requested = requested.filter(|_| call.header("if-range").is_none_or(same));
    let Some(part) = call.query("partNumber") else {
        return Ok((requested.map_or(Ranges::Whole, |ranges| ranges.of(length)), None));
    };
    if requested.is_some() {
        return Err(S3Error::invalid_request(
            "Cannot specify both Range header and partNumber query parameter",
        ));
    }
    let wrong = || S3Error::invalid_argument("Part number must be an integer between 1 and 10000, inclusive");
    let part: usize = part.parse().map_err(|_| wrong())?;
    if !(1..=10_000).contains(&part) {
        return Err(wrong());
    }
    let missing = || {
        let message = "The requested partnumber is not satisfiable";
        S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidPartNumber", message)
    };
    let sizes = part_sizes(record);
    match sizes.get(part - 1) {
        Some(size) => {
            let start: u64 = sizes[..part - 1].iter().sum();
            Ok((Ranges::Parts(vec![start..start + size]), Some(Part { index: part - 1, of: sizes.len() })))
        }
        _ if part == 1 => Ok((Ranges::Whole, None)),
        _ => Err(missing()),
    }
}
