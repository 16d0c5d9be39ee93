//! Requests beside slow devices, in paused time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use futures_util::TryStreamExt;
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    Clock, DeviceIndex, Layout, NodeError, ObjectPath, Policy, Protection, StorageNode,
};
use tokio::time::Instant;

use super::*;
use crate::store::fixture::{POLICY, content};
use crate::store::{NewObject, Nodes, Placement, Precondition, SharedStore, Testing};

const SIZE: usize = 400_000;
const QUICK: Duration = Duration::from_millis(100);

/// A node with one device, whose calls take some time.
struct Member {
    node: Arc<MemoryNode>,
    latency: Arc<Latency>,
    millis: AtomicU64,
    is_failing: AtomicBool,
}

macro_rules! pass {
    ($member:ident, $method:ident $arguments:tt) => {{
        sleep(Duration::from_millis($member.millis.load(Relaxed))).await;
        match $member.is_failing.load(Relaxed) {
            true => Err(NodeError::Unavailable("failed".into())),
            false => $member.node.$method $arguments.await,
        }
    }};
}

kodiak_storage_api::relay!(Member, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }

    fn latency(&self, _: DeviceIndex) -> Option<Arc<Latency>> {
        Some(self.latency.clone())
    }
});

struct Site {
    store: SharedStore,
    members: Vec<Arc<Member>>,
    written: AtomicU64,
}

impl Site {
    /// Without a code, blocks have three replicas.
    async fn new(devices: usize, code: Option<&str>) -> Site {
        let ring = |replicas: usize| {
            let mut builder = RingBuilder::new(2, replicas as f64, 0, 1).unwrap();
            for node in 0..devices {
                builder.add_device(NewDevice::new(1, 1, &format!("n{node}"), "d1")).unwrap();
            }
            builder.rebalance(1).unwrap();
            builder.ring().unwrap()
        };
        let policy = match code.map(|code| code.parse::<kodiak_storage_api::ErasureCode>().unwrap()) {
            Some(code) => Policy::new(ring(code.fragments()), Protection::Erasure(code)),
            None => Policy::new(ring(3), Protection::Replicated),
        };
        let listings = ring(policy.record_replicas());
        let placement = Placement {
            key: PlacementKey::new([7; 32]),
            accounts: listings.clone(),
            containers: listings,
            objects: vec![policy],
            default_policy: POLICY,
        };

        let clock = Arc::new(Clock::system(1));
        let member = |_| {
            let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
            Arc::new(Member { node, latency: Arc::default(), millis: 1.into(), is_failing: false.into() })
        };
        let members: Vec<_> = (0..devices).map(member).collect();
        let named = |node: usize| (format!("n{node}"), members[node].clone() as Arc<dyn StorageNode>);
        let nodes: Nodes = (0..devices).map(named).collect();
        let testing = Testing { seed: Some(1), ..Testing::default() };
        let store = Store::build(placement, &nodes, clock, testing).unwrap();
        store.create_account("a", Vec::new()).await.unwrap();
        store.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
        Site { store, members, written: 0.into() }
    }

    /// Makes devices slow, and known to be.
    fn slow_down(&self, devices: std::ops::Range<usize>) {
        for member in &self.members[devices] {
            member.millis.store(1000, Relaxed);
            member.latency.set_slow(true);
        }
    }

    /// Stores and reads an object. Returns the time, and the copies that existed when the write was acknowledged.
    async fn put_and_get(&self) -> (Duration, usize) {
        let begun = Instant::now();
        let path = ObjectPath::new("a", "c", &self.written.fetch_add(1, Relaxed).to_string());
        let mut upload = self.store.upload(path.clone(), POLICY, false).with_own_etag();
        upload.write(content(1, SIZE)).await.unwrap();
        let staged = upload.finish().await.unwrap();
        let Layout::Extents(extents) = staged.layout.clone() else { panic!() };
        let mut copies = 0;
        for member in &self.members {
            let blocks = member.node.contents().await.blocks;
            copies += blocks.iter().filter(|(key, ..)| key.data == extents[0].data).count();
        }

        self.store.commit(staged, NewObject::default(), Precondition::None).await.unwrap();
        let object = self.store.open(&path, POLICY).await.unwrap();
        for range in [0..SIZE, 5..9] {
            let pieces: Vec<_> =
                object.read(range.start as u64..range.end as u64).try_collect().await.unwrap();
            assert!(pieces.concat() == content(1, SIZE)[range]);
        }
        (begun.elapsed(), copies)
    }

