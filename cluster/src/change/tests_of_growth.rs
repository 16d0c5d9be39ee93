//! Machines of any size come and go while others are away or being filled.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::message::{DeviceRoom, NodeStatus};
use crate::testing::{self, NOW};
use crate::{BootId, MemberState};

/// What is wrong with the first device of a machine, or with all of it.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Trouble {
    None,
    Filling,
    Full,
    Failed,
    Away,
}

fn standings(map: &ClusterMap, troubles: &[(&str, Trouble)]) -> Standings {
    let mut standings = Standings::default();
    for &(name, trouble) in troubles {
        if trouble == Trouble::Away {
            standings.is_away(map, name, format!("{name} is away"));
            continue;
        }
        let (failed, missing) =
            (trouble == Trouble::Failed, usize::from(matches!(trouble, Trouble::Filling | Trouble::Full)));
        let available = if trouble == Trouble::Full { 1 } else { 50 };
        let status = NodeStatus {
            name: name.into(),
            boot: BootId([0; 16]),
            epoch: map.epoch,
            placed: map.epoch,
            certificate_expires: 0,
            version: String::new(),
            devices: vec![DeviceRoom { name: "d1".into(), available, total: 100, failed, missing }],
        };
        standings.is_up(map, name, &status);
    }
    standings
}

fn change(
    map: &ClusterMap,
    change: &Change,
    troubles: &[(&str, Trouble)],
) -> Result<ClusterMap, ChangeError> {
    Ok(apply_around(map, change, NOW, &standings(map, troubles))?.unwrap_or_else(|| map.clone()))
}

/// The map that the cluster comes to by itself.
fn settled(mut map: ClusterMap) -> ClusterMap {
    while let Some(next) = apply(&map, &Change::Settle, NOW).unwrap() {
        map = next;
    }
    map
}

/// Partitions of all rings that are on fewer than three machines.
fn at_risk(map: &ClusterMap) -> usize {
    let of = |ring: kodiak_ring::Ring| {
        let machines = |partition| ring.primaries(partition).map(|d| &d.node).collect::<BTreeSet<_>>().len();
        ring.all_partitions().filter(|partition| machines(*partition) < 3).count()
    };
    map.rings().map(|(_, file, _)| of(file.ring().unwrap())).sum()
}

fn remove_device(node: &str) -> Change {
    Change::RemoveDevice { node: node.into(), device: "d1".into() }
}

/// A machine that joins: its zone, what its devices weigh, and which other one is in what trouble meanwhile.
fn machines() -> impl Strategy<Value = (u32, Vec<u64>, Option<(u8, Trouble)>)> {
    let weights = prop::collection::vec(prop_oneof![Just(100_000), 10_000..2_000_000u64], 1..5);
    let trouble = (1..6u8, prop_oneof![Just(Trouble::Filling), Just(Trouble::Away)]);
    (1..4u32, weights, prop::option::of(trouble))
}

proptest! {
    #[test]
    fn machines_of_any_size_end_with_at_most_one_replica_of_a_partition_each(
        devices in 1..5usize, power in 6..10u8, joining in prop::collection::vec(machines(), 2..6),
    ) {
        let mut map = testing::map(1, joining.len() as u8, devices, power);
        for (number, (zone, weights, trouble)) in (2..).zip(joining) {
            let (name, mut devices) = (format!("n{number}"), testing::devices(weights.len()));
            devices.iter_mut().zip(weights).for_each(|(device, weight)| device.weight = weight);
            map.member_mut(&name).unwrap().zone = zone;
            let trouble = trouble.map(|(other, trouble)| (format!("n{other}"), trouble));
            let troubles: Vec<_> = trouble.iter().map(|(name, trouble)| (name.as_str(), *trouble)).collect();
            let present = Change::Present { name, address: testing::address(number), devices };
            map = change(&map, &present, &troubles).unwrap();
        }
        let map = settled(map);
        prop_assert_eq!((at_risk(&map), unsettled(&map).unwrap()), (0, 0));
    }
}

#[test]
fn a_ring_that_went_by_weights_alone_is_spread_by_itself() {
    let mut map = settled(change(&testing::map(2, 1, 2, 8), &testing::present(3, 4), &[]).unwrap());
    let mut ring = map.policies[0].ring.builder().unwrap();
    ring.set_overload(0.0).unwrap();
    ring.rebalance(u32::MAX).unwrap();
    map.policies[0].ring = crate::RingFile::of(&ring);
    assert_eq!(at_risk(&map), 128, "a machine of twice the size has two replicas of half of the partitions");
    assert_eq!(at_risk(&settled(map)), 0);
}

