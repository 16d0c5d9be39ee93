//! A store on one in-memory node, for unit tests.

#![allow(clippy::unwrap_used, reason = "only tests call it")]

use std::sync::Arc;
use std::time::Duration;

use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{Clock, DirectoryChange, Policy, PolicyIndex, Protection, StorageNode};

use super::{Nodes, Placement, SharedStore, Store, Testing};

pub const POLICY: PolicyIndex = PolicyIndex(0);

/// A store with the account `a` and its container `c`.
#[non_exhaustive]
pub struct Fixture {
    pub store: SharedStore,
    pub node: Arc<MemoryNode>,
}

impl Fixture {
    pub async fn with(configure: impl FnOnce(&mut Store)) -> Fixture {
        let mut builder = RingBuilder::new(0, 1.0, 0, 1).unwrap();
        builder.add_device(NewDevice::new(1, 1, "n1", "d1")).unwrap();
        builder.rebalance(1).unwrap();
        let ring = builder.ring().unwrap();
        let placement = Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring.clone(),
            containers: ring.clone(),
            objects: vec![Policy::new(ring, Protection::Replicated)],
            default_policy: POLICY,
        };
        let clock = Arc::new(Clock::system(1));
        let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
        let nodes: Nodes = [("n1".to_owned(), node.clone() as Arc<dyn StorageNode>)].into_iter().collect();
        let testing = Testing { seed: Some(1), ..Testing::default() };
        let mut store = Store::build(placement, &nodes, clock, testing).unwrap();
        configure(Arc::get_mut(&mut store).unwrap());
        store.create_account("a", Vec::new()).await.unwrap();
        store.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
        Fixture { store, node }
    }

    /// Writes a container's record without its entry in the account's listing, as a crash can leave it.
    pub async fn create_unlisted(&self, account: &str, name: &str) {
        let path = format!("{account}/{name}");
        let key = self.store.map().container(&path);
        let record_only = DirectoryChange::Create { policy: POLICY, headers: Vec::new() };
        self.store.change(key, &path, record_only).await.unwrap();
    }
}

#[cfg(test)]
impl Fixture {
    /// The number of uploads and scratch blocks so far.
    pub(super) fn data_ids_used(&self) -> u64 {
        let super::upload::DataIds::Seeded { given, .. } = &self.store.data_ids else {
            panic!("the store is not seeded")
        };
        given.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Lets background deletions run until the node holds exactly this many blocks.
    pub(super) async fn wait_for_blocks(&self, expected: usize) {
        for _ in 0..1000 {
            if self.node.contents().await.blocks.len() == expected {
                return;
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(self.node.contents().await.blocks.len(), expected);
    }
}

/// Reproducible random bytes.
#[cfg(test)]
pub(super) fn content(seed: u64, len: usize) -> bytes::Bytes {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}
