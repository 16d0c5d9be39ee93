//! Deleting objects, one or many.

use std::collections::HashMap;

use futures_util::{StreamExt, stream};
use http::{Response, StatusCode};
use kodiak_storage_api::{Directory, ObjectPath};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::Semaphore;

use super::conditions::Target;
use super::versions::{DELETE_MARKER, Requested, deleted_version, with_version};
use crate::http::{RequestBody, empty};
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::s3::xml::{self, Xml};
use crate::store::Deletion;

/// Keys of one request.
const MAX_KEYS: usize = 1000;
/// Deletes of one request that are under way at once: the store gathers their writes.
pub(in crate::s3) const AT_ONCE: usize = 32;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct Delete {
    #[serde(rename = "Object", default)]
    objects: Vec<Named>,
    #[serde(rename = "Quiet", default)]
    quiet: Option<bool>,
}

/// An unknown element is refused, because it may be a condition.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    #[serde(rename = "Key")]
    key: String,
    #[serde(rename = "VersionId")]
    version: Option<String>,
    #[serde(rename = "ETag")]
    etag: Option<String>,
    #[serde(rename = "Size")]
    size: Option<String>,
    #[serde(rename = "LastModifiedTime")]
    modified: Option<String>,
    #[serde(rename = "@xmlns")]
    _namespace: Option<IgnoredAny>,
}

impl Named {
    /// Whether both are unconditional deletes of versions of one key.
    fn can_share_commit(&self, other: &Named) -> bool {
        let is_plain_version = |named: &Named| {
            named.version.is_some()
                && named.etag.is_none()
                && named.size.is_none()
                && named.modified.is_none()
        };
        self.key == other.key && is_plain_version(self) && is_plain_version(other)
    }
}

type Outcome = Result<(Option<Requested>, Deletion), S3Error>;

impl S3Front {
    pub(in crate::s3) async fn delete_object(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let target = Target {
            key: call.key(),
            version: Requested::of(call)?,
            etags: call.header("if-match"),
            size: call.header("x-amz-if-match-size"),
            modified: call.header("x-amz-if-match-last-modified-time"),
        };
        let deletion = self.delete_target(call, &bucket, &target).await?;
        let mut builder = Response::builder().status(StatusCode::NO_CONTENT);
        if deletion.marker {
            builder = builder.header(DELETE_MARKER, "true");
        }
        let version = deleted_version(target.version, &deletion);
        Ok(with_version(builder, version.as_deref()).body(empty())?)
    }

    pub(in crate::s3) async fn delete_many(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let text = self.receive_xml(call, body).await?;
        let wanted: Delete = xml::parse(&text)?;
        if wanted.objects.is_empty() || wanted.objects.len() > MAX_KEYS {
            return Err(S3Error::malformed_xml());
        }
        if wanted.objects.iter().any(|named| named.key.is_empty()) {
            return Err(S3Error::missing_key());
        }
        let mut xml = Xml::root("DeleteResult");
        let slots = Semaphore::new(AT_ONCE);
        let runs: Vec<&[Named]> = wanted.objects.chunk_by(Named::can_share_commit).collect();
        let deletes: Vec<_> = runs.iter().map(|run| self.delete_run(call, &bucket, run, &slots)).collect();
        let mut outcomes = stream::iter(deletes).buffered(AT_ONCE).flat_map(stream::iter);
        for named in &wanted.objects {
            let done = outcomes.next().await.ok_or_else(S3Error::internal)?;
            self.log_delete(call, &named.key, named.version.as_deref(), done.as_ref().err());
            match done {
                Ok(_) if wanted.quiet == Some(true) => {}
                Ok((requested, deletion)) => {
                    xml.open("Deleted");
                    xml.element("Key", &named.key);
                    deleted(&mut xml, requested, &deletion);
                    xml.close("Deleted");
                }
                Err(error) => {
                    xml.open("Error");
                    xml.element("Key", &named.key);
                    if let Some(version) = &named.version {
                        xml.element("VersionId", version);
                    }
                    xml.element("Code", error.code);
                    xml.element("Message", error.message());
                    xml.close("Error");
                }
            }
        }
        xml.answer("DeleteResult")
    }

    /// Deletes one entry, or adjacent entries that can share a commit.
    async fn delete_run(
        &self,
        call: &Call,
        bucket: &Directory,
        run: &[Named],
        slots: &Semaphore,
    ) -> Vec<Outcome> {
        // The store erases the versions of a run concurrently. The semaphore is never closed.
        let _slots = slots.acquire_many(run.len().min(AT_ONCE) as u32).await;
        let mut targets = Vec::new();
        let mut ids = Vec::new();
        for named in run {
            let target = self.authorized_target(call, named).await;
            if let Ok(Target { version: Some(Requested::Id(id)), .. }) = &target {
                ids.push(*id);
            }
            targets.push(target);
        }

        let mut removed = HashMap::new();
        if ids.len() > 1 {
            let path = ObjectPath::new(call.account(), call.bucket(), &run[0].key);
            let bypass = self.bypass(call, path.object());
            removed = Box::pin(self.store.try_remove_versions(call, &path, &ids, bypass)).await;
        }

        let mut outcomes = Vec::new();
        for target in targets {
            let deletion = match &target {
                Ok(Target { version: Some(Requested::Id(id)), .. }) => removed.remove(id),
                _ => None,
            };
            outcomes.push(match (target, deletion) {
                (Err(error), _) => Err(error),
                (Ok(target), Some(deletion)) => Ok((target.version, deletion)),
                (Ok(target), None) => {
                    self.delete_target(call, bucket, &target).await.map(|deletion| (target.version, deletion))
                }
            });
        }
        outcomes
    }

    async fn authorized_target<'a>(&self, call: &Call, named: &'a Named) -> Result<Target<'a>, S3Error> {
        if named.key.contains('\0') {
            return Err(S3Error::invalid_argument("The key is not valid."));
        }
        if named.key.len() > MAX_KEY {
            return Err(S3Error::key_too_long());
        }
        // A refused key does no I/O, so a batch of them would otherwise never let other requests run.
        tokio::task::coop::consume_budget().await;
        self.permit_delete(call, &named.key, named.version.as_deref())?;
        Ok(Target {
            key: &named.key,
            version: named.version.as_deref().map(Requested::parse).transpose()?,
            etags: named.etag.as_deref(),
            size: named.size.as_deref(),
            modified: named.modified.as_deref(),
        })
    }
}

/// What the answer to a batch says of a key's versions.
fn deleted(xml: &mut Xml, requested: Option<Requested>, deletion: &Deletion) {
    if let Some(requested) = requested {
        xml.element("VersionId", &requested.to_string());
    }
    if deletion.marker {
        xml.element("DeleteMarker", "true");
        let marker = deleted_version(requested, deletion);
        xml.element("DeleteMarkerVersionId", marker.as_deref().unwrap_or("null"));
    }
}