#[test]
fn zones_stay_apart_whatever_they_weigh_and_an_older_ring_waits_for_a_rebalance() {
    let in_two_zones = |map: &ClusterMap| {
        let ring = map.policies[0].ring.ring().unwrap();
        let zones = |partition| BTreeSet::from_iter(ring.primaries(partition).map(|it| it.zone)).len();
        ring.all_partitions().filter(|partition| zones(*partition) < 3).count()
    };
    let mut map = testing::map(3, 2, 1, 8);
    for (number, zone) in [(4, 1), (5, 2)] {
        map.member_mut(&format!("n{number}")).unwrap().zone = zone;
        map = settled(change(&map, &testing::present(number, 1), &[]).unwrap());
    }
    assert_eq!(in_two_zones(&map), 0);

    let mut ring = map.policies[0].ring.builder().unwrap();
    ring.set_overload(0.0).unwrap();
    ring.rebalance(u32::MAX).unwrap();
    map.policies[0].ring = crate::RingFile::of(&ring);
    assert!(in_two_zones(&settled(map.clone())) > 0);
    assert_eq!(in_two_zones(&settled(change(&map, &Change::Rebalance, &[]).unwrap())), 0);
}

#[test]
fn a_drained_machine_stays_until_the_others_have_what_it_had() {
    let map = change(&testing::map(4, 1, 1, 6), &Change::Drain { name: "n4".into() }, &[]).unwrap();
    let remove = |name: &str, force| Change::Remove { name: name.into(), force };
    for trouble in [Trouble::Filling, Trouble::Away] {
        let refused = change(&map, &remove("n4", false), &[("n2", trouble)]).unwrap_err();
        assert!(matches!(refused, ChangeError::StillCopied { .. }), "{refused}");
        change(&map, &remove("n4", true), &[("n2", trouble)]).unwrap();
        change(&map, &remove("n5", false), &[("n2", trouble)]).expect("it has never been up");
    }
    change(&map, &remove("n4", false), &[]).unwrap();
}

#[test]
fn a_device_that_has_failed_leaves_while_others_wait_for_it_to_be_filled() {
    let (map, filling) = (testing::map(3, 0, 2, 6), ("n2", Trouble::Filling));
    let refused = change(&map, &remove_device("n1"), &[filling]).unwrap_err();
    assert!(matches!(refused, ChangeError::Needed { .. }), "{refused}");
    change(&map, &remove_device("n1"), &[filling, ("n1", Trouble::Failed)]).unwrap();
}

#[test]
fn a_device_stays_while_nobody_answers_who_could_take_its_place() {
    let filling = [("n1", Trouble::Filling)];
    let map = change(&testing::map(3, 1, 1, 6), &testing::present(4, 1), &filling).unwrap();
    assert_eq!(partitions_of(&map, "n4"), Ok(0));
    let refused = change(&map, &remove_device("n1"), &[("n4", Trouble::Away)]).unwrap_err();
    assert!(matches!(refused, ChangeError::Needed { .. }), "{refused}");
}

#[test]
fn a_device_with_only_replicas_is_emptied_before_it_leaves() {
    let (name, protection) = ("one".to_owned(), Protection::Replicated);
    let one =
        NewPolicy { name, protection, replicas: 1, part_power: None, default: false, mode: Mode::Strict };
    let map = change(&testing::map(4, 0, 1, 6), &Change::AddPolicy(one), &[]).unwrap();
    let refused = change(&map, &remove_device("n1"), &[]).unwrap_err();
    assert!(refused.to_string().contains("kodiak device set-weight d1 0"), "{refused}");
    let empty = Change::SetWeight { node: "n1".into(), device: "d1".into(), weight: 0 };
    let map = change(&map, &empty, &[]).unwrap();
    let refused = change(&map, &remove_device("n1"), &[("n2", Trouble::Filling)]).unwrap_err();
    assert!(matches!(refused, ChangeError::Needed { .. }), "{refused}");
    change(&map, &remove_device("n1"), &[]).unwrap();
}

#[test]
fn a_machine_that_answers_is_drained_when_it_is_replaced() {
    let replace = Change::Replace { old: "n2".into(), new: "n4".into() };
    let waiting = change(&testing::map(3, 1, 1, 6), &replace, &[]).unwrap();
    for (map, last) in [(waiting, testing::present(4, 1)), (testing::map(4, 0, 1, 6), replace)] {
        let next = change(&map, &last, &[("n2", Trouble::None)]).unwrap();
        assert_eq!(next.member("n2").unwrap().state, MemberState::Draining);
        assert_eq!(partitions_of(&next, "n2"), Ok(0));
        assert!(change(&map, &last, &[("n2", Trouble::Away)]).unwrap().member("n2").is_none());
    }
}

#[test]
fn a_device_that_is_too_full_to_be_filled_gives_way_to_one_that_joins() {
    let map = change(&testing::map(3, 1, 1, 6), &testing::present(4, 1), &[("n3", Trouble::Full)]).unwrap();
    assert!(partitions_of(&map, "n4").unwrap() > 0 && partitions_of(&map, "n3").unwrap() < 3 * 64);
}
