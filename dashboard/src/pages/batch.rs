//! Copies, moves, deletes and restores many objects.
//!
//! The script requests one short step at a time, so the server keeps no state and closing the tab stops the work.

use axum::Json;
use futures_util::{StreamExt, stream};
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};

use super::buckets;
use super::object_copy::{Replace, copy};
use super::object_listing::{Entry, Item};
use crate::api::{Id, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::t;
use crate::s3::Target;
use crate::ui::Html;

const STEP_ENTRIES: usize = 200;
/// A step that copies ends with the object that reaches this total.
const STEP_BYTES: u64 = 256 << 20;
const COUNTED_ENTRIES: usize = 5000;
const CONCURRENT_KEYS: usize = 16;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Operation {
    Delete,
    DeleteVersions,
    /// Removes the delete markers of objects that were deleted at or after a time, in ISO 8601 and UTC.
    Undelete {
        since: String,
    },
    Copy(Destination),
    Move(Destination),
}

/// Where objects go: `to` takes the place of `from` at the start of each key.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Destination {
    pub bucket: Id,
    pub from: String,
    pub to: String,
    pub may_replace: bool,
}

/// What a form tells the script to do.
#[derive(Serialize)]
pub struct Job {
    pub url: String,
    pub operation: Operation,
    /// Without it, the job acts on the selection.
    pub item: Option<Item>,
    /// A form to submit if nothing has failed.
    pub then: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    operation: Operation,
    item: Item,
    marker: String,
    /// Only counts the objects.
    is_dry_run: bool,
    /// From the failure that this step retries.
    copy_etag: Option<String>,
}

#[derive(Serialize)]
struct Failure {
    key: String,
    alert: Html,
    /// A move has made this copy, but not deleted the original. A retry may replace it.
    copy_etag: Option<String>,
}

#[derive(Serialize)]
pub struct Outcome {
    /// Objects or versions, including those that failed.
    count: usize,
    failures: Vec<Failure>,
    /// Where the next step starts, if there is one.
    marker: Option<String>,
}

impl Destination {
    fn key_for(&self, key: &str) -> Result<String> {
        let key = self.to.clone() + key.strip_prefix(&self.from).ok_or_else(Error::not_found)?;
        // These would address a bucket, or an object in another one.
        if key.is_empty() || self.bucket.0.is_empty() || self.bucket.0.contains('/') {
            return Err(Error::invalid(t("{} has an invalid value.").with(t("Destination folder"))));
        }
        Ok(key)
    }

    /// Refuses a destination whose copies could replace sources, or be listed as sources.
    pub fn check(&self, bucket: &Id, item: &Item) -> Result<()> {
        let (old, new) = (item.key(), self.key_for(item.key())?);
        let overlaps = old == new || item.is_folder() && (new.starts_with(old) || old.starts_with(&new));
        if self.bucket == *bucket && overlaps {
            return Err(Error::invalid(t("The destination overlaps {}. Choose another one.").with(old)));
        }
        Ok(())
    }
}

pub async fn step(cx: Context, Json(step): Json<Step>) -> Result<Json<Outcome>> {
    let (Step { operation, item, marker, is_dry_run, copy_etag }, bucket) = (step, buckets::id(&cx)?);
    let with_versions = matches!(operation, Operation::DeleteVersions | Operation::Undelete { .. });
    let mut limit = if is_dry_run { COUNTED_ENTRIES } else { STEP_ENTRIES };
    let mut entries = item.entries(&cx, &bucket, with_versions, (&marker, limit)).await?;
    if let Operation::Copy(destination) | Operation::Move(destination) = &operation {
        destination.check(&bucket, &item)?;
        if entries.is_empty() && marker.is_empty() {
            return Err(Error::new(
                StatusCode::NOT_FOUND,
                t("The object {} does not exist.").with(item.key()),
            ));
        }
        let mut total = 0;
        let is_last = |entry: &Entry| {
            total += entry.bytes;
            total >= STEP_BYTES && !is_dry_run
        };
        limit = entries.iter().position(is_last).map_or(limit, |last| last + 1);
        entries.truncate(limit);
    }
    let marker = entries.get(limit - 1).map(|last| last.marker(with_versions));
    if let Operation::Undelete { since } = &operation {
        entries
            .retain(|it| it.is_latest && it.is_delete_marker() && it.last_modified.as_ref() >= Some(since));
    }
    let mut outcome = Outcome { count: entries.len(), failures: Vec::new(), marker };
    if !is_dry_run {
        let keys: Vec<_> = entries
            .chunk_by(|a, b| a.name == b.name)
            .map(|versions| operation.apply_to_all(&cx, &bucket, versions, &copy_etag))
            .collect();
        outcome.failures = stream::iter(keys).buffered(CONCURRENT_KEYS).concat().await;
    }
    Ok(Json(outcome))
}

