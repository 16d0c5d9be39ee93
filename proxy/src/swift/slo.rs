//! Static large objects: reading the manifest itself, and deleting it with its segments.

use bytes::Bytes;
use http::{Method, StatusCode};
use kodiak_storage_api::ObjectPath;
use serde_json::{Value, json};

use super::SwiftFront;
use super::auth::Want;
use super::bulk::{Deleted, MAX_DELETES};
use super::call::{Call, Target};
use super::error::{Answer, SwiftError};
use super::multipart::{self, is_multipart};
use super::object::{self, record_headers};
use super::versions;
use crate::http::{empty, full};
use crate::large::{self, Charge, ManifestEntry};
use crate::memory::guarded;
use crate::store::{OpenObject, Precondition, StoreError};

impl SwiftFront {
    /// `?multipart-manifest=get`: the manifest in the form that a listing has, or with `format=raw` in
    /// the form that a PUT takes.
    pub(super) async fn slo_manifest(&self, call: &Call, object: &OpenObject) -> Answer {
        let record = object.record();
        let raw = call.query.get("format") == Some("raw");
        let body = manifest_text(object, raw).await?;
        let etag = hex::encode(md5_simd::digest(&body));
        let content_type = if raw { &record.content_type } else { "application/json; charset=utf-8" };
        let builder = record_headers(record)
            .header("etag", etag)
            .header("content-type", content_type)
            .header("content-length", body.len());
        Ok(builder.body(if call.is_head() { empty() } else { full(body) })?)
    }

    /// `?multipart-manifest=delete`: the segments, and then the manifest.
    pub(super) async fn delete_slo(&self, call: &Call) -> Answer {
        let container = self.container_for(call, Want::Write).await?;
        let object = self.open_requested(call, &container).await;
        let mut report = Deleted::default();
        match object {
            Ok(object) if object::is_static_large(object.record()) => {
                let mut paths = Vec::new();
                if !is_multipart(object.record()) {
                    self.collect_segments(&object, &mut paths, 0).await?;
                }
                for path in paths {
                    let target = Target {
                        account: path.account().into(),
                        container: Some(path.container().into()),
                        object: Some(path.object().into()),
                    };
                    self.delete_one(&call.with_target(Method::DELETE, target), &mut report).await;
                }
                let deleted = match versions::requested(call)? {
                    Some(version) => self.delete_requested(call, &container, object.path(), version).await,
                    None => self.delete_in(call, &container, object.path(), Precondition::None).await,
                };
                report.count(call, deleted.map(drop));
            }
            Ok(_) => {
                report.failed_as(&call.target, StatusCode::BAD_REQUEST, "400 Not an SLO manifest".into());
            }
            Err(error) if error.code() == StatusCode::NOT_FOUND => report.count(call, Err(error)),
            Err(error) => return Err(error),
        }
        report.answer(call)
    }

    /// Names all segments, those of nested manifests too.
    async fn collect_segments(
        &self,
        object: &OpenObject,
        paths: &mut Vec<ObjectPath>,
        depth: usize,
    ) -> Result<(), SwiftError> {
        let manifest = large::read_manifest(object).await?;
        for entry in &manifest.entries {
            let Some(path) = entry.path(object.path().account()) else { continue };
            // Nested manifests that repeat a segment would otherwise take exponential time.
            if paths.contains(&path) {
                continue;
            }
            if entry.sub_slo && depth < 10 {
                let container = self.store.container_record(path.account(), path.container()).await;
                if let Ok(container) = container
                    && let Ok(nested) = self.store.open(&path, container.policy).await
                    && nested.record().header(large::STATIC).is_some()
                {
                    Box::pin(self.collect_segments(&nested, paths, depth + 1)).await?;
                }
            }
            if !paths.contains(&path) {
                paths.push(path);
            }
            if paths.len() > MAX_DELETES {
                return Err(SwiftError::bad_request("Too many buffered slo segments to delete."));
            }
        }
        Ok(())
    }

    pub(super) async fn get_whole(&self, call: &Call, object: &OpenObject) -> Answer {
        match self.large_object(call, object).await? {
            Some(large) => self.get_large(call, object.record(), large).await,
            None => object::answer(call, object.record(), &object::shown_etag(object.record()), object).await,
        }
    }
}

/// The stored or generated manifest. It counts against the memory budget until it has been sent.
async fn manifest_text(object: &OpenObject, raw: bool) -> Result<Bytes, StoreError> {
    let record = object.record();
    if is_multipart(record) {
        let entries = multipart::manifest(object.path(), record);
        let text = if raw { raw_manifest(&entries) } else { generated_manifest(&entries) };
        let charge = Charge::of(text.len())?;
        return Ok(guarded(text.into(), charge));
    }
    let charge = Charge::of(record.size as usize)?;
    let stored = large::whole(object).await?;
    Ok(guarded(if raw { raw_manifest(&large::parse(&stored)?).into() } else { stored }, charge))
}

/// Unlike the stored form, this has `bytes` even for an empty segment. python-swiftclient requires it.
fn generated_manifest(entries: &[ManifestEntry]) -> String {
    let listed = |entry: &ManifestEntry| {
        let mut value = json!(entry);
        value["bytes"] = json!(entry.bytes);
        value
    };
    Value::Array(entries.iter().map(listed).collect()).to_string()
}

/// The manifest as a PUT takes it.
fn raw_manifest(entries: &[ManifestEntry]) -> String {
    let raw = |entry: &ManifestEntry| {
        if let Some(data) = &entry.data {
            return json!({ "data": data });
        }
        let mut value = json!({ "path": entry.name, "etag": entry.hash, "size_bytes": entry.bytes });
        if let Some(range) = &entry.range {
            value["range"] = json!(range);
        }
        value
    };
    Value::Array(entries.iter().map(raw).collect()).to_string()
}
