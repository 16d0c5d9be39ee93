use kodiak_ring::PlacementKey;
use kodiak_storage_api::{Partition, Placement, Tree};

use super::*;
use crate::change::{ClassChange, ReplicaCount, Standings, apply};
use crate::testing::{self, NOW};
use crate::{Change, NewPolicy, PolicyUpdate};

fn with_code(map: &ClusterMap, name: &str, code: &str) -> ClusterMap {
    let new = NewPolicy {
        name: name.into(),
        protection: Protection::Erasure(code.parse().unwrap()),
        replicas: 0,
        part_power: None,
        default: false,
        mode: Mode::Strict,
    };
    settled(apply(map, &Change::AddPolicy(new), NOW).unwrap().unwrap())
}

/// Three nodes with two devices each. The policies are `first`, with this code, and `cold`, with 4+2.
fn capped(code: &str) -> ClusterMap {
    let mut map = with_code(&testing::map(3, 0, 2, 5), "first", code);
    map.policies.remove(0);
    with_code(&map, "cold", "4+2")
}

fn settled(map: ClusterMap) -> ClusterMap {
    std::iter::successors(Some(map), |map| apply(map, &Change::Settle, NOW).unwrap()).last().unwrap()
}

fn count(replicas: u16, policy: &str) -> RecordCount {
    RecordCount::new(replicas, vec![policy.to_owned()])
}

fn raised(map: &ClusterMap, replicas: u16, policy: &str) -> ClusterMap {
    let next = count(replicas, policy).apply(map).unwrap().unwrap();
    ClusterMap::decode(&next.encode().unwrap()).unwrap()
}

fn placement(map: &ClusterMap) -> Placement {
    map.placement(PlacementKey::new([0; 32])).unwrap()
}

/// Every tree's partitions on every device.
fn assignments(map: &ClusterMap) -> Vec<(Tree, Vec<Partition>)> {
    let placement = placement(map);
    let devices = placement.accounts.devices();
    let all = devices.flat_map(|device| placement.assignments(&device.node, &device.name, |_| true));
    all.map(|assignment| (assignment.tree, assignment.partitions)).collect()
}

fn survives(map: &ClusterMap, policy: usize) -> (usize, usize) {
    let placement = placement(map);
    let tolerance = placement.tolerance(&placement.objects[policy]);
    (tolerance.disks, tolerance.nodes)
}

#[test]
fn creating_a_record_ring_changes_no_assignment() {
    for code in ["2+1", "4+1", "2+2"] {
        let before = capped(code);
        let after = raised(&before, 5, "first");
        assert!(after.has_record_rings());
        assert_eq!(assignments(&after), assignments(&before), "{code}");
        assert_eq!(count(5, "FIRST").apply(&after), Ok(None));
    }
}

#[test]
fn raised_records_no_longer_cap_a_later_policy_and_the_blocks_stay() {
    for code in ["2+1", "4+1"] {
        let before = capped(code);
        assert_eq!(survives(&before, 1).0, 1);

        let after = settled(raised(&before, 5, "first"));
        assert_eq!(survives(&after, 1), (2, 1), "{code}");
        assert_eq!(survives(&after, 0).0, 1);
        for ((tree, old), (_, new)) in assignments(&before).into_iter().zip(assignments(&after)) {
            assert!(!matches!(tree, Tree::Blocks(_)) || old == new, "{tree:?}");
        }
    }
}

#[test]
fn a_code_raises_the_blocks_of_the_first_policy_only_if_they_survive_less() {
    for (code, expected) in [("4+2", &[5, 5, 3, 6, 5][..]), ("4+3", &[7, 7, 7, 7]), ("2+1", &[3, 3, 3, 3])] {
        let map = with_code(&testing::map(3, 0, 3, 5), "cold", code);
        assert_eq!(Vec::from_iter(placement(&map).rings().map(|ring| ring.replicas())), expected, "{code}");
        assert!(survives(&map, 0).0 >= survives(&map, 1).0, "{code}");
    }
}

#[test]
fn records_that_have_enough_replicas_get_no_ring() {
    let map = capped("2+1");
    assert_eq!(count(3, "first").apply(&map), Ok(None));
    assert_eq!(count(5, "cold").apply(&map), Ok(None));
}

#[test]
fn a_record_ring_is_not_a_policy() {
    let map = raised(&capped("2+1"), 5, "first");
    let name = map.policies[2].name.clone();
    let unknown = Err(ChangeError::NoPolicy { name: name.clone() });
    let update = PolicyUpdate { default: true, ..PolicyUpdate::default() };

    assert_eq!(apply(&map, &Change::SetPolicy { name: name.clone(), update }, NOW), unknown);
    assert_eq!(count(6, &name).apply(&map), unknown);
    assert_eq!(ReplicaCount { replicas: 6, policies: vec![name.clone()] }.apply(&map), unknown);
    assert!(placement(&map).find_policy(&name).is_none());
    assert_eq!(map.rings().last().unwrap().0, "record (first)");

    let as_default = ClusterMap { default_policy: 2, ..map };
    assert!(ClusterMap::decode(&as_default.encode().unwrap()).is_err());
}

#[test]
fn the_records_of_a_replicated_policy_keep_up_with_its_blocks() {
    let map = settled(raised(&testing::map(3, 0, 2, 5), 5, "gold"));
    let replicas = |map: &ClusterMap| Vec::from_iter(placement(map).rings().map(|ring| ring.replicas()));
    assert_eq!(replicas(&map), [5, 5, 3, 5]);

    let map = ReplicaCount { replicas: 6, policies: Vec::new() }.apply(&map).unwrap().unwrap();
    assert_eq!(replicas(&settled(map)), [6, 6, 6, 6]);
}

#[test]
fn a_record_ring_follows_the_class_of_its_policy() {
    let map = settled(raised(&capped("2+1"), 5, "first"));
    let limit = |map: &ClusterMap, class: Option<&str>, of_d1: &str| {
        let mut change = ClassChange::default();
        for member in &map.members {
            let classes = [("d1".into(), Some(of_d1.into())), ("d2".into(), Some("hdd".into()))];
            change.devices.insert(member.name.clone(), classes.into());
        }
        change.rings.insert(2, class.map(str::to_owned));
        change.apply(map, NOW, &Standings::default()).map(Option::unwrap)
    };

    let error = limit(&map, Some("hdd"), "ssd").unwrap_err().to_string();
    assert!(error.contains("needs 5 devices of class hdd"), "{error}");

    let limited = limit(&map, Some("hdd"), "hdd").unwrap();
    assert_eq!(placement(&limited).objects[2].ring.classes().limit(), Some("hdd"));

    let cleared = limit(&limited, None, "hdd").unwrap();
    assert_eq!(placement(&cleared).objects[2].ring.classes().limit(), None);
    assert_eq!(cleared.policies[2].records_of(), Some(0));
}
