//! The stored form of a queued event. It is JSON, so that a later release can add fields.

use std::net::IpAddr;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, PolicyIndex, Timestamp, VersionId};
use serde::{Deserialize, Serialize};

use crate::request::RequestContext;
use crate::store::{LARGE_ETAG_SUFFIX, Versioning};

/// A change that can cause an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EventAction {
    Put,
    Post,
    Copy,
    CompleteUpload,
    /// Deletes the version with this id, or else the current object or the `null` version.
    Delete(Option<VersionId>),
    /// As `Delete`, by a lifecycle rule or Swift's expiry.
    Expire(Option<VersionId>),
    PutTags,
    DeleteTags,
    PutAcl,
    PutRetention,
    Get,
    Head,
}

impl EventAction {
    /// The action's event and, for a delete, the event if it creates a delete marker.
    fn events(self) -> &'static [&'static str] {
        match self {
            EventAction::Put => &["ObjectCreated:Put"],
            EventAction::Post => &["ObjectCreated:Post"],
            EventAction::Copy => &["ObjectCreated:Copy"],
            EventAction::CompleteUpload => &["ObjectCreated:CompleteMultipartUpload"],
            EventAction::Delete(_) => &["ObjectRemoved:Delete", "ObjectRemoved:DeleteMarkerCreated"],
            EventAction::Expire(_) => {
                &["LifecycleExpiration:Delete", "LifecycleExpiration:DeleteMarkerCreated"]
            }
            EventAction::PutTags => &["ObjectTagging:Put"],
            EventAction::DeleteTags => &["ObjectTagging:Delete"],
            EventAction::PutAcl => &["ObjectAcl:Put"],
            EventAction::PutRetention => &["ObjectRetention:Put"],
            EventAction::Get => &["ObjectAccessed:Get"],
            EventAction::Head => &["ObjectAccessed:Head"],
        }
    }

    pub(super) fn version(self) -> Option<VersionId> {
        match self {
            EventAction::Delete(version) | EventAction::Expire(version) => version,
            _ => None,
        }
    }

    pub(super) fn is_read(self) -> bool {
        matches!(self, EventAction::Get | EventAction::Head)
    }

    /// Whether it changes at most metadata.
    pub(super) fn is_edit(self) -> bool {
        use EventAction::{DeleteTags, PutAcl, PutRetention, PutTags};
        matches!(self, PutTags | DeleteTags | PutAcl | PutRetention) || self.is_read()
    }
}

/// The request behind a change. The default stands for the store itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EventOrigin {
    /// Empty for an anonymous request or a Swift temporary URL.
    pub user: String,
    pub address: Option<IpAddr>,
    pub(super) request_id: String,
}

impl EventOrigin {
    pub fn new(user: &str, context: Option<&RequestContext>) -> EventOrigin {
        EventOrigin {
            user: user.to_owned(),
            address: context.map(|context| context.peer.ip()),
            request_id: context.map(|context| context.id.clone()).unwrap_or_default(),
        }
    }
}

/// What is known before a change is made.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    pub account: String,
    pub bucket: String,
    pub key: String,
    pub policy: PolicyIndex,
    pub has_versions: bool,
    is_suspended: bool,
    pub(super) action: EventAction,
    pub(super) origin: EventOrigin,
    /// Unique, and earlier than anything that the change writes.
    pub(super) begun: Timestamp,
}

/// What a change has done.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The event type without `s3:`.
    pub(super) event: String,
    pub time: Timestamp,
    pub size: Option<u64>,
    pub etag: Option<String>,
    pub version: Option<String>,
}

/// One event for one rule.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) change: Change,
    /// The position of the rule in the bucket's configuration.
    pub(super) index: usize,
    /// The id of the rule.
    pub(super) rule: String,
    /// Those of the change's possible events that the rule selects.
    pub(super) events: Vec<String>,
    /// `None` until the change is confirmed.
    pub(super) outcome: Option<Outcome>,
}

/// Sorts just before the names of the entries that were begun at this time.
pub(super) fn position(time: Timestamp) -> String {
    hex::encode(time.to_bytes())
}

impl Entry {
    /// The name in the queue, which is also the id that the webhook sees.
    pub(super) fn name(&self) -> String {
        format!("{}-{}", position(self.change.begun), self.index)
    }

    /// The entry to send, unless nothing has happened that its rule selects.
    pub(super) fn confirmed(&self, outcome: Option<&Outcome>) -> Option<Entry> {
        let outcome = outcome.filter(|outcome| self.events.contains(&outcome.event))?;
        Some(Entry { outcome: Some(outcome.clone()), ..self.clone() })
    }
}

impl Change {
    pub fn new(
        bucket: &Directory,
        path: &ObjectPath,
        action: EventAction,
        origin: EventOrigin,
        begun: Timestamp,
    ) -> Change {
        let versioning = Versioning::of(bucket);
        Change {
            account: path.account().to_owned(),
            bucket: path.container().to_owned(),
            key: path.object().to_owned(),
            policy: bucket.policy,
            has_versions: versioning != Versioning::Never,
            is_suspended: versioning == Versioning::Suspended,
            action,
            origin,
            begun,
        }
    }

    pub fn path(&self) -> ObjectPath {
        ObjectPath::new(&self.account, &self.bucket, &self.key)
    }

    pub(super) fn possible_events(&self) -> &'static [&'static str] {
        let events = self.action.events();
        if self.has_versions && self.action.version().is_none() { events } else { &events[..1] }
    }

    pub(super) fn created(&self, record: &ObjectRecord, version: Option<VersionId>) -> Outcome {
        let size = listed(record, "slo_bytes").and_then(|size| size.parse().ok()).unwrap_or(record.size);
        Outcome { size: Some(size), etag: Some(etag(record)), ..self.outcome(record.timestamp, version) }
    }

    pub(super) fn removed(&self, time: Timestamp) -> Outcome {
        self.outcome(time, self.action.version())
    }

    /// A delete has created this marker.
    pub(super) fn marked(&self, marker: VersionId) -> Outcome {
        let event = self.action.events().last().copied().unwrap_or_default().to_owned();
        Outcome { event, ..self.outcome(marker.0, (!self.is_suspended).then_some(marker)) }
    }

    pub(super) fn edited(
        &self,
        record: Option<&ObjectRecord>,
        version: Option<&str>,
        time: Timestamp,
    ) -> Outcome {
        Outcome { etag: record.map(etag), version: version.map(str::to_owned), ..self.outcome(time, None) }
    }

    fn outcome(&self, time: Timestamp, version: Option<VersionId>) -> Outcome {
        let version = self.has_versions.then(|| version.map_or("null".to_owned(), |id| id.to_string()));
        Outcome { event: self.action.events()[0].to_owned(), time, size: None, etag: None, version }
    }
}

fn listed<'a>(record: &'a ObjectRecord, field: &str) -> Option<&'a str> {
    record.listing.iter().find(|(name, _)| name == field).map(|(_, value)| value.as_str())
}

/// The ETag as S3 shows it, also for a Swift static large object.
fn etag(record: &ObjectRecord) -> String {
    match listed(record, "slo_etag") {
        Some(quoted) => format!("{}{LARGE_ETAG_SUFFIX}", quoted.trim_matches('"')),
        None => record.etag.clone(),
    }
}
