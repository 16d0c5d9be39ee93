//! COPY, and PUT with `X-Copy-From`: the bytes pass through the store, not through the client.

use http::{HeaderMap, HeaderValue, Method, StatusCode};
use kodiak_storage_api::ObjectRecord;

use super::SwiftFront;
use super::auth::Want;
use super::call::{Call, Target, is_true};
use super::error::{Answer, SwiftError};
use super::multipart::VirtualSegment;
use super::put::{MAX_FILE, check_etag, created_with};
use super::symlink;
use super::versions::stamp;
use crate::http::{
    Conditions, Decision, Payload, Ranges, RequestBody, RequestedRanges, http_date, value_bytes,
};
use crate::large;
use crate::large::symlink::is_link;
use crate::store::{EventAction, NewObject, Write};

impl SwiftFront {
    /// COPY of the target to its `Destination`.
    pub(super) async fn copy_object(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let missing = || SwiftError::precondition("Destination header required");
        let destination = call.header("destination").ok_or_else(missing)?;
        let account = named_account(call, "destination-account")?;
        let target = Target::of_header(&account, destination, "Destination")?;
        let source = call.target.clone();
        self.copy(&call.with_target(Method::PUT, target), source, body).await
    }

    /// PUT of the target from its `X-Copy-From`.
    pub(super) async fn put_copy(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let account = named_account(call, "x-copy-from-account")?;
        let source = Target::of_header(&account, call.header("x-copy-from").unwrap_or(""), "X-Copy-From")?;
        self.copy(call, source, body).await
    }

    async fn copy(&self, call: &Call, source: Target, body: &mut RequestBody) -> Answer {
        if let Some(Ok(_)) = body.data().await {
            return Err(SwiftError::bad_request("Copy requests require a zero byte body"));
        }
        let from = call.with_target(Method::GET, source.clone());
        let from_container = self.container_to_read(&from).await?;
        let (mut object, virtual_segment) = match self.virtual_segment(&from, &from_container).await? {
            Some(VirtualSegment { object, content }) => (object, Some(content)),
            None => (self.open_requested(&from, &from_container).await?, None),
        };
        if is_link(object.record()) {
            if call.query.get("symlink") == Some("get") {
                check_source(call, object.record(), &object.record().etag)?;
                return self.copy_symlink(call, &source, object.record()).await;
            }
            object = self.follow(&from, object).await?;
        }
        if call.headers.contains_key(symlink::TARGET) {
            return Err(symlink::not_empty());
        }
        let container = self.container_for(call, Want::Write).await?;
        object.unlock(None).await?;
        let record = object.record().clone();
        let whole_manifest = call.query.get("multipart-manifest") == Some("get");
        let segments = match virtual_segment {
            None if !whole_manifest => self.large_object(&from, &object).await?,
            segment => segment,
        };
        let etag = segments.as_ref().map_or(&record.etag, |large| &large.etag);
        let bytes: &dyn Payload = segments.as_ref().map_or(&object as &dyn Payload, |large| &large.segments);
        let part = segments.as_ref().zip(call.query.get("part-number").and_then(|part| part.parse().ok()));
        check_source(call, &record, etag)?;
        let range = match part {
            Some((large, part)) => large
                .segments
                .part(part)
                .ok_or_else(|| SwiftError::status(StatusCode::RANGE_NOT_SATISFIABLE))?,
            None => source_range(call, bytes)?,
        };
        if range.end - range.start > MAX_FILE {
            return Err(SwiftError::status(StatusCode::PAYLOAD_TOO_LARGE));
        }
        let mut write = self.store.begin_write(call, &container, call.object_path()?);
        write.admit(range.end - range.start).await?;
        let mut new = self.copied(call, &write, &record)?;
        if whole_manifest && record.header(large::STATIC).is_some() {
            let manifest = large::read_manifest(&object).await?;
            return self.copy_slo(call, &manifest.entries, new, &container).await;
        }
        new.headers.retain(|(name, _)| name != large::STATIC && !name.starts_with("x-object-sysmeta-slo"));
        let condition = self.condition(call, EventAction::Copy, write.path(), container.policy).await?;
        let mut upload = write.upload(None)?;
        upload.write_all(bytes.stream(range)).await?;
        let staged = upload.finish().await?;
        check_etag(call, &hex::encode(staged.md5()))?;
        let (written, _) = write.commit(EventAction::Copy, staged, new, condition).await?;
        let stored = &written.record;
        let answer = created_with(stored, &stored.etag, &copied_headers(&source, &record, stored));
        stamp(answer, written.version)
    }

