//! Listings through the S3 API, for a login by key.

use http::Method;
use percent_encoding::percent_decode_str;

use super::{DELETE_MARKER, Entry, Listing};
use crate::context::Context;
use crate::error::Result;
use crate::s3::{self, Element, Target};

/// S3's limit on one response.
const MAX_KEYS: usize = 1000;

pub async fn list(
    cx: &Context,
    listing: &Listing<'_>,
    delimiter: &str,
    marker: &str,
    limit: usize,
) -> Result<Vec<Entry>> {
    let mut prefix = listing.prefix;
    // A limited key may list nothing above its prefix, so the folders that lead there are taken from the prefix.
    let allowed = cx.key().map_or("", |key| key.holder.prefix.as_str());
    if let Some(rest) = allowed.strip_prefix(prefix).filter(|_| !delimiter.is_empty()) {
        if let Some((folder, _)) = rest.split_once('/') {
            return Ok(vec![Entry { subdir: Some(format!("{prefix}{folder}/")), ..Entry::default() }]);
        }
        prefix = allowed;
    }

    let mut entries: Vec<Entry> = Vec::new();
    loop {
        let marker = entries.last().map_or(marker.to_owned(), |last| last.marker(listing.with_versions));
        let call = Target::bucket(cx, listing.bucket)
            .call(Method::GET)
            .query("encoding-type", "url")
            .query("delimiter", delimiter)
            .query("max-keys", MAX_KEYS.min(limit - entries.len()).to_string());
        // A condition on `s3:prefix` can allow the empty prefix, which clients such as `aws s3 ls` send.
        let call = if prefix.is_empty() { call.flag("prefix") } else { call.query("prefix", prefix) };
        let call = if listing.with_versions {
            let (version, key) = marker.split_once('/').unwrap_or_default();
            call.flag("versions").query("key-marker", key).query("version-id-marker", version)
        } else {
            call.query("marker", marker)
        };

        let page = s3::fetch(cx, call).await?;
        entries.extend(page.children.iter().filter_map(entry));
        // S3 lists folders after objects. The sort is stable, so versions keep their order.
        entries.sort_by(|a, b| a.key().cmp(b.key()));
        if let Some(last) = entries.last_mut() {
            last.version_marker = page.find("NextVersionIdMarker").map(|marker| marker.text.clone());
        }
        if entries.len() >= limit || page.get("IsTruncated") != "true" {
            return Ok(entries);
        }
    }
}

fn entry(element: &Element) -> Option<Entry> {
    let decoded = |name: &str| percent_decode_str(element.get(name)).decode_utf8_lossy().into_owned();
    let content_type = match element.name.as_str() {
        "CommonPrefixes" => return Some(Entry { subdir: Some(decoded("Prefix")), ..Entry::default() }),
        "Contents" | "Version" => "",
        "DeleteMarker" => DELETE_MARKER,
        _ => return None,
    };
    Some(Entry {
        name: decoded("Key"),
        bytes: element.get("Size").parse().unwrap_or(0),
        content_type: content_type.to_owned(),
        last_modified: Some(element.get("LastModified").to_owned()),
        version_id: element.get("VersionId").to_owned(),
        is_latest: element.get("IsLatest") == "true",
        ..Entry::default()
    })
}
