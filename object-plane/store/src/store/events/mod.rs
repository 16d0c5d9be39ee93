//! Event notifications: a durable queue for each webhook.
//!
//! A change of an object in a bucket with a matching rule takes three steps:
//!
//! 1. [`Notifications::announce`] stores an unconfirmed entry in the queue.
//! 2. The caller makes the change.
//! 3. [`Announced::settle`] confirms the entry, or removes it if the change was refused. Only then is the change
//!    acknowledged.
//!
//! `deliver` sends confirmed entries. If a crash, a timeout or a disconnect has left one unconfirmed, `recover`
//! checks the object to decide whether the change happened.

mod deliver;
mod entry;
mod message;
mod queue;
mod recover;
mod rules;
mod schedule;
#[cfg(test)]
mod tests;
mod webhook;

pub use queue::ACCOUNT;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, Timestamp, Version};
use parking_lot::Mutex;

pub use entry::{EventAction, EventOrigin};
pub use rules::{DestinationKind, EventRule, EventRules};
pub use webhook::{DEFAULT_BACKLOG, DeliveryError, EventSender, Webhook};

use super::{Deletion, Store, StoreError, Written};
use entry::{Change, Entry, Outcome};
use queue::Queue;
use webhook::Webhooks;

/// The notification state of one node.
#[derive(Default)]
pub(super) struct Events {
    webhooks: OnceLock<Webhooks>,
    queues: Mutex<HashMap<String, Arc<Queue>>>,
}

/// What a successful change has done.
#[non_exhaustive]
pub enum Effect<'a> {
    Written(&'a Written),
    Deleted(&'a Deletion),
    /// Metadata of this version, as S3 names it, has changed.
    Edited(Option<&'a str>),
}

/// The result of a change that can cause an event.
pub trait Changed {
    fn effect(&self) -> Effect<'_>;
}

impl Changed for Written {
    fn effect(&self) -> Effect<'_> {
        Effect::Written(self)
    }
}

impl Deletion {
    /// The deletion of an object that is not a version.
    pub(crate) const PLAIN: Deletion = Deletion { existed: true, version: None, marker: false };
}

impl Changed for Deletion {
    fn effect(&self) -> Effect<'_> {
        Effect::Deleted(self)
    }
}

impl Changed for Option<String> {
    fn effect(&self) -> Effect<'_> {
        Effect::Edited(self.as_deref())
    }
}

/// The error of a change that can cause an event.
pub trait ChangeError: From<StoreError> {
    /// Whether the change may have taken effect all the same.
    fn is_in_doubt(&self) -> bool;
}

impl ChangeError for StoreError {
    fn is_in_doubt(&self) -> bool {
        use StoreError::{Corrupt, Full, OldMap, Overloaded, Unavailable};
        matches!(self, Corrupt(_) | Full | OldMap | Overloaded | Unavailable(_))
    }
}

/// A change that is about to be made. It is empty if no rule matches.
#[must_use = "the event is sent only after `settle`"]
pub struct Announced(Option<Box<Pending>>);

struct Pending {
    store: Arc<Store>,
    change: Change,
    /// One for each matching rule.
    entries: Vec<(Arc<Queue>, Entry)>,
}

/// Queues the events of requests. [`Store::notifications`] returns it.
#[derive(Clone, Copy)]
pub struct Notifications<'a> {
    store: &'a Arc<Store>,
}

impl Store {
    #[doc(hidden)]
    pub fn notifications(self: &Arc<Self>) -> Notifications<'_> {
        Notifications { store: self }
    }
}

