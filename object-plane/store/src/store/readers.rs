//! Keeps the blocks of a replaced object while clients read them.
//!
//! A node counts its own readers. For the other nodes, a reader renews a lease on the replicas of the partition
//! that the object's first upload ID falls into. That place stays the same when the blocks move to another record.
//! A replaced part does not tell which part is the first, so the reader of several parts also leases the object's name.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kodiak_storage_api::{
    DataId, Extent, KeyHash, NodeError, Note, NoteReply, ObjectPath, PolicyIndex, Replica, Timestamp,
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::download::Piece;
use super::versions::object_of;
use super::{Store, StoreError, quorum};

/// A shorter download needs no lease, because replaced blocks always stay for longer.
const FIRST_LEASE_AFTER: Duration = Duration::from_millis(250);
/// Several renewals fit into one [`kodiak_storage_api::Notes::LEASE`].
const RENEW_EVERY: Duration = Duration::from_secs(2);
/// How long readers can keep blocks after they were replaced.
const MAX_KEPT: Duration = Duration::from_secs(24 * 3600);
/// The pauses before a download that has begun repeats a failed read, in milliseconds.
const RETRY_PAUSES: [u64; 6] = [50, 200, 750, 2000, 3000, 4000];

/// The uploads whose blocks are being read, so that they are not deleted meanwhile.
#[derive(Default)]
pub(super) struct Readers {
    counts: Mutex<HashMap<DataId, usize>>,
}

/// Keeps an open object's extents in [`Readers`], and renews their lease.
pub(super) struct Reading {
    store: Arc<Store>,
    path: ObjectPath,
    /// The policy of the blocks. Leases are in that of the record.
    policy: PolicyIndex,
    data: Vec<DataId>,
    renewals: Vec<JoinHandle<()>>,
    has_begun: AtomicBool,
}

impl Reading {
    pub(super) fn new(
        store: &Arc<Store>,
        path: &ObjectPath,
        policy: PolicyIndex,
        block_policy: Option<PolicyIndex>,
        extents: &[Extent],
    ) -> Arc<Reading> {
        let data: Vec<DataId> = extents.iter().map(|extent| extent.data).collect();
        let mut counts = store.readers.counts.lock();
        for id in &data {
            *counts.entry(*id).or_default() += 1;
        }
        drop(counts);

        let name = data.get(1).and_then(|_| store.lease_of_name(&object_of(path), policy));
        let leased = data.first().copied().into_iter().chain(name).filter(|_| store.has_other_nodes());
        let renewals = leased.map(|id| tokio::spawn(store.clone().renew_lease(policy, id))).collect();
        Arc::new(Reading {
            store: store.clone(),
            path: path.clone(),
            policy: block_policy.unwrap_or(policy),
            data,
            renewals,
            has_begun: false.into(),
        })
    }

    /// Reads a piece. Once a response has begun, an error can only cut it short, so busy nodes get more time.
    pub(super) async fn read(&self, piece: Piece) -> Result<Bytes, StoreError> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let read = self.store.read_piece(&self.path, self.policy, piece.clone()).await;
            let is_transient =
                matches!(read, Err(StoreError::Overloaded | StoreError::Unavailable(_) | StoreError::OldMap));
            match pauses.next() {
                Some(pause) if is_transient && self.has_begun.load(Relaxed) => {
                    sleep(Duration::from_millis(pause)).await
                }
                _ => return read.inspect(|_| self.has_begun.store(true, Relaxed)),
            }
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        for renewal in &self.renewals {
            renewal.abort();
        }
        let mut counts = self.store.readers.counts.lock();
        for id in &self.data {
            if let Some(count) = counts.get_mut(id) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(id);
                }
            }
        }
    }
}

impl Store {
    /// Whether a reader on any node keeps the extents of an object that was replaced at this time. For a part, `heir`
    /// is the object that it was uploaded for.
    pub(super) async fn is_being_read(
        &self,
        policy: PolicyIndex,
        extents: &[Extent],
        heir: Option<&ObjectPath>,
        replaced: Timestamp,
    ) -> bool {
        if self.now().saturating_sub(replaced.seconds()) > MAX_KEPT.as_secs() {
            return false;
        }
        if extents.iter().any(|extent| self.readers.counts.lock().contains_key(&extent.data)) {
            return true;
        }
        let Some(&Extent { data, .. }) = extents.first().filter(|_| self.has_other_nodes()) else {
            return false;
        };
        if let Some(name) = heir.and_then(|heir| self.lease_of_name(heir, policy))
            && self.is_leased(policy, name).await
        {
            return true;
        }
        self.is_leased(policy, data).await
    }

    fn lease_of_name(&self, object: &ObjectPath, policy: PolicyIndex) -> Option<DataId> {
        self.map().object(object, policy).ok().map(|key| DataId(key.hash.0))
    }

    async fn is_leased(&self, policy: PolicyIndex, data: DataId) -> bool {
        let ask = |_, replica: Replica| async move {
            replica.node.note(replica.device, Note::IsLeased(data)).await
        };
        let replicas = self.lease_replicas(policy, data);
        let replies = match quorum::read(&replicas, ask).await {
            Ok(replies) => replies,
            Err(NodeError::OldMap | NodeError::Overloaded) => return true,
            // Failed disks must not keep a full store from freeing space.
            Err(_) => quorum::read_any(&replicas, ask).await.unwrap_or_default(),
        };
        replies.iter().any(|(_, reply)| *reply == NoteReply::Yes)
    }

    async fn renew_lease(self: Arc<Self>, policy: PolicyIndex, data: DataId) {
        let renew = move |_, replica: Replica| async move {
            replica.node.note(replica.device, Note::Lease(data)).await
        };
        sleep(FIRST_LEASE_AFTER).await;
        loop {
            let renewed = Box::pin(quorum::write(self.lease_replicas(policy, data), renew)).await;
            sleep(if renewed.is_ok() { RENEW_EVERY } else { FIRST_LEASE_AFTER }).await;
        }
    }

    fn lease_replicas(&self, policy: PolicyIndex, data: DataId) -> Vec<Replica> {
        self.map().object_replicas(policy, KeyHash(data.0).place()).unwrap_or_default()
    }

    pub(super) fn has_other_nodes(&self) -> bool {
        self.has_peers() || !self.map().has_one_node()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixture::{Fixture, POLICY};

    #[tokio::test]
    async fn a_reader_keeps_replaced_blocks_for_a_day() {
        let store = Fixture::with(|_| {}).await.store;
        let extents = [Extent { data: DataId([1; 16]), len: 1 }];
        let _reading = Reading::new(&store, &ObjectPath::new("a", "c", "o"), POLICY, None, &extents);
        let hours_ago = |hours: u64| Timestamp::from_micros((store.now() - hours * 3600) * 1_000_000, 0);

        assert!(store.is_being_read(POLICY, &extents, None, hours_ago(23)).await);
        assert!(!store.is_being_read(POLICY, &extents, None, hours_ago(25)).await);
    }
}
