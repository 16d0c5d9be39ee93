//! Lifecycle rules: the `?lifecycle` subresource, the headers that announce an expiry, and the job that applies them.

mod expire;
mod job;
mod parse;
mod render;
mod rules;
mod scan;
mod schedule;
#[cfg(test)]
mod tests;
mod transition;
mod turns;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use http::{HeaderMap, HeaderValue, Response, StatusCode};
use kodiak_storage_api::{Directory, ObjectRecord, Timestamp};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

pub use job::run_lifecycle;
pub(super) use parse::parse;
pub(super) use rules::Lifecycle;
pub(super) use schedule::Schedule;

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::object::metadata::modified;
use super::response::gone;
use super::xml::Xml;
use crate::http::{RequestBody, empty};
use crate::policy::Action;
use rules::{Day, Expiration, Expiry, Rule, Subject};

/// The size limit of a stored configuration: about 260 bytes for each of 1,000 rules.
pub(super) const MAX_STORED: usize = 256 << 10;
const TRANSITION_MINIMUM: &str = "x-amz-transition-default-minimum-object-size";
/// Its values. The first is the default.
const TRANSITION_MINIMUMS: [&str; 2] = ["all_storage_classes_128K", "varies_by_storage_class"];
/// The last second of the year 9999. HTTP dates end there.
const LAST_DATE: u64 = 253_402_300_799;
/// Rule IDs are percent-encoded in headers.
const RULE_ID: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

impl S3Front {
    /// Whether a rule can delete noncurrent versions under `prefix`.
    pub(super) fn expires_versions(&self, bucket: &Directory, prefix: &str) -> Result<bool, S3Error> {
        let overlaps = |other: &str| other.starts_with(prefix) || prefix.starts_with(other);
        let lifecycle = self.store.setting::<Lifecycle>(bucket)?;
        let mut rules = lifecycle.iter().flat_map(|lifecycle| &lifecycle.rules);
        Ok(rules.any(|rule| {
            rule.enabled && rule.noncurrent.is_some() && rule.filter.prefix.as_deref().is_none_or(overlaps)
        }))
    }

    pub(super) async fn get_lifecycle(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let Some(lifecycle) = self.store.setting::<Lifecycle>(&bucket)? else {
            let message = "The bucket has no lifecycle configuration.";
            let error = S3Error::new(StatusCode::NOT_FOUND, "NoSuchLifecycleConfiguration", message);
            return Err(error.with("BucketName", call.bucket()));
        };
        let mut xml = Xml::root("LifecycleConfiguration");
        lifecycle.rules.iter().for_each(|rule| render::rule(&mut xml, rule));
        let mut response = xml.answer("LifecycleConfiguration")?;
        insert(response.headers_mut(), TRANSITION_MINIMUM, transition_minimum(&lifecycle));
        Ok(response)
    }

    pub(super) async fn put_lifecycle(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let mut lifecycle = parse(&self.receive_xml(call, body).await?)?;
        self.permit_rules(call, &bucket, &lifecycle)?;
        self.check_transitions(call.account(), bucket.policy, &lifecycle).await?;
        if let Some(value) = call.header(TRANSITION_MINIMUM) {
            lifecycle.transition_minimum = Some(parse::minimum(value)?);
        }
        let stored = serde_json::to_string(&lifecycle).map_err(|_| S3Error::internal())?;
        if stored.len() > MAX_STORED {
            let size = stored.len();
            let message =
                format!("The lifecycle rules take {size} bytes to store, and the limit is {MAX_STORED}.");
            return Err(S3Error::new(StatusCode::BAD_REQUEST, "MaxMessageLengthExceeded", message));
        }
        self.store.require_upgraded("lifecycle rules").await?;
        // The first entry ensures that no crash leaves rules unscheduled. The second restarts a scan by the old rules.
        Schedule::of(&self.store).schedule_scan(&bucket.name).await?;
        self.store.put_setting::<Lifecycle>(&bucket, stored).await?;
        Schedule::of(&self.store).schedule_scan(&bucket.name).await?;
        let builder = Response::builder().header(TRANSITION_MINIMUM, transition_minimum(&lifecycle));
        Ok(builder.header("content-length", 0).body(empty())?)
    }

