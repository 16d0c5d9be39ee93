//! Listings of objects and versions.

use std::cmp::Reverse;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, Response};
use kodiak_transfer::{RemoteBucket, RemotePage, RemoteQuery, TransferError};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::bucket::{Bucket, DOT_COMPONENT, IMPOSSIBLE_NAME, Object};
use super::client::{document, malformed};
use super::seaweedfs::is_seaweedfs;
use super::{Result, error_code, failure, metadata};
use crate::http::header;
use crate::s3::lock::parse_date;
use crate::s3::xml;
use crate::store::transfer::{Description, Listed};

/// The request header that asks a Kodiak for the ids that its `null` versions have in Swift.
pub(in crate::s3) const NULL_IDS: &str = "x-kodiak-null-ids";
/// With `max-keys=1`, MinIO ends the listing at an object whose name is the prefix.
const MIN_PAGE: usize = 2;
pub(super) const MAX_PAGE: usize = 1000;
/// Most keys have few versions, and the rest of the page is wasted on their neighbours.
const FIRST_VERSIONS: usize = 16;
/// MinIO appends a tag that begins like this to the markers that it returns.
const MINIO_TAG: &str = "[minio_cache:";
/// The tag of a listing's second page. It makes MinIO scan its drives without a limit.
const MINIO_FULL_SCAN: &str = "[minio_cache:v2,return:]";

/// Where a page begins.
#[derive(Clone, Copy)]
pub(super) enum Start<'a> {
    After(&'a str),
    /// A continuation token or key marker, and a version marker.
    Token(&'a str, &'a str),
}

/// One sequence, because the order of versions and delete markers matters.
#[derive(Deserialize)]
struct ListingXml {
    #[serde(rename = "$value")]
    items: Vec<Item>,
}

#[derive(Deserialize)]
enum Item {
    Contents(Entry),
    Version(Entry),
    DeleteMarker(Entry),
    CommonPrefixes {
        #[serde(rename = "Prefix", default)]
        prefixes: Vec<String>,
    },
    IsTruncated(bool),
    EncodingType(String),
    NextContinuationToken(String),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    version_id: Option<String>,
    null_id: Option<String>,
    is_latest: Option<bool>,
    last_modified: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    e_tag: String,
}

impl ListingXml {
    fn into_page(self, versions: bool) -> Option<RemotePage> {
        let is_encoded =
            self.items.iter().any(|item| matches!(item, Item::EncodingType(name) if name == "url"));
        let decode = |text: String| match is_encoded {
            true => Some(percent_decode_str(&text.replace('+', " ")).decode_utf8().ok()?.into_owned()),
            false => Some(text),
        };
        let listed = |entry: Entry, is_marker| {
            let id = entry.version_id.filter(|id| !id.is_empty());
            Some(Listed {
                key: decode(entry.key)?,
                version: versions.then(|| id.unwrap_or_else(|| "null".into())),
                is_marker,
                null_id: entry.null_id,
                is_latest: !versions || entry.is_latest?,
                size: entry.size,
                etag: entry.e_tag.trim_matches('"').to_owned(),
                modified: parse_date(&entry.last_modified)? * 1000,
            })
        };
        let (mut page, mut is_truncated, mut next) = (RemotePage::default(), None, <[String; 2]>::default());
        let mut key_marker = None;
        for item in self.items {
            match item {
                Item::Contents(entry) | Item::Version(entry) => page.objects.push(listed(entry, false)?),
                Item::DeleteMarker(entry) => page.objects.push(listed(entry, true)?),
                Item::CommonPrefixes { prefixes } => {
                    page.prefixes.extend(prefixes.into_iter().map(decode).collect::<Option<Vec<_>>>()?);
                }
                Item::IsTruncated(value) => is_truncated = Some(value),
                Item::NextContinuationToken(token) => next[0] = token,
                Item::NextKeyMarker(key) => key_marker = Some(key),
                Item::NextVersionIdMarker(id) => next[1] = id,
                Item::EncodingType(_) | Item::Other => {}
            }
        }
        if is_truncated? {
            if let Some(raw) = key_marker {
                next[0] = next_marker(&page, &raw, decode(raw.clone()));
            }
            page.next = Some(serde_json::to_string(&next).ok().filter(|_| !next[0].is_empty())?);
        }
        // Some stores list the delete markers apart from the versions. Kodiak does not, but any of its versions can be current.
        let is_kodiaks =
            |id: &str| id.parse::<kodiak_storage_api::VersionId>().is_ok_and(|own| own.to_string() == id);
        let is_kodiak = page.objects.iter().any(|it| it.version.as_deref().is_some_and(is_kodiaks));
        if !is_kodiak && !page.objects.iter().is_sorted_by_key(|it| (&it.key, !it.is_latest)) {
            page.objects.sort_by_cached_key(|it| (it.key.clone(), !it.is_latest, Reverse(it.modified)));
        }
        page.prefixes.sort();
        Some(page)
    }
}

