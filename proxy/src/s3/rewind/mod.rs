//! Point-in-time restore: returns the keys under a prefix to an earlier state by adding versions and delete markers.
//!
//! A client requests one step after another, so the server keeps no state. `history` reads the version listing, `key`
//! decides and changes one key, and `copy` writes a version again.

mod copy;
mod history;
mod key;

use std::future::ready;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::Method;
use kodiak_listener::audit;
use kodiak_storage_api::Timestamp;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::Instant;

use super::S3Front;
use super::call::{Call, MAX_KEY};
use super::error::{Answer, S3Error};
use super::keys::json;
use super::operation::Operation;
use crate::http::RequestBody;
use crate::store::Versioning;
use crate::store::transfer::{is_importing, is_replica};

/// The query parameter of one step of a point-in-time restore: `POST /?kodiak-rewind`.
pub const ROUTE: &str = "kodiak-rewind";
/// After this time a step only finishes the keys that it has begun.
const STEP_TIME: Duration = Duration::from_secs(3);
const CONCURRENT_KEYS: usize = 8;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Step {
    bucket: String,
    #[serde(default)]
    prefix: String,
    /// In RFC 3339.
    to: String,
    dry_run: bool,
    /// These two come from the previous step's [`Outcome`].
    marker: Option<String>,
    started: Option<u64>,
}

#[derive(Serialize)]
struct Outcome {
    changes: Vec<Change>,
    unchanged: usize,
    /// The last key of this step, if more follow.
    marker: Option<String>,
    started: u64,
    /// Whether a lifecycle rule deletes noncurrent versions, so that the history may have gaps.
    versions_expire: bool,
}

#[derive(Serialize)]
struct Change {
    key: String,
    #[serde(flatten)]
    effect: Effect,
}

#[derive(Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Effect {
    Restore { version: String, bytes: u64 },
    Delete,
    Skip { reason: String },
}

struct Rewind<'a> {
    front: &'a S3Front,
    /// The caller and the resolved bucket.
    call: Call,
    /// Milliseconds since 1970.
    to: u64,
    /// When the first step began, in microseconds. Later writes are left alone.
    started: u64,
    dry_run: bool,
}

fn invalid(why: impl std::fmt::Display) -> S3Error {
    S3Error::invalid_argument(format!("Invalid rewind request: {why}."))
}

impl S3Front {
    pub(super) async fn rewind(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if call.is_anonymous() {
            return Err(S3Error::access_denied());
        }
        if call.method != Method::POST {
            return Err(S3Error::method_not_allowed());
        }
        let step: Step = serde_json::from_slice(&self.receive_xml(call, body).await?).map_err(invalid)?;
        let outcome = Rewind::authorized(self, call, &step).await?.run(&step).await?;
        let count = |name, is: fn(&Effect) -> bool| {
            audit::detail(
                name,
                &outcome.changes.iter().filter(|change| is(&change.effect)).count().to_string(),
            );
        };
        count("restored", |effect| matches!(effect, Effect::Restore { .. }));
        count("deleted", |effect| matches!(effect, Effect::Delete));
        count("skipped", |effect| matches!(effect, Effect::Skip { .. }));
        json(&outcome)
    }
}

impl<'a> Rewind<'a> {
    /// Checks the step, and that the caller may list its versions.
    async fn authorized(front: &'a S3Front, request: &Call, step: &Step) -> Result<Rewind<'a>, S3Error> {
        let mut names = [&step.bucket, &step.prefix].into_iter().chain(&step.marker);
        if step.bucket.is_empty() || names.any(|name| name.len() > MAX_KEY || name.contains('\0')) {
            return Err(invalid("the bucket, prefix or marker is not valid"));
        }
        let now = front.store.clock().now().micros();
        let to = OffsetDateTime::parse(&step.to, &Rfc3339).ok();
        let to = to.and_then(|to| u64::try_from(to.unix_timestamp_nanos() / 1_000_000).ok());
        let to =
            to.ok_or_else(|| invalid(format!("{:.64} is not a time such as 2030-01-31T12:00:00Z", step.to)))?;
        if to > now / 1000 {
            return Err(invalid(format!("{:.64} is in the future. Check its time zone", step.to)));
        }
        if let Some(option) =
            request.headers.keys().find(|name| super::options::is_significant(name.as_str()))
        {
            return Err(S3Error::unsupported_header(option.as_str()));
        }
        let query = vec![("prefix".into(), step.prefix.clone())];
        let mut call = Call { bucket: Some(step.bucket.clone()), key: None, query, ..request.clone() };
        if !step.dry_run {
            super::audit::describe(&call, "RewindBucket", &step.bucket);
            audit::detail("prefix", &step.prefix);
            audit::detail("to", &step.to);
        }
        front.resolve(&mut call).await?;
        super::audit::bucket_owner(&call);
        front.authorize(&mut call, Operation::ListObjectVersions).await?;
        call.query.clear();
        let rewind = Rewind { front, call, to, started: step.started.unwrap_or(now), dry_run: step.dry_run };
        front.bucket_record(&rewind.call).await?;
        rewind.require_versioning().await?;
        Ok(rewind)
    }

    /// Without versioning, a change would destroy the `null` version.
    async fn require_versioning(&self) -> Result<(), S3Error> {
        let name = self.call.bucket();
        let bucket = self.front.store.container_record(self.call.account(), name).await?;
        let problem = match Versioning::of(&bucket) {
            _ if is_importing(&bucket) => "is being imported. Run `kodiak import finish` first",
            _ if is_replica(&bucket) && !self.dry_run => {
                "is a replica. Rewind its source, or promote it first"
            }
            Versioning::Enabled => return Ok(()),
            Versioning::Suspended => "has versioning suspended. Enable it first",
            Versioning::Never => "has never had versioning, so it has no earlier versions",
        };
        Err(S3Error::invalid_request(format!("The bucket {name} {problem}.")))
    }

    /// Whether `time` is at or before the target time.
    fn includes(&self, time: Timestamp) -> bool {
        time.micros() / 1000 <= self.to
    }

    async fn run(&self, step: &Step) -> Result<Outcome, S3Error> {
        let bucket = self.front.bucket_record(&self.call).await?;
        let versions_expire = self.front.expires_versions(&bucket, &step.prefix)?;
        let (histories, truncated) = self.histories(&step.prefix, step.marker.clone()).await?;
        let deadline = Instant::now() + STEP_TIME;
        let effects: Vec<Option<Effect>> = stream::iter(0..histories.len())
            .take_while(|index| ready(*index == 0 || Instant::now() < deadline))
            .map(|index| self.rewind_key(&histories[index]))
            .buffered(CONCURRENT_KEYS)
            .collect()
            .await;
        let done = &histories[..effects.len()];
        let marker =
            done.last().filter(|_| truncated || done.len() < histories.len()).map(|last| last.key.clone());
        let changes: Vec<Change> = std::iter::zip(done, effects)
            .filter_map(|(history, effect)| Some(Change { effect: effect?, key: history.key.clone() }))
            .collect();
        Ok(Outcome {
            unchanged: done.len() - changes.len(),
            changes,
            marker,
            started: self.started,
            versions_expire,
        })
    }
}