impl Operation {
    /// The versions of one key take turns, oldest first.
    async fn apply_to_all(
        &self,
        cx: &Context,
        bucket: &Id,
        versions: &[Entry],
        copy_etag: &Option<String>,
    ) -> Vec<Failure> {
        let mut failures = Vec::new();
        for entry in versions.iter().rev() {
            let mut copy_etag = copy_etag.clone();
            if let Err(error) = self.apply(cx, bucket, entry, &mut copy_etag).await {
                failures.push(Failure { key: entry.name.clone(), alert: Html::of(&error), copy_etag });
            }
        }
        failures
    }

    async fn apply(
        &self,
        cx: &Context,
        bucket: &Id,
        entry: &Entry,
        copy_etag: &mut Option<String>,
    ) -> Result<()> {
        let object = entry.object(bucket);
        let destination = match self {
            Operation::Delete | Operation::DeleteVersions => {
                return optional(cx.send(object.call(cx, Method::DELETE)).await).map(drop);
            }
            Operation::Undelete { .. } => return undelete(cx, bucket, &entry.name).await,
            Operation::Copy(destination) | Operation::Move(destination) => destination,
        };
        let source = object.target(cx);
        let target = Target::bucket(cx, &destination.bucket).object(&destination.key_for(&object.key)?, "");
        let replace = match destination.may_replace {
            true => Replace::Anything,
            false => copy_etag.as_deref().map_or(Replace::Nothing, Replace::ETag),
        };
        let (copied, etag) = copy(cx, &source, &target, replace).await?;
        *copy_etag = Some(etag);
        if matches!(self, Operation::Move(_)) {
            let delete = source.call(Method::DELETE).header("if-match", header(&copied, "etag"));
            let delete = delete.header("x-amz-if-match-last-modified-time", header(&copied, "last-modified"));
            optional(cx.send(delete).await).map_err(|error| {
                let changed = t("It has changed meanwhile, or is a Swift symlink or dynamic large object.");
                let mut error = error.explain(StatusCode::PRECONDITION_FAILED, changed);
                error.message = t("Copied, but the original was kept: {}").with(&error.message);
                error
            })?;
        }
        Ok(())
    }
}

/// Uses S3, which makes the newest remaining version current. Swift would leave none current.
async fn undelete(cx: &Context, bucket: &Id, key: &str) -> Result<()> {
    let versions = Item::new(key, false).entries(cx, bucket, true, ("", STEP_ENTRIES)).await?;
    let missing = || Error::new(StatusCode::NOT_FOUND, t("No earlier version is left."));
    let newest = versions.iter().position(|it| !it.is_delete_marker() || it.bytes > 0).ok_or_else(missing)?;
    for marker in versions[..newest].iter().rev() {
        remove_marker(cx, &marker.object(bucket).target(cx)).await?;
    }
    Ok(())
}

/// Deletes a version only if S3 confirms that it is a delete marker. A Swift listing shows just a content type.
pub async fn remove_marker(cx: &Context, version: &Target) -> Result<()> {
    match cx.send(version.call(Method::HEAD)).await {
        Err(error) if error.status == StatusCode::METHOD_NOT_ALLOWED => {
            cx.send(version.call(Method::DELETE)).await.map(drop)
        }
        Err(error) => Err(error),
        Ok(_) => Err(Error::new(StatusCode::CONFLICT, t("This version is not a delete marker."))),
    }
}