/// Older versions of Ceph encode the keys but not `NextKeyMarker`. Of the two readings, the first one that is not
/// before the end of the page neither skips nor repeats a key.
fn next_marker(page: &RemotePage, raw: &str, decoded: Option<String>) -> String {
    let Some(decoded) = decoded else { return raw.to_owned() };
    let last = page.objects.iter().map(|it| &it.key).chain(&page.prefixes).max();
    let is_raw = !decoded.contains(MINIO_TAG)
        && last.is_some_and(|last| raw >= last.as_str() && (decoded < *last || raw < decoded.as_str()));
    if is_raw { raw.to_owned() } else { decoded }
}

/// The text before the first component that is `.` or `..`.
fn before_dots(text: &str) -> &str {
    const SEPARATORS: [char; 2] = ['/', '\\'];
    let is_plain = |component: &&str| !matches!(component.trim_end_matches(SEPARATORS).trim(), "." | "..");
    &text[..text.split_inclusive(SEPARATORS).take_while(is_plain).map(str::len).sum()]
}

pub(super) fn parse_token(query: &RemoteQuery) -> Result<Option<[String; 2]>> {
    query.token.as_deref().map(serde_json::from_str).transpose().map_err(|_| malformed("continuation token"))
}

pub(super) fn parse_page(query: &RemoteQuery, response: &Response<Bytes>) -> Result<RemotePage> {
    let listing: ListingXml = match query.versions {
        true if xml::parse_root::<IgnoredAny>(response.body(), "ListBucketResult").is_ok() => {
            return Err(TransferError::Rejected(
                "the remote does not list versions in S3's format. A versioned bucket of Google Cloud Storage is \
                 not supported"
                    .into(),
            ));
        }
        true => document("ListObjectVersions", "ListVersionsResult", response)?,
        false => document("ListObjects", "ListBucketResult", response)?,
    };
    let page = listing.into_page(query.versions);
    page.filter(|page| page.next.is_none() || page.next != query.token).ok_or_else(|| malformed("listing"))
}

impl Bucket {
    pub(super) async fn list_page(&self, query: &RemoteQuery) -> Result<RemotePage> {
        let (prefix, after) = (query.prefix.as_str(), query.after.as_deref().unwrap_or(""));
        let is_beyond = |name: &str| name > prefix && !name.starts_with(prefix);
        if is_beyond(after) {
            return self.probe().await.map(|()| RemotePage::default());
        }
        let token = parse_token(query)?;
        let token = token.as_ref().map(|[marker, id]| Start::Token(marker, id));
        let (mut sent, mut start) = (prefix, token.unwrap_or(Start::After(after)));
        let mut response = self.request_page(query, sent, start).await?;
        let code =
            |response: &Response<Bytes>| (!response.status().is_success()).then(|| error_code(response));
        // MinIO refuses the prefix `.` although it can hold `.profile`, so list more and filter.
        if code(&response).as_deref() == Some(DOT_COMPONENT) {
            let (wider, cut) = prefix.split_at(before_dots(prefix).len());
            if !cut.contains('/') {
                if query.delimiter.as_ref().is_some_and(|delimiter| cut.contains(delimiter)) {
                    return Err(failure("ListObjects", &response));
                }
                (sent, start) = (wider, token.unwrap_or(Start::After(before_dots(after))));
                response = self.request_page(query, sent, start).await?;
            }
        }
        // The error is evidence only if the prefix has caused it.
        let is_odd = prefix.contains("//") || prefix.contains('\0') || before_dots(prefix) != prefix;
        if is_odd && code(&response).is_some_and(|code| IMPOSSIBLE_NAME.contains(&code.as_str())) {
            return self.probe().await.map(|()| RemotePage::default());
        }
        let mut page = parse_page(query, &response)?;
        if is_seaweedfs(response.headers()) {
            if !query.versions {
                page = Box::pin(self.seaweedfs_objects(query, start)).await?;
            } else if page.next.is_some() {
                page = Box::pin(self.seaweedfs_versions(query, start)).await?;
            }
        } else if page.next.is_none()
            && let Some(again) = self.confirm_end(query, sent, start).await?
        {
            page = again;
        }
        if page.objects.iter().map(|it| &it.key).chain(&page.prefixes).any(|name| is_beyond(name)) {
            page.next = None;
        }
        let is_wanted = |name: &str| name > after && name.starts_with(prefix);
        page.objects.retain(|it| is_wanted(&it.key));
        page.prefixes.retain(|name| is_wanted(name));
        Ok(page)
    }

