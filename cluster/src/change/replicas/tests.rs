use kodiak_ring::{NewDevice, Ring, RingBuilder};

use super::*;
use crate::change::{Standings, apply, apply_around, is_growing, partitions_of, unsettled};
use crate::message::{DeviceRoom, NodeStatus};
use crate::testing::{self, NOW};
use crate::{BootId, Change, Mode, NewPolicy, Policy};

const POWER: u8 = 6;
/// Partitions of the account, container and object rings together.
const PARTITIONS: u64 = 3 << POWER;

fn ring_on_first_node(replicas: u16) -> RingFile {
    let mut ring = RingBuilder::new(POWER, f64::from(replicas), 0, 1).unwrap();
    for device in testing::devices(4) {
        ring.add_device(NewDevice::new(1, 1, "n1", &device.name)).unwrap();
    }
    ring.rebalance(0).unwrap();
    RingFile::of(&ring)
}

/// `n1` has four devices and one replica. The other members have not started.
fn single_replica(joining: u8) -> ClusterMap {
    let mut map = testing::map(1, joining, 4, POWER);
    let ring = ring_on_first_node(1);
    (map.accounts, map.containers, map.policies[0].ring) = (ring.clone(), ring.clone(), ring);
    (map.directory_replicas, map.policies[0].replicas) = (1, 1);
    map
}

fn count(replicas: u16, policies: &[&str]) -> ReplicaCount {
    ReplicaCount { replicas, policies: policies.iter().map(|name| (*name).to_owned()).collect() }
}

fn raised(map: &ClusterMap) -> ClusterMap {
    count(3, &[]).apply(map).unwrap().unwrap()
}

fn after(map: &ClusterMap, change: &Change) -> ClusterMap {
    apply(map, change, NOW).unwrap().unwrap()
}

fn objects(map: &ClusterMap) -> Ring {
    map.policies[0].ring.ring().unwrap()
}

fn assert_no_replica_moved(before: &ClusterMap, after: &ClusterMap) {
    let (old, new) = (objects(before), objects(after));
    for partition in old.all_partitions() {
        let stays = |device: &kodiak_ring::Device| new.primaries(partition).any(|it| it.id == device.id);
        assert!(old.primaries(partition).all(stays), "{partition:?}");
    }
}

/// Only the first device of `node` is still being backfilled.
fn backfilling(map: &ClusterMap, node: &str) -> Standings {
    let status = NodeStatus {
        name: node.into(),
        boot: BootId([0; 16]),
        epoch: map.epoch,
        placed: map.epoch,
        certificate_expires: 0,
        version: String::new(),
        devices: vec![DeviceRoom { name: "d1".into(), available: 50, total: 100, failed: false, missing: 1 }],
    };
    let mut standings = Standings::default();
    standings.is_up(map, node, &status);
    standings
}

#[test]
fn one_replica_becomes_two_before_it_becomes_three() {
    let one = raised(&single_replica(0));
    assert!(objects(&one).replicas() == 1 && unsettled(&one).unwrap() > 0);
    let two = after(&one, &Change::Settle);
    assert_eq!(objects(&two).replicas(), 2);
    assert_no_replica_moved(&one, &two);
    assert_eq!(apply_around(&two, &Change::Settle, NOW, &backfilling(&two, "n1")), Ok(None));
    let three = after(&two, &Change::Settle);
    assert_eq!(objects(&three).replicas(), 3);
    assert_no_replica_moved(&two, &three);
    assert_eq!(count(3, &[]).apply(&three), Ok(None));
}

#[test]
fn new_replicas_wait_for_admitted_nodes_and_the_first_node_keeps_its_own() {
    let one = raised(&single_replica(2));
    assert_eq!(apply(&one, &Change::Settle, NOW), Ok(None));
    let two = after(&one, &testing::present(2, 3));
    assert_eq!((objects(&two).replicas(), unsettled(&two)), (2, Ok(0)));
    let waiting =
        apply_around(&two, &testing::present(3, 3), NOW, &backfilling(&two, "n2")).unwrap().unwrap();
    assert_eq!((partitions_of(&waiting, "n3"), is_growing(&waiting)), (Ok(0), Ok(true)));
    let three = after(&waiting, &Change::Settle);
    for node in ["n1", "n2", "n3"] {
        assert_eq!(partitions_of(&three, node), Ok(PARTITIONS), "{node}");
    }
    assert_no_replica_moved(&one, &three);
    assert_eq!((unsettled(&three), is_growing(&three)), (Ok(0), Ok(false)));
}

#[test]
fn removing_a_node_that_never_started_ends_the_wait() {
    let map = after(&raised(&single_replica(1)), &Change::Remove { name: "n2".into(), force: false });
    assert_eq!(objects(&map).replicas(), 2);
}

fn with_policy(map: &ClusterMap, name: &str, replicas: u16) -> ClusterMap {
    let (name, protection) = (name.to_owned(), Protection::Replicated);
    let new = NewPolicy { name, protection, replicas, part_power: None, default: false, mode: Mode::Strict };
    after(map, &Change::AddPolicy(new))
}

/// As a standalone node has it: all fragments are on `n1`.
fn with_erasure_code(mut map: ClusterMap) -> ClusterMap {
    let protection = Protection::Erasure("2+1".parse().unwrap());
    let (name, ring) = ("cold".to_owned(), ring_on_first_node(3));
    map.policies.push(Policy { name, protection, replicas: 3, ring, ..map.policies[0].clone() });
    map
}

#[test]
fn only_the_selected_policies_change_and_none_is_reduced() {
    let map = with_erasure_code(with_policy(&with_policy(&single_replica(0), "scratch", 1), "four", 4));
    let counts = |count: ReplicaCount| {
        let next = count.apply(&map).map_err(|error| error.to_string())?.unwrap();
        Ok::<_, String>(next.rings().map(|(_, _, replicas)| replicas).collect::<Vec<_>>())
    };
    assert_eq!(counts(count(2, &[])), Ok(vec![3, 3, 3, 2, 4, 3]));
    assert_eq!(counts(count(4, &["GOLD"])), Ok(vec![4, 4, 4, 1, 4, 3]));
    let mut short = with_erasure_code(single_replica(0));
    assert!(count(3, &["cold"]).apply(&short).is_err(), "it would raise a policy that is not named");
    short.policies[0].replicas = 3;
    assert_eq!(count(3, &["cold"]).apply(&short).unwrap().unwrap().directory_replicas, 3);
    for (count, complaint) in [
        (count(2, &["four"]), "it has 4 replicas"),
        (count(4, &["cold"]), "erasure-coded"),
        (count(2, &["other"]), "no policy"),
        (count(0, &[]), "1 to 16"),
        (count(17, &[]), "1 to 16"),
    ] {
        assert!(counts(count).unwrap_err().contains(complaint), "{complaint}");
    }
    let error = count(2, &[]).apply(&testing::map(3, 0, 1, POWER)).unwrap_err();
    assert!(error.to_string().contains("cannot be reduced to 2"), "{error}");
}

#[test]
fn an_erasure_code_that_survives_no_node_only_keeps_its_devices() {
    let map = after(&with_erasure_code(single_replica(1)), &testing::present(2, 4));
    let map = after(&map, &Change::SetWeight { node: "n1".into(), device: "d1".into(), weight: 0 });
    let map = after(&map, &Change::Drain { name: "n2".into() });
    let drained = apply(&map, &Change::SetWeight { node: "n1".into(), device: "d2".into(), weight: 0 }, NOW);
    assert!(matches!(drained, Err(ChangeError::TooFewDevices { left: 2, replicas: 3 })), "{drained:?}");
}
