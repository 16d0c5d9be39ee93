//! Lifecycle rules in their stored form, and when they expire what.

use kodiak_storage_api::{ObjectRecord, Timestamp};
use serde::{Deserialize, Serialize};

use super::transition::{NoncurrentTransition, Transition};
use crate::large::{is_manifest, symlink};
use crate::s3::{query, tags};
use crate::store::{BucketSetting, Noncurrent};

/// A bucket's lifecycle configuration, stored as JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct Lifecycle {
    pub(super) rules: Vec<Rule>,
    /// `x-amz-transition-default-minimum-object-size`. It has no effect without transitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) transition_minimum: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) id: String,
    pub(super) enabled: bool,
    pub(super) filter: Filter,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) expiration: Option<Expiration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) noncurrent: Option<NoncurrentExpiration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) abort_days: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) transitions: Vec<Transition>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) noncurrent_transitions: Vec<NoncurrentTransition>,
}

/// All conditions that are present must hold.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Filter {
    pub(super) form: Form,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) prefix: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) tags: Vec<(String, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) larger_than: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) smaller_than: Option<u64>,
}

/// How the client wrote a filter. It is returned in the same form.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Form {
    /// `Prefix` directly in the rule.
    Legacy,
    #[default]
    Single,
    And,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Expiration {
    Days(u32),
    /// Seconds since 1970.
    Date(u64),
    /// `ExpiredObjectDeleteMarker`.
    Markers(bool),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoncurrentExpiration {
    pub(super) days: Option<u32>,
    /// `NewerNoncurrentVersions`.
    pub(super) retained: Option<usize>,
}

impl BucketSetting for Lifecycle {
    const HEADER: &'static str = "x-container-sysmeta-s3-lifecycle";

    fn decode(stored: &str) -> Result<Lifecycle, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

/// The length of a day in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Day(pub(super) u64);

impl Day {
    /// The first midnight (UTC) after `days` have passed since `start`, both in seconds since 1970.
    pub(super) fn midnight_after(self, start: u64, days: u32) -> u64 {
        (start / self.0 + u64::from(days) + 1).saturating_mul(self.0)
    }
}

/// What filters see of a version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subject<'a> {
    pub(super) key: &'a str,
    /// `None` fails every size condition.
    pub(super) size: Option<u64>,
    /// In stored form. `None` passes every tag condition, because a listing does not show tags.
    pub(super) tags: Option<&'a str>,
}

impl<'a> Subject<'a> {
    pub(super) fn of(key: &'a str, record: &'a ObjectRecord) -> Subject<'a> {
        // The size of a Swift manifest or symlink is not the size that clients see.
        let size = (!is_manifest(record) && !symlink::is_link(record)).then_some(record.size);
        Subject { key, size, tags: Some(record.header(tags::OBJECT).unwrap_or("")) }
    }
}

impl Filter {
    /// An empty `Prefix` element counts as a condition.
    pub(super) fn has_conditions(&self) -> bool {
        self.prefix.is_some()
            || !self.tags.is_empty()
            || self.larger_than.is_some()
            || self.smaller_than.is_some()
    }

    pub(super) fn prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or("")
    }

    pub(super) fn matches(&self, subject: Subject<'_>) -> bool {
        let has_tags =
            |stored| query::parse(stored).is_ok_and(|tags| self.tags.iter().all(|tag| tags.contains(tag)));
        subject.key.starts_with(self.prefix())
            && self.larger_than.is_none_or(|limit| subject.size.is_some_and(|size| size > limit))
            && self.smaller_than.is_none_or(|limit| subject.size.is_some_and(|size| size < limit))
            && (self.tags.is_empty() || subject.tags.is_none_or(has_tags))
    }
}

/// When something expires, and by which rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Expiry<'a> {
    /// Seconds since 1970.
    pub(super) at: u64,
    pub(super) rule: &'a str,
}

/// Whether an expiry has been reached at `now`.
pub(super) fn is_due(expiry: Option<Expiry<'_>>, now: u64) -> bool {
    expiry.is_some_and(|expiry| expiry.at <= now)
}

impl Lifecycle {
    /// The expiry of a current version that was written at `written`.
    pub(super) fn current(&self, subject: Subject<'_>, written: Timestamp, day: Day) -> Option<Expiry<'_>> {
        self.earliest(subject, |rule| match rule.expiration? {
            Expiration::Days(days) => Some(day.midnight_after(written.seconds(), days)),
            Expiration::Date(date) => Some(date),
            Expiration::Markers(_) => None,
        })
    }

    pub(super) fn noncurrent(
        &self,
        subject: Subject<'_>,
        standing: Noncurrent,
        day: Day,
    ) -> Option<Expiry<'_>> {
        self.earliest(subject, |rule| {
            let NoncurrentExpiration { days, retained } = rule.noncurrent?;
            let surplus = standing.newer >= retained.unwrap_or(0);
            surplus.then(|| day.midnight_after(standing.since.seconds(), days.unwrap_or(0)))
        })
    }

    /// The expiry of a delete marker that is the only version of its key.
    pub(super) fn marker(&self, key: &str, written: Timestamp, day: Day) -> Option<Expiry<'_>> {
        let subject = Subject { key, size: Some(0), tags: Some("") };
        let at_once =
            self.earliest(subject, |rule| (rule.expiration == Some(Expiration::Markers(true))).then_some(0));
        at_once.or_else(|| self.current(subject, written, day))
    }

    /// When an incomplete multipart upload is aborted.
    pub(super) fn upload(&self, key: &str, initiated: Timestamp, day: Day) -> Option<Expiry<'_>> {
        let subject = Subject { key, size: None, tags: Some("") };
        self.earliest(subject, |rule| Some(day.midnight_after(initiated.seconds(), rule.abort_days?)))
    }

    fn earliest(&self, subject: Subject<'_>, time: impl Fn(&Rule) -> Option<u64>) -> Option<Expiry<'_>> {
        let expiries = self.rules.iter().filter(|rule| rule.enabled).filter_map(|rule| {
            let at = time(rule)?;
            rule.filter.matches(subject).then_some(Expiry { at, rule: &rule.id })
        });
        expiries.min_by_key(|expiry| expiry.at)
    }

    /// The prefixes of the enabled rules that `selected` accepts: sorted, and without those that another one covers.
    pub(super) fn prefixes(&self, selected: impl Fn(&Rule) -> bool) -> Vec<&str> {
        let rules = self.rules.iter().filter(|rule| rule.enabled && selected(rule));
        let mut prefixes: Vec<&str> = rules.map(|rule| rule.filter.prefix()).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, kept| longer.starts_with(*kept));
        prefixes
    }
}