impl Notifications<'_> {
    /// Prepares the events of a change. Fails with [`StoreError::Overloaded`] while a webhook's backlog is full,
    /// unless the change is an expiry.
    pub async fn announce(
        self,
        bucket: &Directory,
        path: &ObjectPath,
        action: EventAction,
        origin: impl FnOnce() -> EventOrigin,
    ) -> Result<Announced, StoreError> {
        let Some(rules) = self.store.setting::<EventRules>(bucket)? else { return Ok(Announced(None)) };
        let change = Change::new(bucket, path, action, origin(), self.store.clock.now());
        // Boxed, to keep the futures of requests without notifications small.
        Box::pin(self.enqueue(&rules, change)).await
    }

    /// Whether a rule of the bucket may select reads.
    pub fn reports_reads(self, bucket: &Directory) -> bool {
        let selects =
            |rule: &EventRule| rule.events.iter().any(|event| event.starts_with("s3:ObjectAccessed:"));
        matches!(self.store.setting::<EventRules>(bucket), Ok(Some(rules)) if rules.0.iter().any(selects))
    }

    /// Queues the event of a GET or HEAD. If that fails, the event is dropped and the read goes on.
    pub async fn report_read(
        self,
        (bucket, path): (&Directory, &ObjectPath),
        (record, version): (&ObjectRecord, Option<&str>),
        is_head: bool,
        origin: EventOrigin,
    ) {
        let action = if is_head { EventAction::Head } else { EventAction::Get };
        let queued = async {
            let Some(pending) = self.announce(bucket, path, action, || origin).await?.0 else {
                return Ok(());
            };
            let (time, version) = (self.store.clock.now(), version.map(str::to_owned));
            pending.confirm(Some(Outcome { time, version, ..pending.change.created(record, None) })).await
        };
        if let Err(error) = queued.await {
            tracing::debug!(%error, "dropped the event of a read");
        }
    }

    pub fn webhook(self, name: &str) -> Option<Arc<Webhook>> {
        self.store.events.webhook(name)
    }

    async fn enqueue(self, rules: &EventRules, change: Change) -> Result<Announced, StoreError> {
        let mut entries = Vec::new();
        for (index, rule) in rules.0.iter().enumerate() {
            let wanted = change.possible_events().iter().filter(|event| rule.wants(event));
            let events: Vec<String> = wanted.map(|event| (*event).to_owned()).collect();
            let is_barred =
                self.webhook(&rule.webhook).is_some_and(|webhook| !webhook.admits(&change.account));
            if events.is_empty() || is_barred || !rule.covers(&change.key) {
                continue;
            }
            let queue = self.store.events.queue(&rule.webhook);
            queue.admit(self.store, &change.action).await?;
            let entry = Entry { change: change.clone(), index, rule: rule.id.clone(), events, outcome: None };
            entries.push((queue, entry));
        }
        if entries.is_empty() {
            return Ok(Announced(None));
        }
        // An edit leaves no evidence to recover from, and a client's retry of it causes the event anyway.
        if !change.action.is_edit() {
            for (queue, entry) in &entries {
                queue.put(self.store, entry).await?;
            }
        }
        Ok(Announced(Some(Box::new(Pending { store: self.store.clone(), change, entries }))))
    }
}

impl Announced {
    /// Passes on the result of the change, once its events are durable. If they cannot be stored, the request
    /// fails although the change has happened, and recovery sends them.
    pub async fn settle<T: Changed, E: ChangeError>(self, result: Result<T, E>) -> Result<T, E> {
        let Some(pending) = self.0 else { return result };
        let effect = match &result {
            Ok(changed) => Some(changed.effect()),
            Err(error) if error.is_in_doubt() => return result,
            Err(_) => None,
        };
        Box::pin(pending.finish(effect)).await?;
        result
    }

    /// Withdraws the events of a change that failed before it was attempted, and returns the error.
    pub async fn fail<E>(self, error: E) -> E {
        if let Some(pending) = self.0 {
            // It only removes entries, and leaves those that it cannot remove to recovery.
            let _ = Box::pin(pending.finish(None)).await;
        }
        error
    }
}

impl Pending {
    async fn finish(&self, effect: Option<Effect<'_>>) -> Result<(), StoreError> {
        let outcome = match effect {
            Some(Effect::Written(written)) => Some(self.change.created(&written.record, written.version)),
            Some(Effect::Deleted(deletion)) => self.deleted(deletion).await,
            Some(Effect::Edited(version)) => Some(self.edited(version).await),
            None => None,
        };
        self.confirm(outcome).await
    }

    async fn confirm(&self, outcome: Option<Outcome>) -> Result<(), StoreError> {
        for (queue, entry) in &self.entries {
            if let Some(confirmed) = entry.confirmed(outcome.as_ref()) {
                queue.put(&self.store, &confirmed).await?;
                queue.wake();
            } else if !self.change.action.is_edit()
                && let Err(error) = queue.remove(&self.store, &entry.name(), None).await
            {
                tracing::debug!(%error, "failed to remove an unused event entry; recovery will");
            }
        }
        Ok(())
    }

    async fn deleted(&self, deletion: &Deletion) -> Option<Outcome> {
        let change = &self.change;
        match (change.action.version(), deletion.version) {
            (None, Some(marker)) if deletion.marker => Some(change.marked(marker)),
            _ if !deletion.existed => None,
            (None, _) => Some(change.removed(self.time_of_delete().await)),
            (Some(_), _) => Some(change.removed(self.store.clock.now())),
        }
    }

    /// A time that orders a delete correctly among the writes of its key, for the event's sequencer.
    async fn time_of_delete(&self) -> Timestamp {
        let newest = self.store.newest(&self.change.path(), self.change.policy, false).await;
        match newest.ok().flatten().map(|stored| stored.version) {
            // The key has been written again already.
            Some(Version::Live(record)) => {
                Timestamp::from_micros(record.timestamp.micros().saturating_sub(1), 0)
            }
            Some(tombstone) => tombstone.timestamp(),
            None => self.store.clock.now(),
        }
    }

    /// The ETag is left out if the version has been deleted meanwhile.
    async fn edited(&self, version: Option<&str>) -> Outcome {
        let (store, path, policy) = (&self.store, self.change.path(), self.change.policy);
        let record = match version.map(str::parse) {
            Some(Ok(id)) => store.head_version(&path, policy, id).await,
            Some(Err(_)) => {
                store.open_null_version(&path, policy).await.map(|object| object.record().clone())
            }
            None => store.head(&path, policy).await,
        };
        self.change.edited(record.ok().as_ref(), version, store.clock.now())
    }
}
