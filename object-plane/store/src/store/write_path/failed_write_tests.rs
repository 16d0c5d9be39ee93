//! A delete that finds nothing, after a write that has reached only one of three replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{Clock, DeviceIndex, NodeError, ObjectPath, Policy, Protection};

use super::{Actor, Api, Remove};
use crate::access::Resource;
use crate::policy::Action;
use crate::store::fixture::POLICY;
use crate::store::{EventOrigin, NewObject, Nodes, Placement, Precondition, SharedStore, Store, StoreError};

/// A node that can be cut off.
struct Link {
    node: Arc<MemoryNode>,
    is_cut: AtomicBool,
}

macro_rules! unless_cut {
    ($link:ident, $method:ident $arguments:tt) => {
        if $link.is_cut.load(Ordering::Relaxed) {
            Err(NodeError::Unavailable("cut off".into()))
        } else {
            $link.node.$method $arguments.await
        }
    };
}

kodiak_storage_api::relay!(Link, unless_cut, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

impl Actor for Api {
    fn api(&self) -> Api {
        *self
    }

    fn origin(&self) -> EventOrigin {
        unreachable!("the bucket has no notification rules")
    }

    fn is_admin(&self) -> bool {
        false
    }

    fn is_denied(&self, _: &Store, _: Action, _: &Resource<'_>) -> bool {
        false
    }
}

struct Cluster {
    store: SharedStore,
    links: Vec<Arc<Link>>,
    path: ObjectPath,
}

impl Cluster {
    async fn new() -> Cluster {
        let clock = Arc::new(Clock::system(1));
        let mut builder = RingBuilder::new(0, 3.0, 0, 1).unwrap();
        let mut nodes = Nodes::new();
        let mut links = Vec::new();
        for (zone, name) in (1..).zip(["n0", "n1", "n2"]) {
            builder.add_device(NewDevice::new(1, zone, name, "d1")).unwrap();
            let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
            let link = Arc::new(Link { node, is_cut: AtomicBool::new(false) });
            nodes.insert(name.to_owned(), link.clone());
            links.push(link);
        }
        builder.rebalance(1).unwrap();

        let ring = builder.ring().unwrap();
        let placement = Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring.clone(),
            containers: ring.clone(),
            objects: vec![Policy::new(ring, Protection::Replicated)],
            default_policy: POLICY,
        };
        let store = Store::new(placement, &nodes, clock).unwrap();
        store.create_account("a", Vec::new()).await.unwrap();
        store.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
        Cluster { store, links, path: ObjectPath::new("a", "c", "key") }
    }

    fn cut_off(&self, nodes: &[usize]) {
        for (number, link) in self.links.iter().enumerate() {
            link.is_cut.store(nodes.contains(&number), Ordering::Relaxed);
        }
    }

    async fn put(&self) -> Result<(), StoreError> {
        let staged = self.store.upload(self.path.clone(), POLICY, false).finish().await?;
        self.store.commit(staged, NewObject::default(), Precondition::None).await.map(drop)
    }

    async fn delete(&self, api: Api) {
        self.store.remove_object(&api, &self.path, Remove::Current(Precondition::None)).await.unwrap();
    }

    async fn exists(&self) -> bool {
        let newest = self.store.newest(&self.path, POLICY, false).await.unwrap();
        newest.is_some_and(|stored| stored.version.live().is_some())
    }

    /// The replicas with a record of the key, which may be a tombstone.
    async fn holders(&self) -> usize {
        let mut count = 0;
        for link in &self.links {
            count +=
                link.node.contents().await.objects.iter().filter(|(_, path, ..)| *path == self.path).count();
        }
        count
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_does_not_return_after_a_delete() {
    for (holder, api) in [(0, Api::S3), (1, Api::Swift), (2, Api::S3)] {
        for cut_during_delete in [vec![holder], vec![]] {
            let cluster = Cluster::new().await;
            let others = [(holder + 1) % 3, (holder + 2) % 3];
            cluster.cut_off(&others);
            assert!(cluster.put().await.is_err());
            assert_eq!(cluster.holders().await, 1);

            cluster.cut_off(&cut_during_delete);
            cluster.delete(api).await;

            // This majority includes the failed write's replica.
            cluster.cut_off(&others[..1]);
            assert!(!cluster.exists().await, "on node {holder}, with {cut_during_delete:?} cut off");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_after_an_earlier_delete_does_not_return_either() {
    let cluster = Cluster::new().await;
    cluster.put().await.unwrap();
    cluster.delete(Api::S3).await;
    cluster.cut_off(&[1, 2]);
    assert!(cluster.put().await.is_err());

    cluster.cut_off(&[0]);
    cluster.delete(Api::S3).await;

    cluster.cut_off(&[1]);
    assert!(!cluster.exists().await);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_every_replica_reports_absent_gets_no_tombstone() {
    let cluster = Cluster::new().await;

    cluster.delete(Api::S3).await;

    assert_eq!(cluster.holders().await, 0);
    cluster.put().await.unwrap();
    assert!(cluster.exists().await);
}