    /// Writes twice a second. Returns the last verdict.
    async fn work(&self, watch: &mut Watch, seconds: u64) -> Vec<String> {
        let mut reported = Vec::new();
        for _ in 0..seconds {
            self.put_and_get().await;
            self.put_and_get().await;
            sleep(TICK).await;
            reported = watch.tick(&self.store.current_map());
        }
        reported.into_iter().map(|slow| slow.node).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_device_is_avoided_and_reported_until_it_recovers() {
    let (site, mut watch) = (Site::new(6, Some("4+2")).await, Watch::default());
    assert!(site.work(&mut watch, 3).await.is_empty());

    site.members[2].millis.store(300, Relaxed);
    assert!(site.work(&mut watch, 3).await.is_empty());
    assert!(site.put_and_get().await.0 < QUICK);
    assert_eq!(site.work(&mut watch, REPORT_SPAN).await, ["n2"]);

    site.members[2].millis.store(1, Relaxed);
    assert!(site.work(&mut watch, 5).await.is_empty());
    assert_eq!(site.put_and_get().await.1, 6);
}

#[tokio::test(start_paused = true)]
async fn one_stall_and_a_store_that_is_slow_everywhere_are_not_reported() {
    let (site, mut watch) = (Site::new(6, Some("4+2")).await, Watch::default());
    site.members[2].millis.store(2000, Relaxed);
    site.work(&mut watch, 1).await;
    site.members[2].millis.store(1, Relaxed);
    for _ in 0..2 * REPORT_SPAN {
        assert!(site.work(&mut watch, 1).await.is_empty());
    }

    site.members.iter().for_each(|member| member.millis.store(300, Relaxed));
    assert!(site.work(&mut watch, 2 * REPORT_SPAN).await.is_empty());
    assert_eq!(site.put_and_get().await.1, 6);
}

#[tokio::test(start_paused = true)]
async fn slowness_never_takes_a_write_below_its_quorum() {
    for (devices, code, slow, copies, is_quick) in [
        (6, Some("4+2"), 1, 5, true),
        (6, Some("4+2"), 2, 5, false),
        (3, Some("2+1"), 1, 3, false),
        // Handoffs take the fragments.
        (4, Some("2+1"), 1, 3, true),
        (8, Some("4+2"), 2, 6, true),
        (3, None, 1, 2, true),
        (3, None, 2, 2, false),
    ] {
        let site = Site::new(devices, code).await;
        site.slow_down(0..slow);
        for _ in 0..20 {
            let (took, stored) = site.put_and_get().await;
            assert!(stored >= copies, "{code:?} on {devices} with {slow} slow: {stored}");
            assert_eq!(took < QUICK, is_quick, "{code:?} on {devices} with {slow} slow: {took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_a_slow_device_if_another_fails() {
    for (devices, code, copies) in [(6, Some("4+2"), 5), (3, None, 2)] {
        let site = Site::new(devices, code).await;
        site.slow_down(0..1);
        let _backlog: Vec<_> = (0..8).map(|_| site.members[0].latency.clone().begin(Access::Write)).collect();
        site.members[1].is_failing.store(true, Relaxed);

        assert_eq!(site.put_and_get().await.1, copies);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_device_gets_blocks_only_while_its_backlog_is_short() {
    for (devices, code) in [(6, Some("4+2")), (3, None)] {
        let site = Site::new(devices, code).await;
        site.slow_down(0..1);
        site.members[0].millis.store(100_000, Relaxed);
        for _ in 0..30 {
            site.put_and_get().await;
        }

        sleep(Duration::from_secs(200)).await;
        assert!((1..=8).contains(&site.members[0].node.contents().await.blocks.len()), "{code:?}");
    }
}
