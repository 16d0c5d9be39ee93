//! One webhook's queue: a container in a hidden account, with an empty object for each entry.

use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::{DirectoryInfo, ListQuery, ObjectPath, ObjectRecord, Page, PolicyIndex, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::entry::Entry;
use super::entry::EventAction;
use super::{DEFAULT_BACKLOG, Events};
use crate::store::{NewObject, Precondition, Store, StoreError};

/// No client can name an account that begins with NUL.
pub const ACCOUNT: &str = "\0events";
/// The container of the delivery leases. The name of a webhook has no dot.
const LEASES: &str = ".leases";
/// The header that holds an entry.
const ENTRY: &str = "x-object-sysmeta-event";
/// How long a count of the backlog is used.
const RECOUNT: Duration = Duration::from_secs(1);
/// Another node takes over a lease of this age.
const LEASE: Duration = Duration::from_secs(15);
/// The holder renews a lease of this age.
const RENEW: Duration = Duration::from_secs(4);

pub(super) struct Queue {
    pub(super) name: String,
    count: Mutex<Option<Count>>,
    /// Signals a confirmed entry to this node's deliverer.
    pub(super) confirmed: Notify,
}

#[derive(Clone, Copy)]
struct Count {
    read: Instant,
    /// The entries at that time, and those that this node has admitted since.
    backlog: u64,
    policy: PolicyIndex,
}

impl Events {
    pub(super) fn queue(&self, name: &str) -> Arc<Queue> {
        let new =
            || Arc::new(Queue { name: name.to_owned(), count: Mutex::default(), confirmed: Notify::new() });
        self.queues.lock().entry(name.to_owned()).or_insert_with(new).clone()
    }
}

/// Whether one node's clock has issued both timestamps.
pub(super) fn same_node(a: Timestamp, b: Timestamp) -> bool {
    a.to_bytes().last_chunk::<4>() == b.to_bytes().last_chunk::<4>()
}

/// The time since a timestamp, by this node's wall clock.
pub(super) fn age(store: &Store, time: Timestamp) -> Duration {
    Duration::from_micros(store.clock.wall_micros().saturating_sub(time.micros()))
}

impl Queue {
    /// Makes sure that the queue exists and has room for one more entry.
    pub(super) async fn admit(&self, store: &Store, action: &EventAction) -> Result<(), StoreError> {
        // Another node may be able to deliver to a webhook that this one does not know.
        let limit = store.events.webhook(&self.name).map_or(DEFAULT_BACKLOG, |webhook| webhook.max_backlog);
        // Readers must not be able to fill the backlog, which would stop writes.
        let limit = if action.is_read() { limit / 2 } else { limit };
        if let Some(count) = &mut *self.count.lock()
            && count.read.elapsed() < RECOUNT
        {
            if count.backlog < limit {
                count.backlog += 1;
                return Ok(());
            }
            if action.is_read() {
                return Err(self.refuse(action));
            }
        }
        let backlog = self.note(&container(store, &self.name).await?, 1);
        // A refused expiry would stay at the head of its device's queue and block those of all other tenants.
        if backlog < limit || matches!(action, EventAction::Expire(_)) {
            return Ok(());
        }
        Err(self.refuse(action))
    }

    fn refuse(&self, action: &EventAction) -> StoreError {
        if action.is_read() {
            self.count_outcome("dropped");
        } else {
            self.count_outcome("refused");
            crate::overload::note_full_backlog(&self.name);
        }
        StoreError::Overloaded
    }

    /// Reads the number of entries.
    pub(super) async fn backlog(&self, store: &Store) -> Result<u64, StoreError> {
        match store.container(ACCOUNT, &self.name).await {
            Ok(info) => Ok(self.note(&info, 0)),
            Err(StoreError::NoContainer) => Ok(self.report(0)),
            Err(error) => Err(error),
        }
    }

    fn note(&self, info: &DirectoryInfo, admitted: u64) -> u64 {
        let (backlog, policy) = (info.stats.rows + admitted, info.directory.policy);
        *self.count.lock() = Some(Count { read: Instant::now(), backlog, policy });
        self.report(info.stats.rows)
    }

    fn report(&self, backlog: u64) -> u64 {
        metrics::gauge!("kodiak_notification_backlog", "webhook" => self.name.clone()).set(backlog as f64);
        backlog
    }

    pub(super) fn count_outcome(&self, outcome: &'static str) {
        metrics::counter!("kodiak_notifications_total", "webhook" => self.name.clone(), "outcome" => outcome)
            .increment(1);
    }

    pub(super) fn wake(&self) {
        self.confirmed.notify_one();
    }

    /// The queue's storage policy is known once it has been counted.
    fn locate(&self, name: &str) -> Result<(ObjectPath, PolicyIndex), StoreError> {
        let count = (*self.count.lock()).ok_or_else(|| StoreError::Unavailable("no event queue".into()))?;
        Ok((ObjectPath::new(ACCOUNT, &self.name, name), count.policy))
    }

    pub(super) async fn put(&self, store: &Arc<Store>, entry: &Entry) -> Result<(), StoreError> {
        let text = serde_json::to_string(entry).map_err(|error| StoreError::Corrupt(error.to_string()))?;
        let (path, policy) = self.locate(&entry.name())?;
        let staged = store.upload(path, policy, false).finish().await?;
        let is_removal = matches!(entry.change.action, EventAction::Delete(_) | EventAction::Expire(_));
        let blank = if is_removal { NewObject::reserved() } else { NewObject::default() };
        let object = NewObject { headers: vec![(ENTRY.into(), text)], ..blank };
        store.commit(staged, object, Precondition::None).await.map(drop)
    }

    /// Returns an entry and the time at which it was stored.
    pub(super) async fn get(
        &self,
        store: &Store,
        name: &str,
    ) -> Result<Option<(Entry, Timestamp)>, StoreError> {
        let (path, policy) = self.locate(name)?;
        let Some(record) = head(store, &path, policy).await? else { return Ok(None) };
        let entry = serde_json::from_str(record.header(ENTRY).unwrap_or(""));
        Ok(Some((
            entry.map_err(|error| StoreError::Corrupt(format!("event {name}: {error}")))?,
            record.timestamp,
        )))
    }

    /// Removes an entry. With `stored`, an entry that has been replaced since stays.
    pub(super) async fn remove(
        &self,
        store: &Arc<Store>,
        name: &str,
        stored: Option<Timestamp>,
    ) -> Result<(), StoreError> {
        let (path, policy) = self.locate(name)?;
        match store.delete_object(&path, policy, stored.map_or(Precondition::None, Precondition::Is)).await {
            Ok(_) | Err(StoreError::NoObject | StoreError::PreconditionFailed) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn list(&self, store: &Store, after: &str, limit: usize) -> Result<Page, StoreError> {
        let marker = Some(after.to_owned()).filter(|after| !after.is_empty());
        store.list_objects(ACCOUNT, &self.name, ListQuery { marker, limit, ..ListQuery::default() }).await
    }

    /// Takes or renews the right to deliver, and returns whether this node has it. The lease only avoids
    /// duplicates: nothing is lost if two nodes believe that they hold it.
    pub(super) async fn lease(&self, store: &Arc<Store>) -> Result<bool, StoreError> {
        if !store.has_peers() {
            return Ok(true);
        }
        let path = ObjectPath::new(ACCOUNT, LEASES, &self.name);
        let policy = container(store, LEASES).await?.directory.policy;
        // The clock that has stamped the record identifies the holder.
        let unchanged = match head(store, &path, policy).await?.map(|record| record.timestamp) {
            None => Precondition::Absent,
            Some(taken) => {
                let is_own = same_node(taken, store.clock.now());
                if age(store, taken) < if is_own { RENEW } else { LEASE } {
                    return Ok(is_own);
                }
                Precondition::Is(taken)
            }
        };
        let staged = store.upload(path, policy, false).finish().await?;
        match store.commit(staged, NewObject::reserved(), unchanged).await {
            Err(StoreError::PreconditionFailed) => Ok(false),
            taken => taken.map(|_| true),
        }
    }
}

async fn head(
    store: &Store,
    path: &ObjectPath,
    policy: PolicyIndex,
) -> Result<Option<ObjectRecord>, StoreError> {
    match store.head(path, policy).await {
        Err(StoreError::NoObject) => Ok(None),
        record => record.map(Some),
    }
}

/// Reads a container of the hidden account, and creates it on first use.
async fn container(store: &Store, name: &str) -> Result<DirectoryInfo, StoreError> {
    match store.container(ACCOUNT, name).await {
        Err(StoreError::NoContainer) => {
            let policy = store.map().internal_policy();
            Ok(store.create_container(ACCOUNT, name, policy, Vec::new()).await?.0)
        }
        info => info,
    }
}