    /// The metadata of a copy: the source's, then what the request gives.
    pub(super) fn copied(
        &self,
        call: &Call,
        write: &Write<'_>,
        record: &ObjectRecord,
    ) -> Result<NewObject, SwiftError> {
        let mut new = self.new_object(call)?;
        let fresh = call.header("x-fresh-metadata").is_some_and(is_true);
        if call.header("content-type").is_none() {
            new.content_type = record.content_type.clone();
        }
        if fresh {
            return Ok(new);
        }
        for (name, value) in &record.headers {
            // A copy of a large object's bytes is no manifest.
            let manifest = name == "x-object-manifest" && call.query.get("multipart-manifest") != Some("get");
            if !manifest && !describes_s3_write(name) && !new.headers.iter().any(|(given, _)| given == name) {
                new.headers.push((name.clone(), value.clone()));
            }
        }
        if new.expires_at.is_none() && !call.headers.contains_key("x-remove-delete-at") {
            new.expires_at = write.inherited_expiry(record)?;
        }
        Ok(new)
    }
}

/// Whether a stored header is S3's record of how the source was written: its checksum, time or upload ID.
/// S3 clients would reject a copied range that carried the checksum of the whole.
fn describes_s3_write(name: &str) -> bool {
    name.strip_prefix("x-object-sysmeta-s3-").is_some_and(|item| item != "tagging")
}

fn named_account(call: &Call, header: &str) -> Result<String, SwiftError> {
    let Some(value) = call.header(header) else { return Ok(call.account().to_owned()) };
    let account = super::call::decode(value).filter(|account| !account.is_empty() && !account.contains('/'));
    account.ok_or_else(|| SwiftError::precondition("Account name cannot be empty or contain slashes"))
}

/// The source's conditions hold for a copy as for a GET.
fn check_source(call: &Call, record: &ObjectRecord, etag: &str) -> Result<(), SwiftError> {
    let mut headers = call.headers.clone();
    // Of the destination, not of the source.
    headers.remove("if-none-match");
    let modified = record.timestamp.micros().div_ceil(1_000_000);
    if Conditions::from_headers(&headers, "").decide(&[etag, &record.etag], modified) != Decision::Proceed {
        return Err(SwiftError::status(StatusCode::PRECONDITION_FAILED));
    }
    Ok(())
}

fn source_range(call: &Call, bytes: &dyn Payload) -> Result<std::ops::Range<u64>, SwiftError> {
    let requested = call.header("range").and_then(RequestedRanges::parse);
    match requested.map_or(Ranges::Whole, |ranges| ranges.of(bytes.length())) {
        Ranges::Whole => Ok(0..bytes.length()),
        Ranges::Parts(parts) => match parts.as_slice() {
            [range] => Ok(range.clone()),
            _ => Err(SwiftError::status(StatusCode::RANGE_NOT_SATISFIABLE)),
        },
        Ranges::Unsatisfiable => Err(SwiftError::status(StatusCode::RANGE_NOT_SATISFIABLE)),
    }
}

pub(super) fn copied_headers(source: &Target, record: &ObjectRecord, stored: &ObjectRecord) -> HeaderMap {
    let encode = |text: &str| percent_encoding::utf8_percent_encode(text, super::error::PATH).to_string();
    let from = format!(
        "{}/{}",
        encode(source.container.as_deref().unwrap_or("")),
        encode(source.object.as_deref().unwrap_or(""))
    );
    let mut headers = HeaderMap::new();
    let mut put = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(name, value);
        }
    };
    put("x-copied-from", &from);
    put("x-copied-from-account", &encode(&source.account));
    put("x-copied-from-last-modified", &http_date(record.timestamp));
    for (name, value) in &stored.headers {
        if name.starts_with("x-object-meta-")
            && let Ok(header) = http::HeaderName::from_bytes(name.as_bytes())
            && let Ok(value) = HeaderValue::from_bytes(&value_bytes(value))
        {
            headers.insert(header, value);
        }
    }
    headers
}
