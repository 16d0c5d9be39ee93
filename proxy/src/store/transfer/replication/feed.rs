//! Queues a change before it commits. The concurrent changes of a bucket on one node share a queue entry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kodiak_storage_api::{Timestamp, VersionId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::Replication;
use crate::store::transfer::encode;
use crate::store::transfer::table::JobId;
use crate::store::{NewObject, Precondition, Store, StoreError};

/// The header of an entry with its changes as JSON. Its content is one byte for each, so the queue's size counts them.
pub(super) const CHANGES: &str = "x-object-sysmeta-changes";
const MAX_CHANGES: usize = 64;

/// A compare-and-set of a key's head that may or may not take effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::store) struct Change {
    pub(in crate::store) key: String,
    /// The origin of the head that it replaces. The outcome is final once the key has another.
    pub(in crate::store) replaces: Timestamp,
    /// The versions that it adds or edits.
    pub(in crate::store) versions: Vec<VersionId>,
    /// The public versions that it may delete or give another ACL.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(in crate::store) withdrawn: Vec<VersionId>,
    /// Whether it only adds a new current version.
    pub(in crate::store) is_new: bool,
}

type Waiting = (Change, oneshot::Sender<Result<String, StoreError>>);

/// The changes that wait, by job. A job is present while a task writes its entries.
#[derive(Default)]
pub(in crate::store::transfer) struct Batches(Mutex<BTreeMap<String, VecDeque<Waiting>>>);

impl Batches {
    fn take(&self, job: &JobId) -> Option<Vec<Waiting>> {
        let mut jobs = self.0.lock();
        let waiting = jobs.get_mut(&job.id)?;
        if waiting.is_empty() {
            jobs.remove(&job.id);
            return None;
        }
        Some(waiting.drain(..waiting.len().min(MAX_CHANGES)).collect())
    }
}

pub(super) fn entry_name(time: Timestamp) -> String {
    hex::encode(time.to_bytes())
}

/// Microseconds since 1970.
pub(super) fn entry_time(name: &str) -> u64 {
    parse_entry(name).map_or(0, Timestamp::micros)
}

pub(super) fn parse_entry(name: &str) -> Option<Timestamp> {
    let mut bytes = [0; Timestamp::ENCODED_LEN];
    hex::decode_to_slice(name, &mut bytes).ok().map(|()| Timestamp::from_bytes(bytes))
}

impl Store {
    /// Returns the name of the durable entry.
    pub(in crate::store) async fn queue_change(
        &self,
        replication: &Replication,
        change: Change,
    ) -> Result<String, StoreError> {
        let (store, (sender, stored)) = (self.shared()?, oneshot::channel());
        let start = || {
            tokio::spawn(write_entries(store, replication.job.clone()));
            VecDeque::new()
        };
        self.transfers
            .batches
            .0
            .lock()
            .entry(replication.job.id.clone())
            .or_insert_with(start)
            .push_back((change, sender));
        stored.await.unwrap_or(Err(StoreError::Overloaded))
    }
}

fn write_entries(store: Arc<Store>, job: JobId) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        while let Some(batch) = store.transfers.batches.take(&job) {
            let (changes, senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let written = write_entry(&store, &job, &changes).await;
            for sender in senders {
                // A request that has gone away commits nothing.
                let _ = sender.send(written.clone());
            }
        }
    })
}

async fn write_entry(store: &Arc<Store>, job: &JobId, changes: &[Change]) -> Result<String, StoreError> {
    let name = entry_name(store.clock.now());
    let entry = NewObject { headers: vec![(CHANGES.into(), encode(&changes)?)], ..NewObject::reserved() };
    job.queue().put(store, &name, entry, vec![0; changes.len()].into(), Precondition::None).await?;
    Ok(name)
}