    /// Requests a last page again if MinIO may have cut it short.
    ///
    /// After the marker `logs/1`, MinIO counts the keys in `logs-old/` towards the page's limit, drops them, and reports
    /// the end of the listing. It does the same with a token whose cache it has lost.
    async fn confirm_end(
        &self,
        query: &RemoteQuery,
        prefix: &str,
        start: Start<'_>,
    ) -> Result<Option<RemotePage>> {
        let untagged = |marker: &str| Some(marker.rsplit_once(MINIO_TAG)?.0.to_owned());
        let (key, id) = match start {
            Start::After(key) => (Some(key.to_owned()), ""),
            Start::Token(marker, id) if query.versions => (untagged(marker), id),
            Start::Token(token, _) => {
                (STANDARD.decode(token).ok().and_then(|it| untagged(&String::from_utf8_lossy(&it))), "")
            }
        };
        let is_nested = |key: &String| key.strip_prefix(prefix).is_some_and(|rest| rest.contains('/'));
        let marker = match key.filter(is_nested) {
            Some(key) if self.is_minio().await? => key + MINIO_FULL_SCAN,
            _ => return Ok(None),
        };
        let start = if query.versions { Start::Token(&marker, id) } else { Start::After(&marker) };
        parse_page(query, &self.request_page(query, prefix, start).await?).map(Some)
    }

    pub(super) async fn lists(&self, key: &str) -> Result<bool> {
        let query = RemoteQuery::default();
        let page = parse_page(&query, &self.request_page(&query, key, Start::After("")).await?)?;
        Ok(page.objects.iter().any(|object| object.key == key))
    }

    pub(super) async fn request_page(
        &self,
        query: &RemoteQuery,
        prefix: &str,
        start: Start<'_>,
    ) -> Result<Response<Bytes>> {
        let limit = query.limit.clamp(MIN_PAGE, MAX_PAGE).to_string();
        let mut parameters: Vec<(&str, &str)> = match (start, query.versions) {
            (Start::Token(key, id), true) => vec![("key-marker", key), ("version-id-marker", id)],
            (Start::Token(token, _), false) => vec![("continuation-token", token)],
            // Some stores refuse a marker outside the prefix.
            (Start::After(key), _) if !key.starts_with(prefix) => Vec::new(),
            (Start::After(key), true) => vec![("key-marker", key)],
            (Start::After(key), false) => vec![("start-after", key)],
        };
        let delimiter = query.delimiter.as_deref().unwrap_or("");
        parameters.extend([
            ("prefix", prefix),
            ("delimiter", delimiter),
            ("max-keys", &limit),
            ("encoding-type", "url"),
        ]);
        parameters.retain(|(_, value)| !value.is_empty());
        parameters.push(if query.versions { ("versions", "") } else { ("list-type", "2") });
        self.call(Method::GET, "", &parameters, query.versions.then_some((NULL_IDS, "true")).as_slice()).await
    }

    pub(super) async fn list_key(&self, key: &str, limit: usize) -> Result<Vec<Listed>> {
        let mut query = RemoteQuery {
            versions: true,
            prefix: key.to_owned(),
            delimiter: Some("/".into()),
            limit: limit.min(FIRST_VERSIONS),
            ..RemoteQuery::default()
        };
        let mut versions = Vec::new();
        loop {
            let page = self.list_page(&query).await?;
            let is_past = !page.prefixes.is_empty() || page.objects.iter().any(|it| it.key != key);
            versions.extend(page.objects.into_iter().filter(|it| it.key == key));
            if is_past || page.next.is_none() || versions.len() >= limit {
                break;
            }
            (query.token, query.limit) = (page.next, limit - versions.len());
        }
        // MinIO cannot hold a key with `..`, and the remote's limits can refuse a request for one.
        if versions.is_empty() && key.contains('/') && before_dots(key) == key && !self.client.is_local {
            versions.extend(self.unlisted(key).await?);
        }
        versions.truncate(limit);
        Ok(versions)
    }

    /// MinIO omits `a/b` from all listings while the object `a` exists. Only its current version can be found.
    async fn unlisted(&self, key: &str) -> Result<Option<Listed>> {
        let Some(response) = self.open(Method::HEAD, Object { key, version: None }).await? else {
            return Ok(None);
        };
        let Description { size, etag, modified, .. } = metadata::parse(response.headers())?;
        let version = Some(header(response.headers(), "x-amz-version-id").unwrap_or("null").to_owned());
        Ok(Some(Listed {
            key: key.to_owned(),
            version,
            null_id: None,
            is_marker: false,
            is_latest: true,
            size,
            etag,
            modified,
        }))
    }
}
