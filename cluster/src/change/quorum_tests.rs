//! Members without a vote, and the removal of a lost majority.

use super::*;
use crate::MemberState;
use crate::testing::{self, NOW, present};

fn changed(map: &ClusterMap, change: &Change) -> ClusterMap {
    let next = apply(map, change, NOW).unwrap().unwrap();
    ClusterMap::decode(&next.encode().unwrap()).unwrap()
}

fn voters(map: &ClusterMap) -> Vec<&str> {
    map.voters().map(|member| member.name.as_str()).collect()
}

#[test]
fn a_member_votes_only_once_it_has_devices() {
    let before = testing::map(1, 1, 3, 4);
    assert!(!before.member("n2").unwrap().has_started());
    let map = changed(&before, &present(2, 0));
    assert!(map.member("n2").unwrap().has_started());
    assert_eq!(voters(&map), ["n1"]);
    assert_eq!(map.policies, before.policies);
    assert_eq!(apply(&map, &present(2, 0), NOW), Ok(None), "a restart changes nothing");
    let map = changed(&map, &present(2, 1));
    assert_eq!(voters(&map), ["n1", "n2"]);
    assert!(partitions_of(&map, "n2").unwrap() > 0);
}

#[test]
fn an_active_member_without_devices_loses_its_vote_at_its_next_start() {
    let mut map = testing::map(1, 1, 3, 4);
    map.members[1].state = MemberState::Active;
    assert_eq!(voters(&changed(&map, &present(2, 0))), ["n1"]);
}

#[test]
fn a_member_that_reports_none_of_its_devices_keeps_them_and_its_vote() {
    assert_eq!(apply(&testing::map(2, 0, 3, 4), &present(2, 0), NOW), Ok(None));
}

#[test]
fn a_stateless_member_can_be_drained_replaced_and_removed() {
    let map = changed(&changed(&testing::map(1, 2, 3, 4), &present(2, 0)), &present(3, 0));
    assert_eq!(changed(&map, &Change::Drain { name: "n2".into() }).members, map.members);
    let replace = Change::Replace { old: "n2".into(), new: "n3".into() };
    for change in [replace, Change::Remove { name: "n2".into(), force: false }] {
        let next = changed(&map, &change);
        assert!(next.member("n2").is_none() && next.member("n3").unwrap().is_stateless());
    }
}

#[test]
fn abandoning_a_majority_leaves_complete_rings_on_the_rest() {
    let (map, standings) = (testing::map(3, 0, 3, 4), Standings::default());
    let names = ["n2", "n3", "n1"].map(String::from);
    let next = abandon(&map, &names[..2], NOW, &standings).unwrap();
    assert_eq!((next.epoch, next.follows), (map.epoch.next(), map.digest().unwrap()));
    assert_eq!((voters(&next), next.removed.len()), (vec!["n1"], 2));
    assert_eq!(partitions_of(&next, "n1").unwrap(), 3 * 3 * 16);
    assert_eq!(abandon(&map, &names, NOW, &standings), Err(ChangeError::LastMember { name: "n1".into() }));
}