    /// A request replaces the whole configuration, so it may repeat the deletions that are already in force.
    fn permit_rules(&self, call: &Call, bucket: &Directory, lifecycle: &Lifecycle) -> Result<(), S3Error> {
        // An unreadable configuration must stay replaceable.
        let stored = self.store.setting::<Lifecycle>(bucket).ok().flatten();
        let is_in_force = |rule: &Rule| {
            stored.iter().flat_map(|stored| &stored.rules).any(|old| {
                old.enabled
                    && old.filter == rule.filter
                    && old.expiration == rule.expiration
                    && old.noncurrent == rule.noncurrent
            })
        };
        for rule in lifecycle.rules.iter().filter(|rule| rule.enabled && !is_in_force(rule)) {
            if matches!(rule.expiration, Some(Expiration::Days(_) | Expiration::Date(_))) {
                self.permit_expiring(call, Action::DeleteObject, rule.filter.prefix())?;
            }
            if rule.noncurrent.is_some() {
                self.permit_expiring(call, Action::DeleteObjectVersion, rule.filter.prefix())?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_lifecycle(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.store.put_setting::<Lifecycle>(&bucket, String::new()).await?;
        gone()
    }

    /// Adds `x-amz-expiration` if a rule expires the current version before Swift's `X-Delete-At` does.
    pub(super) fn add_expiration(
        &self,
        call: &Call,
        bucket: &Directory,
        record: &ObjectRecord,
        headers: &mut HeaderMap,
    ) {
        let Some(lifecycle) = self.announced_rules(bucket).filter(|_| !call.has("versionId")) else { return };
        let expiry = lifecycle.current(Subject::of(call.key(), record), modified(record), self.day());
        let first = expiry.filter(|expiry| record.expires_at.is_none_or(|at| expiry.at < at));
        if let Some((date, rule)) = first.and_then(shown) {
            insert(headers, "x-amz-expiration", &format!("expiry-date=\"{date}\", rule-id=\"{rule}\""));
        }
    }

    /// Adds `x-amz-abort-date` and `x-amz-abort-rule-id` if a rule aborts the multipart upload.
    pub(super) fn add_abort_date(
        &self,
        call: &Call,
        bucket: &Directory,
        initiated: Timestamp,
        headers: &mut HeaderMap,
    ) {
        let Some(lifecycle) = self.announced_rules(bucket) else { return };
        if let Some((date, rule)) = lifecycle.upload(call.key(), initiated, self.day()).and_then(shown) {
            insert(headers, "x-amz-abort-date", &date);
            insert(headers, "x-amz-abort-rule-id", &rule);
        }
    }

    /// Rules that cannot be read expire nothing, so there is nothing to announce. The job reports them.
    fn announced_rules(&self, bucket: &Directory) -> Option<Arc<Lifecycle>> {
        self.store.setting(bucket).ok().flatten()
    }

    fn day(&self) -> Day {
        Day(self.store.lifecycle_settings().day)
    }
}

impl Lifecycle {
    pub(super) fn aborts_uploads(&self) -> bool {
        self.rules.iter().any(|rule| rule.enabled && rule.abort_days.is_some())
    }

    /// The minimum size of transitions, unless it is the default or has no effect.
    pub(super) fn unusual_minimum(&self) -> Option<&str> {
        let has_effect = self.rules.iter().any(Rule::has_transitions);
        Some(transition_minimum(self)).filter(|value| has_effect && *value != TRANSITION_MINIMUMS[0])
    }
}

fn transition_minimum(lifecycle: &Lifecycle) -> &str {
    lifecycle.transition_minimum.as_deref().unwrap_or(TRANSITION_MINIMUMS[0])
}

/// The date and rule ID of an expiry, as headers show them.
fn shown(Expiry { at, rule }: Expiry<'_>) -> Option<(String, String)> {
    let date = (at <= LAST_DATE).then(|| httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(at)))?;
    Some((date, utf8_percent_encode(rule, RULE_ID).to_string()))
}

fn insert(headers: &mut HeaderMap, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}
