use super::*;
use crate::change::{RecordCount, ReplicaCount, apply, is_growing};
use crate::testing::{self, NOW};
use crate::{Change, Mode, NewPolicy};

const FIRST: PolicyIndex = PolicyIndex(0);

/// Three nodes of two devices, with three replicas.
fn cluster() -> ClusterMap {
    settled(testing::map(3, 0, 2, 5))
}

fn settled(mut map: ClusterMap) -> ClusterMap {
    while let Some(next) = apply(&map, &Change::Settle, NOW).unwrap() {
        map = next;
    }
    map
}

/// The next step, as a proposer makes it.
fn grown(map: &ClusterMap) -> ClusterMap {
    let next = apply(map, &Change::Settle, NOW).unwrap().unwrap();
    map.successor_with_step(next, &Standings::default())
}

fn raised(map: &ClusterMap, replicas: u16) -> ClusterMap {
    grown(&ReplicaCount { replicas, policies: Vec::new() }.apply(map).unwrap().unwrap())
}

fn undone(map: &ClusterMap) -> ClusterMap {
    assert!(map.has_raise_step());
    let next = ClusterMap::decode(&map.undo_step().unwrap().encode().unwrap()).unwrap();
    assert!(!next.has_raise_step());
    assert_eq!(is_growing(&next), Ok(false), "the raise would start again");
    next
}

/// The devices of each partition of each ring.
fn rows(map: &ClusterMap) -> Vec<Vec<Vec<u32>>> {
    let of_ring = |(_, file, _): (_, &RingFile, _)| {
        let ring = file.ring().unwrap();
        ring.all_partitions().map(|it| ring.primaries(it).map(|device| device.id).collect()).collect()
    };
    map.rings().map(of_ring).collect()
}

fn cut_trees(map: &ClusterMap) -> Vec<Tree> {
    map.cuts().into_iter().map(|(tree, _)| tree).collect()
}

#[test]
fn the_raise_of_a_new_policy_is_taken_back_and_the_policy_stays() {
    // Three parity fragments survive more than three replicas, so the blocks are raised too.
    let protection = Protection::Erasure("3+3".parse().unwrap());
    let name = "wide".to_owned();
    let new =
        NewPolicy { name, protection, replicas: 0, part_power: None, default: false, mode: Mode::Strict };
    let before = apply(&cluster(), &Change::AddPolicy(new), NOW).unwrap().unwrap();

    let after = undone(&grown(&before));

    assert_eq!(rows(&after), rows(&before));
    assert_eq!(Vec::from_iter(after.rings().map(|(_, _, wanted)| wanted)), [3, 3, 3, 6]);
    let trees = [Tree::Accounts, Tree::Containers, Tree::Objects(FIRST), Tree::Blocks(FIRST)];
    assert_eq!(after.cuts(), trees.map(|tree| (tree, after.epoch.0)));
}

#[test]
fn a_record_ring_is_cut_without_the_blocks() {
    let before = RecordCount::new(5, vec!["gold".into()]).apply(&cluster()).unwrap().unwrap();

    let step = grown(&before);
    let after = undone(&step);

    // The step has also rebalanced the blocks, and that stays.
    let mut expected = rows(&before);
    expected[FIRST_POLICY] = rows(&step).remove(FIRST_POLICY);
    assert_eq!(rows(&after), expected);
    assert_eq!(cut_trees(&after), [Tree::Accounts, Tree::Containers, Tree::Objects(FIRST)]);
}

#[test]
fn a_second_cut_has_a_new_epoch() {
    let first = undone(&raised(&cluster(), 5));
    let second = undone(&raised(&first, 6));

    assert_eq!(cut_trees(&second), cut_trees(&first));
    assert!(second.cuts().iter().all(|(_, epoch)| *epoch == second.epoch.0));
}

#[test]
fn replicas_keep_their_votes_only_if_every_write_is_on_a_majority_of_them() {
    assert_eq!(undone(&raised(&cluster(), 4)).cuts(), []);

    for from in 1..=6usize {
        for to in from + 1..=2 * from {
            let majorities = (0..1u32 << to).filter(|writers| writers.count_ones() as usize > to / 2);
            let fewest = majorities.map(|writers| (writers % (1 << from)).count_ones() as usize).min();
            let growth = Growth { position: 0, from, to };
            assert_eq!(growth.keeps_majorities(), fewest > Some(from / 2), "from {from} to {to}");
        }
    }
}

#[test]
fn a_step_is_remembered_until_every_device_is_complete() {
    let map = raised(&cluster(), 5);
    let change = Change::SetWeight { node: "n1".into(), device: "d1".into(), weight: 50_000 };
    let next = apply(&map, &change, NOW).unwrap().unwrap();
    let mut unknown = Standings::default();
    unknown.is_away(&map, "n2", String::new());

    assert!(map.successor_with_step(next.clone(), &unknown).has_raise_step());
    assert!(!map.successor_with_step(next, &Standings::default()).has_raise_step());

    let finished = map.finish_step().unwrap().unwrap();
    assert_eq!(finished.finish_step(), Ok(None));
}

#[test]
fn a_cut_outlasts_the_memory_of_removed_nodes() {
    let mut map = undone(&raised(&cluster(), 5));
    let cuts = map.cuts();
    let old = |number| Removed { name: format!("old{number}"), key: KeyDigest([9; 32]), epoch: map.epoch };
    let removed: Vec<Removed> = (0..300).map(old).collect();
    map.removed.extend(removed);

    let next = apply(&map, &Change::Remove { name: "n3".into(), force: true }, NOW).unwrap().unwrap();

    assert!(next.removed.len() < 300);
    assert_eq!(next.cuts(), cuts);
}
