//! Queues a change before it commits. The concurrent changes of a bucket on one node share a queue entry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kodiak_storage_api::Timestamp;
use kodiak_store::store::transfer::{Change, entry_name, parse_entry};
use kodiak_store::store::{NewObject, Precondition, Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Replication;
use crate::table::JobId;
use crate::{Transfers, encode};

/// The header of an entry with its changes as JSON. Its content is one byte for each, so the queue's size counts them.
pub(super) const CHANGES: &str = "x-object-sysmeta-changes";
const MAX_CHANGES: usize = 64;

type Waiting = (Change, oneshot::Sender<Result<String, StoreError>>);

/// The changes that wait, by job. A job is present while a task writes its entries.
#[derive(Default)]
pub(crate) struct Batches(Mutex<BTreeMap<String, VecDeque<Waiting>>>);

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

/// Microseconds since 1970.
pub(super) fn entry_time(name: &str) -> u64 {
    parse_entry(name).map_or(0, Timestamp::micros)
}

impl Transfers {
    /// Returns the name of the durable entry.
    pub(crate) async fn queue_change(
        &self,
        replication: &Replication,
        change: Change,
    ) -> Result<String, StoreError> {
        let (sender, stored) = oneshot::channel();
        let start = || {
            tokio::spawn(write_entries(self.clone(), replication.job.clone()));
            VecDeque::new()
        };
        self.node
            .batches
            .0
            .lock()
            .entry(replication.job.id.clone())
            .or_insert_with(start)
            .push_back((change, sender));
        stored.await.unwrap_or(Err(StoreError::Overloaded))
    }
}

fn write_entries(transfers: Transfers, job: JobId) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        while let Some(batch) = transfers.node.batches.take(&job) {
            let (changes, senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let written = write_entry(&transfers.store, &job, &changes).await;
            for sender in senders {
                // A request that has gone away commits nothing.
                let _ = sender.send(written.clone());
            }
        }
    })
}

async fn write_entry(store: &Arc<Store>, job: &JobId, changes: &[Change]) -> Result<String, StoreError> {
    let name = entry_name(store.clock().now());
    let entry = NewObject { headers: vec![(CHANGES.into(), encode(&changes)?)], ..NewObject::reserved() };
    job.queue().put(store, &name, entry, vec![0; changes.len()].into(), Precondition::None).await?;
    Ok(name)
}
