//! The tolerance that the commands print is true, for rings from the cluster's own changes and before any repair.

mod host;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_cluster::change::{apply, unsettled};
use kodiak_cluster::{Change, ClusterMap, DiskId, MemberDevice, Mode, NewPolicy};
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, Store, StoreError};
use kodiak_storage_api::{
    Clock, ErasureCode, ListQuery, ObjectPath, Placement, PolicyIndex, Protection, Tolerance,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::plane::operator;
use host::{Conditions, Disk, Host};

const CODED: PolicyIndex = PolicyIndex(1);

/// Joins nodes with these numbers of devices one by one, and adds the code as soon as it fits. The rings settle last.
fn grow(devices: &[usize], code: ErasureCode, random: &mut StdRng) -> Placement {
    let mut map = operator::found(devices.len(), 0, 3, Protection::Replicated);
    let change = |map: &mut ClusterMap, change| {
        apply(map, &change, 0).expect("a change").map(|next| *map = next).is_some()
    };
    let zones = random.random_range(1..=devices.len() as u32);
    for (node, count) in devices.iter().enumerate() {
        map.members[node].zone = node as u32 % zones;
        let device = |it: usize| MemberDevice {
            name: it.to_string(),
            disk: DiskId([0; 16]),
            weight: random.random_range(1..5) * 1000,
        };
        let (name, address) = (format!("n{node}"), map.members[node].address);
        change(&mut map, Change::Present { name, address, devices: (0..*count).map(device).collect() });
        if map.policies.len() == 1 && devices[..=node].iter().sum::<usize>() >= code.fragments() {
            let (name, protection, mode) = ("coded".into(), Protection::Erasure(code), Mode::Strict);
            change(
                &mut map,
                Change::AddPolicy(NewPolicy {
                    name,
                    protection,
                    replicas: 0,
                    part_power: Some(6),
                    default: true,
                    mode,
                }),
            );
        }
    }
    while change(&mut map, Change::Settle) {}
    assert_eq!(unsettled(&map), Ok(0), "{code} on {devices:?}");
    operator::rings(&map)
}

fn random_layout(random: &mut StdRng) -> (Vec<usize>, ErasureCode) {
    loop {
        let code = ["2+1", "3+1", "2+2", "3+2", "4+2", "4+2", "6+2", "4+3"].choose(random).expect("a code");
        let code: ErasureCode = code.parse().expect("a code");
        let nodes = random.random_range(1..=7);
        let devices: Vec<usize> = (0..nodes).map(|_| random.random_range(1..=14 / nodes)).collect();
        if devices.iter().sum::<usize>() >= code.fragments() {
            return (devices, code);
        }
    }
}

fn subsets<T: Clone>(items: &[T], size: usize) -> Vec<Vec<T>> {
    let masks = (0u32..1 << items.len()).filter(|mask| mask.count_ones() as usize == size);
    masks
        .map(|mask| {
            (0..items.len()).filter(|bit| mask >> bit & 1 == 1).map(|bit| items[bit].clone()).collect()
        })
        .collect()
}

struct Cluster {
    placement: Placement,
    hosts: Vec<Arc<Host>>,
    conditions: Arc<Mutex<Conditions>>,
    clock: Arc<Clock>,
    /// Each write has its own account, so that no earlier read has repaired any of it.
    account: usize,
}

impl Cluster {
    fn new(devices: &[usize], code: ErasureCode, mut random: StdRng) -> Cluster {
        let (placement, clock) = (grow(devices, code, &mut random), Arc::new(Clock::system(1)));
        let conditions =
            Arc::new(Mutex::new(Conditions { random, dead: Vec::new(), hung: Vec::new(), generation: 0 }));
        let hosts = devices
            .iter()
            .enumerate()
            .map(|(node, count)| Host::new(node, *count, &clock, &conditions))
            .collect();
        Cluster { placement, hosts, conditions, clock, account: 0 }
    }

    fn four_and_two(devices: &[usize]) -> Cluster {
        Cluster::new(devices, "4+2".parse().expect("a code"), StdRng::seed_from_u64(1))
    }

    /// A proxy with empty caches, after these disks have died.
    fn proxy(&self, dead: &[Disk]) -> SharedStore {
        self.conditions.lock().dead = dead.to_vec();
        let nodes = self
            .hosts
            .iter()
            .enumerate()
            .map(|(node, host)| (format!("n{node}"), host.clone() as _))
            .collect();
        Store::new(self.placement.clone(), &nodes, self.clock.clone()).expect("a store")
    }

    fn object(&self) -> (ObjectPath, Bytes) {
        let content = (0..17_001).map(|at| ((at + self.account) % 251) as u8).collect();
        (ObjectPath::new(&format!("a{}", self.account), "c", "o"), content)
    }

    /// Whatever has not reached its device by the acknowledgement is lost.
    async fn write(&mut self, dead: &[Disk]) -> Result<(), StoreError> {
        self.account += 1;
        let (store, (path, content)) = (self.proxy(dead), self.object());
        store.create_container(path.account(), "c", CODED, Vec::new()).await?;
        let mut upload = store.upload(path, CODED, false);
        upload.write(content).await?;
        let staged = upload.finish().await?;
        self.conditions.lock().generation += 1;
        store.commit(staged, NewObject::default(), Precondition::None).await?;
        self.conditions.lock().generation += 1;
        Ok(())
    }

    async fn read(&self, dead: &[Disk]) -> Result<(), StoreError> {
        let (store, (path, content)) = (self.proxy(dead), self.object());
        let all = || ListQuery { limit: 9, ..ListQuery::default() };
        assert_eq!(store.list_containers(path.account(), all()).await?.entries.len(), 1);
        assert_eq!(store.list_objects(path.account(), "c", all()).await?.entries.len(), 1);
        for range in [0..content.len(), 4000..5000] {
            let stream = store.open(&path, CODED).await?.read(range.start as u64..range.end as u64);
            assert!(stream.try_collect::<Vec<_>>().await?.concat() == content[range]);
        }
        Ok(())
    }

    fn disks_by_node(&self) -> Vec<Vec<Disk>> {
        self.hosts
            .iter()
            .enumerate()
            .map(|(node, host)| (0..host.devices.len()).map(|it| (node, it)).collect())
            .collect()
    }

    async fn fragments_by_node(&self) -> Vec<usize> {
        let mut counts = vec![0; self.hosts.len()];
        for (node, device) in self.disks_by_node().concat() {
            let blocks = self.hosts[node].devices[device].contents().await.blocks;
            let own = blocks.iter().filter(|(_, info, _)| info.owner == self.object().0).count();
            assert!(own <= 1, "fragments share a disk");
            counts[node] += own;
        }
        counts
    }
}

fn seeds(quick: u64) -> std::ops::Range<u64> {
    0..if std::env::var_os("KODIAK_LONG_TESTS").is_some() { 10 * quick } else { quick }
}

#[tokio::test(start_paused = true)]
async fn every_tolerated_set_of_failures_leaves_acknowledged_writes_readable() {
    for seed in seeds(16) {
        let mut random = StdRng::seed_from_u64(seed);
        let (devices, code) = random_layout(&mut random);
        let mut cluster = Cluster::new(&devices, code, random.fork());
        let tolerance = cluster.placement.tolerance(&cluster.placement.objects[1]);
        assert_eq!(tolerance.disks, (code.record_replicas() - 1) / 2, "{code} on {devices:?}");
        let nodes = cluster.disks_by_node();
        let disks: Vec<Vec<Disk>> = nodes.concat().into_iter().map(|disk| vec![disk]).collect();
        for mut failures in [subsets(&disks, tolerance.disks), subsets(&nodes, tolerance.nodes)].concat() {
            failures.shuffle(&mut random);
            for earlier in 0..=failures.len() {
                let case =
                    format!("seed {seed}: {code} on {devices:?}, {earlier} of {failures:?} before the write");
                match cluster.write(&failures[..earlier].concat()).await {
                    Ok(()) => assert_eq!(cluster.read(&failures.concat()).await, Ok(()), "{case}"),
                    Err(error) => assert!(earlier > 1, "{case}: {error}"),
                }
            }
        }
    }
}

#[test]
fn a_grown_cluster_survives_as_many_nodes_as_its_devices_allow() {
    for seed in seeds(200) {
        let mut random = StdRng::seed_from_u64(seed);
        let (devices, code) = random_layout(&mut random);
        let mut even = vec![0; devices.len()];
        for _ in 0..code.fragments() {
            let emptiest =
                (0..devices.len()).filter(|node| even[*node] < devices[*node]).min_by_key(|node| even[*node]);
            even[emptiest.expect("a free device")] += 1;
        }
        let needed = code.fragments() - (code.record_replicas() - 1) / 2;
        let placement = grow(&devices, code, &mut random);
        let nodes = placement.tolerance(&placement.objects[1]).nodes;
        assert_eq!(nodes, Tolerance::of_spread(even, needed).nodes, "seed {seed}: {code} on {devices:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn handoffs_keep_the_fragments_spread_and_readers_find_them() {
    let mut cluster = Cluster::four_and_two(&[4, 4, 4]);
    let nodes = cluster.disks_by_node();
    for disk in nodes.concat() {
        cluster.write(&[disk]).await.expect("a write");
        assert_eq!(cluster.fragments_by_node().await, [2, 2, 2]);
    }
    cluster.write(&nodes[0]).await.expect("a write");
    assert_eq!(cluster.fragments_by_node().await, [0, 3, 3]);
    let (store, (path, content)) = (cluster.proxy(&nodes[0]), cluster.object());
    for dead in subsets(&nodes[1..].concat(), 2) {
        cluster.conditions.lock().dead = nodes[0].clone();
        let object = store.open(&path, CODED).await.expect("a record");
        cluster.conditions.lock().dead.extend(dead);
        let read = object.read(0..content.len() as u64).try_collect::<Vec<_>>().await;
        assert!(read.expect("four fragments").concat() == content);
    }
}

#[tokio::test(start_paused = true)]
async fn without_spares_a_write_outlasts_one_hung_disk_but_not_two_dead_ones_or_a_full_one() {
    let mut cluster = Cluster::four_and_two(&[6]);
    assert!(matches!(cluster.write(&[(0, 0), (0, 1)]).await, Err(StoreError::Unavailable(_))));
    cluster.conditions.lock().hung = vec![(0, 2)];
    let written = tokio::time::timeout(Duration::from_secs(10), cluster.write(&[])).await;
    assert_eq!((written, cluster.fragments_by_node().await), (Ok(Ok(())), vec![5]));
    cluster.conditions.lock().hung.clear();
    cluster.hosts[0].devices[3].set_full(true).await;
    assert_eq!(cluster.write(&[]).await, Err(StoreError::Full));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_only_slow_gets_its_fragments_before_the_acknowledgement() {
    for devices in [2, 4] {
        let mut cluster = Cluster::four_and_two(&[devices; 3]);
        cluster.conditions.lock().hung = cluster.disks_by_node().remove(0);
        cluster.write(&[]).await.expect("a write");
        assert_eq!(cluster.fragments_by_node().await, [2, 2, 2]);
    }
}
