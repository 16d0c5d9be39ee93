use kodiak_ring::{PlacementKey, Ring};
use kodiak_storage_api::{Mode, Placement, Protection};

use super::*;
use crate::Change;
use crate::change::{ReplicaCount, apply};
use crate::testing::{self, NOW};

/// `d1` of each node is an SSD. The metadata goes to the SSDs, and every policy to the other devices.
fn separation(map: &ClusterMap) -> ClassChange {
    let class = |is_fast| Some(if is_fast { "ssd" } else { "hdd" }.to_owned());
    let mut change = ClassChange::default();
    for member in &map.members {
        let devices = member.devices.iter().map(|it| (it.name.clone(), class(it.name == "d1")));
        change.devices.insert(member.name.clone(), devices.collect());
    }
    change.rings.extend((0..map.rings().count()).map(|position| (position, class(position < 2))));
    change
}

/// The map, and each one that the cluster then proposes by itself.
fn steps(map: ClusterMap) -> Vec<ClusterMap> {
    std::iter::successors(Some(map), |map| apply(map, &Change::Settle, NOW).unwrap()).collect()
}

fn settled(map: ClusterMap) -> ClusterMap {
    steps(map).pop().unwrap()
}

fn begin_separation(map: &ClusterMap) -> ClusterMap {
    separation(map).apply(map, NOW, &Standings::default()).unwrap().unwrap()
}

fn placement(map: &ClusterMap) -> Placement {
    map.placement(PlacementKey::new([0; 32])).unwrap()
}

fn erasure(code: &str) -> NewPolicy {
    let protection = Protection::Erasure(code.parse().unwrap());
    NewPolicy {
        name: "cold".into(),
        protection,
        replicas: 0,
        part_power: None,
        default: false,
        mode: Mode::Strict,
    }
}

fn assert_safe_step(before: &Placement, after: &Placement) {
    for (old, new) in before.rings().zip(after.rings()) {
        for partition in old.all_partitions() {
            let pairs = old.primaries(partition).zip(new.primaries(partition));
            assert!(pairs.filter(|(old, new)| old.id != new.id).count() <= 1);
        }
    }
    for (old, new) in before.objects.iter().zip(&after.objects) {
        assert!(after.tolerance(new).nodes >= before.tolerance(old).nodes, "{}", new.name);
        assert_eq!(after.tolerance(new).disks, before.tolerance(old).disks);
    }
}

#[test]
fn data_reaches_its_class_one_replica_at_a_time_and_never_survives_less() {
    for (nodes, devices, code) in [(3, 2, "2+1"), (3, 4, "2+1"), (4, 3, "3+1"), (5, 3, "4+2"), (7, 2, "4+2")]
    {
        let map = settled(testing::map(nodes, 0, devices, 7));
        let map = settled(apply(&map, &Change::AddPolicy(erasure(code)), NOW).unwrap().unwrap());

        let mut before = placement(&map);
        for after in steps(begin_separation(&map)).iter().map(placement) {
            assert_safe_step(&before, &after);
            before = after;
        }
        assert_eq!(before.rings().map(Ring::outside_class).sum::<usize>(), 0, "{nodes} nodes");
    }
}

#[test]
fn a_class_keeps_enough_devices_for_its_rings() {
    let small = settled(testing::map(2, 0, 3, 5));
    let map = settled(begin_separation(&settled(testing::map(3, 0, 3, 5))));
    let refusals = [
        separation(&small).apply(&small, NOW, &Standings::default()),
        apply(&map, &Change::Drain { name: "n1".into() }, NOW),
        apply(&map, &Change::RemoveDevice { node: "n1".into(), device: "d1".into() }, NOW),
        apply(&map, &Change::SetWeight { node: "n1".into(), device: "d1".into(), weight: 0 }, NOW),
        apply(&map, &Change::AddPolicy(erasure("3+1").on_class("ssd")), NOW),
        // Its metadata needs five replicas.
        apply(&map, &Change::AddPolicy(erasure("4+2").on_class("hdd")), NOW),
        ReplicaCount { replicas: 5, policies: Vec::new() }.apply(&map),
    ];
    for refusal in refusals {
        let message = refusal.unwrap_err().to_string();
        assert!(message.contains("devices of class ssd"), "{message}");
    }
}

#[test]
fn a_replacement_takes_over_each_class_in_the_change_that_gives_up_the_old_node() {
    let map = settled(begin_separation(&settled(testing::map(3, 1, 2, 5))));
    let map = apply(&map, &Change::Replace { old: "n3".into(), new: "n4".into() }, NOW).unwrap().unwrap();
    let mut devices = testing::devices(2);
    devices[0].name = join_class("d1", "ssd");
    devices[1].name = join_class("d2", "hdd");
    let present = Change::Present { name: "n4".into(), address: testing::address(4), devices };

    let map = apply(&map, &present, NOW).unwrap().unwrap();

    assert_eq!(ClusterMap::decode(&map.encode().unwrap()).unwrap(), map);
    assert!(map.member("n3").is_none());
    assert!(placement(&map).rings().all(|ring| ring.replicas() == 3 && ring.outside_class() == 0));
    assert_eq!(apply(&map, &present, NOW).unwrap(), None);
}
