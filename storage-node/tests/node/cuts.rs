//! Three replicas grow to five and are cut back to three. No replica votes before it has every acknowledged write.

use std::collections::BTreeMap;

use bytes::Bytes;
use kodiak_ring::NewDevice;
use kodiak_storage_api::{Assignment, Begins, DeviceIndex, ListQuery, Share, StorageNode, Tree, WorkKind};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::cluster::{Cluster, TREES};

const DEVICE: DeviceIndex = DeviceIndex(0);
const ALL: [usize; 5] = [0, 1, 2, 3, 4];
const KEPT: [usize; 3] = [0, 1, 2];
const DROPPED: [usize; 2] = [3, 4];

/// The acknowledged content of each key. `None` is a delete.
type Expected = BTreeMap<String, Option<Bytes>>;

/// Five complete replicas, in which each last write has reached only a majority.
async fn raised(random: &mut StdRng) -> (Cluster, Expected) {
    let mut cluster = Cluster::new(ALL.len());
    cluster.change(|ring| {
        for node in DROPPED {
            ring.add_device(NewDevice::new(0, 0, &format!("n{node}"), "d1")).unwrap();
        }
        ring.set_replicas(5.0).unwrap();
    });
    ALL.into_iter().for_each(|node| cluster.assign(node, Begins::Whole));
    cluster.create("a/c", &ALL).await;

    let mut expected = Expected::new();
    for number in 0..12 {
        let name = format!("a/c/{number}");
        if number % 3 > 0 {
            cluster.write(&name, Some(b"old"), &ALL).await;
        }

        // A creation, an overwrite and a delete are each on one kept replica and the dropped ones.
        let mut writers = [number % KEPT.len(), 3, 4];
        if number >= 3 {
            let mut nodes = ALL;
            nodes.shuffle(random);
            writers.copy_from_slice(&nodes[..3]);
        }
        let content = (number % 3 < 2).then(|| Bytes::from(format!("new {number}")));
        assert_eq!(cluster.write(&name, content.as_deref(), &writers).await.1, [true; 3]);
        expected.insert(name, content);
    }
    (cluster, expected)
}

/// Gives a node the smaller rings, with a cut at `epoch` if there is one.
fn adopt(cluster: &Cluster, node: usize, epoch: Option<u64>) {
    begin_adoption(cluster, node, epoch);
    cluster.nodes[node].confirm_cuts();
}

fn begin_adoption(cluster: &Cluster, node: usize, epoch: Option<u64>) {
    let assignment = |tree: Tree| {
        let mut partitions: Vec<_> = cluster.map.partitions(tree).unwrap().collect();
        let power = partitions[0].power();
        partitions.retain(|_| KEPT.contains(&node));
        Assignment { tree, power, partitions, begins: Begins::Lacking, alone: false }
    };
    let cuts: Vec<_> = epoch.iter().flat_map(|epoch| TREES.map(|tree| (tree, *epoch))).collect();
    cluster.nodes[node].adopt_with_cuts(DEVICE, &TREES.map(assignment), &cuts).unwrap();
}

/// The reads and listings in which a kept replica votes for something else than was acknowledged.
async fn wrong_votes(cluster: &Cluster, expected: &Expected) -> Vec<String> {
    let live = expected.iter().filter(|(_, content)| content.is_some());
    let names: Vec<&str> = live.map(|(name, _)| name.trim_start_matches("a/c/")).collect();

    let mut wrong = Vec::new();
    for node in KEPT {
        for (name, content) in expected {
            let read = cluster.read(node, name).await;
            if read != Err(Share::no_vote()) && read.as_ref() != Ok(content) {
                wrong.push(format!("node {node} reads {name} as {read:?}"));
            }
        }

        let query = ListQuery { limit: 100, ..ListQuery::default() };
        match cluster.nodes[node].list_rows(DEVICE, cluster.map.container("a/c"), query).await {
            Ok(page) if page.entries.iter().map(|entry| entry.name()).eq(names.iter().copied()) => {}
            Err(error) if error == Share::no_vote() => {}
            listed => wrong.push(format!("node {node} lists {listed:?}")),
        }
    }
    wrong
}

/// A device keeps a container until a worker has reported its totals to the account.
async fn report_totals(cluster: &Cluster, node: usize) {
    let node = &cluster.nodes[node];
    let work = node.next_work(DEVICE, WorkKind::Totals, 0, 10).await.unwrap();
    let ids = work.into_iter().map(|item| item.id).collect();
    node.finish_work(DEVICE, WorkKind::Totals, ids).await.unwrap();
}

async fn is_complete(cluster: &Cluster, node: usize) -> bool {
    cluster.nodes[node].missing(DEVICE).await.unwrap().is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_replica_votes_without_a_write_that_the_larger_ring_acknowledged() {
    for seed in 0..4 {
        let random = &mut StdRng::seed_from_u64(seed);
        let (mut cluster, expected) = raised(random).await;
        cluster.truncate(KEPT.len());
        ALL.into_iter().for_each(|node| adopt(&cluster, node, Some(7)));

        for _ in 0..3 {
            let mut nodes = ALL;
            nodes.shuffle(random);
            for node in nodes {
                if random.random_ratio(1, 5) {
                    cluster.restart(node, |_| {});
                    adopt(&cluster, node, Some(7));
                }
                assert_eq!(wrong_votes(&cluster, &expected).await, [""; 0], "seed {seed}");
                report_totals(&cluster, node).await;
                cluster.pass(&[node]).await;
            }
        }

        assert_eq!(wrong_votes(&cluster, &expected).await, [""; 0], "seed {seed}");
        for node in KEPT {
            assert!(is_complete(&cluster, node).await, "seed {seed}: node {node} has no vote");
        }
        for node in DROPPED {
            assert!(cluster.empty(node).await, "seed {seed}: node {node} keeps its copies");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_cut_a_majority_misses_a_write_and_a_delete() {
    let (mut cluster, expected) = raised(&mut StdRng::seed_from_u64(0)).await;
    cluster.truncate(KEPT.len());
    ALL.into_iter().for_each(|node| adopt(&cluster, node, None));

    assert!(!wrong_votes(&cluster, &expected).await.is_empty());
    for node in [1, 2] {
        assert_eq!(cluster.read(node, "a/c/0").await, Ok(None));
    }
    for node in [0, 1] {
        assert_eq!(cluster.read(node, "a/c/2").await.unwrap().unwrap(), "old");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_gives_up_its_votes_once_for_each_cut_even_if_it_was_down() {
    let (mut cluster, _) = raised(&mut StdRng::seed_from_u64(0)).await;
    cluster.truncate(KEPT.len());
    cluster.restart(0, |_| {});
    ALL.into_iter().for_each(|node| adopt(&cluster, node, Some(7)));
    assert!(!is_complete(&cluster, 0).await);

    cluster.pass(&[0, 0]).await;
    cluster.restart(0, |_| {});
    adopt(&cluster, 0, Some(7));
    assert!(is_complete(&cluster, 0).await);

    adopt(&cluster, 0, Some(9));
    assert!(!is_complete(&cluster, 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vote_that_returns_before_the_node_has_switched_maps_is_given_up_again() {
    let (mut cluster, _) = raised(&mut StdRng::seed_from_u64(0)).await;
    cluster.truncate(KEPT.len());
    ALL.into_iter().for_each(|node| begin_adoption(&cluster, node, Some(7)));
    cluster.pass(&[0, 0]).await;
    assert!(is_complete(&cluster, 0).await);

    adopt(&cluster, 0, Some(7));
    assert!(!is_complete(&cluster, 0).await);
}
