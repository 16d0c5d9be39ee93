//! Translates between a [`Description`] and S3's headers and subresources.

use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use kodiak_transfer::TransferError;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use tokio::time::Instant;

use super::bucket::{Bucket, Object};
use super::client::{Pairs, document, malformed, succeeded};
use super::{Result, failure};
use crate::http::{header, parse_http_date, stored_value};
use crate::s3::checksum::Algorithm;
use crate::s3::lock::{LEGAL_HOLD, MODE, UNTIL, format_date, hold_status, parse_date};
use crate::s3::object::metadata::{KEPT, keep_checksum};
use crate::s3::tags;
use crate::s3::website::{REDIRECT_HEADER, STORED_REDIRECT};
use crate::s3::xml::Xml;
use crate::store::transfer::{Description, etag_parts};
use crate::store::{LockMode, NewObject, ObjectLock, Retention};

pub(super) const ENCRYPTION: &str = "x-amz-server-side-encryption";
const CHECK_LIFE: Duration = Duration::from_secs(60);

/// Records that the remote's key may read a bucket's tags and locks. Stores silently omit those headers otherwise.
#[derive(Clone, Copy)]
pub(super) struct Checked {
    at: Instant,
    has_locks: bool,
    /// Whether `x-amz-tagging-count` needs the permission to read tags. It does not on MinIO.
    hides_tags: bool,
    /// Whether a HEAD response without `x-amz-tagging-count` shows that there are no tags.
    head_counts_tags: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TaggingXml {
    #[serde(default)]
    tag_set: TagSetXml,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TagSetXml {
    tag: Vec<TagXml>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TagXml {
    key: String,
    #[serde(default)]
    value: String,
}

pub(super) fn etag(headers: &HeaderMap) -> Result<&str> {
    header(headers, "etag").map(|etag| etag.trim_matches('"')).ok_or_else(|| malformed("ETag"))
}

pub(super) fn content_length(headers: &HeaderMap) -> Result<u64> {
    header(headers, "content-length")
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| malformed("Content-Length"))
}

fn is_kept(name: &str) -> bool {
    KEPT.contains(&name) || name == "content-encoding"
}

/// Everything but the tags and the parts.
pub(super) fn parse(headers: &HeaderMap) -> Result<Description> {
    if header(headers, "x-amz-missing-meta").is_some_and(|count| count != "0") {
        return Err(TransferError::Rejected("the object has metadata that the remote cannot send".into()));
    }
    let mut object = NewObject::default();
    for name in headers.keys().map(|name| name.as_str()) {
        let stored = match name.strip_prefix("x-amz-meta-") {
            Some(name) => format!("x-object-meta-{name}"),
            None if name == REDIRECT_HEADER => STORED_REDIRECT.to_owned(),
            None if is_kept(name) => name.to_owned(),
            None => continue,
        };
        let values: Vec<String> = headers.get_all(name).iter().map(stored_value).collect();
        object.headers.push((stored, values.join(",")));
    }
    read_checksum(headers, &mut object)?;
    lock(headers).ok_or_else(|| malformed("retention"))?.write_to(&mut object.headers);
    let modified = header(headers, "last-modified").and_then(parse_http_date);
    let expiry =
        header(headers, "x-amz-expiration").filter(|it| it.ends_with("rule-id=\"swift-object-expiration\""));
    Ok(Description {
        size: content_length(headers)?,
        etag: etag(headers)?.to_owned(),
        content_type: header(headers, "content-type").unwrap_or("binary/octet-stream").to_owned(),
        modified: modified.ok_or_else(|| malformed("Last-Modified"))? * 1_000_000,
        headers: object.headers,
        listing: object.listing,
        expires_at: expiry.and_then(|text| parse_http_date(text.split('"').nth(1)?)),
        is_encrypted: headers.contains_key(ENCRYPTION),
        has_full_checksum: header(headers, "x-amz-checksum-type") == Some("FULL_OBJECT"),
        ..Description::default()
    })
}

fn read_checksum(headers: &HeaderMap, object: &mut NewObject) -> Result<()> {
    let found = Algorithm::ALL.into_iter().find_map(|it| Some((it, header(headers, it.header())?)));
    let Some((algorithm, value)) = found else { return Ok(()) };
    let count = etag(headers)?.rsplit_once('-').map(|(_, count)| count);
    match (header(headers, "x-amz-checksum-type"), count) {
        _ if value.contains('-') => keep_checksum(object, algorithm, value.to_owned(), false),
        // Clients recognise a composite checksum by its number of parts.
        (Some("COMPOSITE"), Some(count)) => {
            keep_checksum(object, algorithm, format!("{value}-{count}"), false)
        }
        // It can be of either type. Under this name it checks the copy, but is not stored with it.
        (None, Some(_)) if algorithm.name() != "CRC64NVME" => {
            object.headers.push((algorithm.header().to_owned(), value.to_owned()));
        }
        (kind, _) => keep_checksum(object, algorithm, value.to_owned(), kind != Some("COMPOSITE")),
    }
    Ok(())
}

fn lock(headers: &HeaderMap) -> Option<ObjectLock> {
    // MinIO leaves empty values after a retention is removed, and keeps the case that the client sent.
    let value = |name| header(headers, name).filter(|text| !text.is_empty()).map(str::to_ascii_uppercase);
    let retention = match value(MODE) {
        Some(mode) => Some(Retention { mode: LockMode::parse(&mode)?, until: parse_date(&value(UNTIL)?)? }),
        None => None,
    };
    Some(ObjectLock { retention, legal_hold: value(LEGAL_HOLD).map(|status| status != "OFF") })
}

/// The retention if it has not expired at `now`, and whether there is a legal hold.
fn active_lock(description: &Description, now: u64) -> (Option<Retention>, bool) {
    let lock = ObjectLock::in_headers(&description.headers);
    (lock.retention.filter(|retention| retention.until > now), lock.legal_hold == Some(true))
}

/// Rounded up, because some stores drop the milliseconds.
fn retain_until(millis: u64) -> String {
    format_date(millis.div_ceil(1000).saturating_mul(1000))
}

/// The headers that create the object. `now` is in milliseconds since 1970.
pub(super) fn upload_headers(description: &Description, now: u64) -> Vec<(String, String)> {
    let mut headers = vec![("content-type".to_owned(), description.content_type.clone())];
    for (name, value) in &description.headers {
        let name = match name.strip_prefix("x-object-meta-") {
            Some(name) => format!("x-amz-meta-{name}"),
            None if name == STORED_REDIRECT => REDIRECT_HEADER.to_owned(),
            None if name == tags::OBJECT && !value.is_empty() => "x-amz-tagging".to_owned(),
            None if is_kept(name) => name.clone(),
            None => continue,
        };
        headers.push((name, value.clone()));
    }
    let (retention, is_held) = active_lock(description, now);
    if let Some(Retention { mode, until }) = retention {
        headers.extend([(MODE.into(), mode.name().into()), (UNTIL.into(), retain_until(until))]);
    }
    if is_held {
        headers.push((LEGAL_HOLD.into(), hold_status(true).into()));
    }
    headers
}

impl Bucket {
    /// Describes an object from the response to `method`, and reads its tags if it may have any.
    pub(super) async fn description(
        &self,
        method: Method,
        object: Object<'_>,
        headers: &HeaderMap,
    ) -> Result<Description> {
        let mut description = parse(headers)?;
        let head_counts_tags = self.client.is_local || self.checked(object).await?.head_counts_tags;
        let count = header(headers, "x-amz-tagging-count");
        if count.map_or(method == Method::HEAD && !head_counts_tags, |count| count != "0") {
            let response = self.subresource(object, "tagging").await?;
            let TaggingXml { tag_set } = document("GetObjectTagging", "Tagging", &response)?;
            let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
            let mut pairs: Vec<_> =
                tag_set.tag.iter().map(|tag| encode(&tag.key) + "=" + &encode(&tag.value)).collect();
            pairs.sort();
            if !pairs.is_empty() {
                description.headers.push((tags::OBJECT.into(), pairs.join("&")));
            }
        }
        description.headers.sort();
        Ok(description)
    }

    /// Tests the permissions on `object`, unless another object of the bucket has passed lately.
    async fn checked(&self, object: Object<'_>) -> Result<Checked> {
        let cache = &self.client.remote.checked;
        if let Some(checked) = cache.get(&self.name).filter(|checked| checked.at.elapsed() < CHECK_LIFE) {
            return Ok(checked);
        }
        let configuration = self.call(Method::GET, "", &[("object-lock", "")], &[]).await?;
        let has_locks = !matches!(configuration.status().as_u16(), 400 | 404 | 405 | 501);
        if has_locks {
            self.check_lock(object).await?;
        }
        let hides_tags =
            self.supports(object, "tagging", "GetObjectTagging").await? && self.is_minio().await != Ok(true);
        let head_counts_tags = !hides_tags || self.client.is_kodiak(&self.name).await == Ok(true);
        let checked = Checked { at: Instant::now(), has_locks, hides_tags, head_counts_tags };
        cache.insert(self.name.clone(), checked);
        Ok(checked)
    }

    /// Tests the permissions on this version, because a policy can differ by prefix.
    pub(super) async fn check_version(&self, object: Object<'_>) -> Result<()> {
        if self.client.is_local {
            return Ok(());
        }
        let Checked { has_locks, hides_tags, .. } = self.checked(object).await?;
        if hides_tags {
            self.supports(object, "tagging", "GetObjectTagging").await?;
        }
        if has_locks { self.check_lock(object).await } else { Ok(()) }
    }

    async fn check_lock(&self, object: Object<'_>) -> Result<()> {
        self.supports(object, "retention", "GetObjectRetention").await?;
        self.supports(object, "legal-hold", "GetObjectLegalHold").await.map(drop)
    }

    /// Whether the store has the subresource. Fails if the key may not read it.
    async fn supports(&self, object: Object<'_>, name: &str, operation: &str) -> Result<bool> {
        let response = self.subresource(object, name).await?;
        match response.status() {
            StatusCode::OK | StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND => Ok(true),
            StatusCode::NOT_IMPLEMENTED | StatusCode::METHOD_NOT_ALLOWED => Ok(false),
            _ => Err(failure(operation, &response)),
        }
    }

    pub(super) async fn update_version(
        &self,
        object: Object<'_>,
        held: &Description,
        wanted: &Description,
    ) -> Result<()> {
        let tags = wanted.tags();
        if tags != held.tags() {
            let mut xml = Xml::fragment();
            xml.open("TagSet");
            for (key, value) in &tags {
                xml.within("Tag", |xml| {
                    xml.element("Key", key);
                    xml.element("Value", value);
                });
            }
            xml.close("TagSet");
            self.put_subresource(object, ("tagging", "Tagging"), &[], xml).await?;
        }
        let now = self.client.now_millis();
        let ((old, was_held), (new, is_held)) = (active_lock(held, now), active_lock(wanted, now));
        if let Some(new) = new.map(|new| stricter(old.unwrap_or(new), new)).filter(|new| Some(*new) != old) {
            let mut xml = Xml::fragment();
            xml.element("Mode", new.mode.name());
            xml.element("RetainUntilDate", &retain_until(new.until));
            // Even the change from governance to compliance counts as a bypass.
            let bypass =
                old.filter(|old| old.mode != new.mode).map(|_| ("x-amz-bypass-governance-retention", "true"));
            self.put_subresource(object, ("retention", "Retention"), bypass.as_slice(), xml).await?;
        }
        if is_held != was_held {
            let mut xml = Xml::fragment();
            xml.element("Status", hold_status(is_held));
            self.put_subresource(object, ("legal-hold", "LegalHold"), &[], xml).await?;
        }
        Ok(())
    }

    async fn put_subresource(
        &self,
        object: Object<'_>,
        (name, root): (&str, &str),
        headers: Pairs<'_>,
        content: Xml,
    ) -> Result<()> {
        let mut xml = Xml::root(root);
        xml.append(content);
        xml.close(root);
        let (flag, body) = ([(name, "")], xml.finish().into());
        let response = self
            .client
            .call(Method::PUT, &self.name, object.key, &object.query(&flag), headers, body)
            .await?;
        succeeded(&format!("PutObject{root}"), response).map(drop)
    }
}

fn stricter(old: Retention, new: Retention) -> Retention {
    let mode = if old.mode == LockMode::Compliance { old.mode } else { new.mode };
    Retention { mode, until: old.until.max(new.until) }
}

/// Whether the response's ETag, if it differs from the MD5 of the content or of its parts, shows damage.
pub(super) fn has_digest_etag(headers: &HeaderMap, etag: &str) -> bool {
    match (header(headers, ENCRYPTION), etag_parts(etag)) {
        (None, Some(_)) => true,
        // Other stores make no such promise. A Kodiak keeps the ETag of an object that it imported from SSE-KMS.
        (Some("AES256"), Some(0)) => matches!(header(headers, "server"), Some("AmazonS3" | "MinIO")),
        _ => false,
    }
}
