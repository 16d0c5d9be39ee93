//! Decides which replicas keep their vote when a replica count goes down. Pure.

use std::collections::{HashMap, HashSet};

use kodiak_storage_api::{Assignment, Holding, Placement, Tree};

use crate::dispersion::wanted;

/// For each tree that loses replicas, the devices and partitions that are known to have every acknowledged write.
pub struct Proven<'h> {
    trees: HashMap<Tree, HashSet<(&'h str, u32)>>,
}

impl<'h> Proven<'h> {
    /// `holdings` are those of all devices under the `present` rings, read while no call runs.
    pub fn of(present: &Placement, next: &Placement, holdings: &'h [Holding]) -> Proven<'h> {
        let pairs = wanted(present).into_iter().zip(wanted(next));
        let lowered = pairs.filter(|(present, next)| next.replicas < present.replicas);
        let trees = lowered.map(|(it, _)| (it.tree, in_read_quorum(it.tree, it.replicas, holdings)));
        Proven { trees: trees.collect() }
    }

    /// Leaves out the partitions in which the device must lose its vote.
    pub fn restrict(&self, device: &str, assignment: &mut Assignment) {
        if let Some(proven) = self.trees.get(&assignment.tree) {
            assignment.partitions.retain(|partition| proven.contains(&(device, partition.number())));
        }
    }
}

/// The complete replicas that form a read quorum with their equals. Each acknowledged write is on one of a read quorum,
/// and so on all of these.
fn in_read_quorum(tree: Tree, replicas: usize, holdings: &[Holding]) -> HashSet<(&str, u32)> {
    let majority = replicas / 2 + 1;
    let read_quorum = replicas - majority + 1;

    let mut equals = HashMap::<(u32, u64), Vec<&str>>::new();
    for holding in holdings.iter().filter(|holding| holding.tree == tree) {
        for partition_and_digest in &holding.whole {
            equals.entry(*partition_and_digest).or_default().push(&holding.device);
        }
    }

    let quorums = equals.into_iter().filter(|(_, devices)| devices.len() >= read_quorum);
    quorums.flat_map(|((partition, _), devices)| devices.into_iter().map(move |it| (it, partition))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replicas that are proven, if each has this digest or is incomplete.
    fn proven(digests: &[Option<u64>]) -> Vec<usize> {
        let holding = |(number, digest): (usize, &Option<u64>)| Holding {
            device: number.to_string(),
            tree: Tree::Containers,
            whole: Vec::from_iter(digest.map(|digest| (7, digest))),
            lacking: Vec::from_iter(digest.is_none().then_some(7)),
            for_others: 0,
        };
        let holdings: Vec<Holding> = digests.iter().enumerate().map(holding).collect();
        let found = in_read_quorum(Tree::Containers, digests.len(), &holdings);
        (0..digests.len()).filter(|number| found.contains(&(&*number.to_string(), 7))).collect()
    }

    #[test]
    fn equal_replicas_keep_their_vote_beside_incomplete_ones() {
        assert_eq!(proven(&[Some(1), Some(1), Some(1), None, None]), [0, 1, 2]);
        assert_eq!(proven(&[Some(1), Some(1), None, None]), [0, 1]);
        assert_eq!(proven(&[Some(1), None]), [0]);
    }

    #[test]
    fn two_of_the_three_that_stay_cannot_outvote_a_write_that_they_missed() {
        assert_eq!(proven(&[Some(2), Some(1), Some(1), Some(2), Some(2)]), [0, 3, 4]);
    }

    #[test]
    fn a_replica_that_may_lack_an_acknowledged_write_is_never_proven() {
        for replicas in 2..=6 {
            for writers in (0..1u32 << replicas).filter(|it| it.count_ones() > replicas / 2) {
                for incomplete in 0..1u32 << replicas {
                    let has_write = |number: usize| writers >> number & 1 == 1;
                    let digest =
                        |number| (incomplete >> number & 1 == 0).then_some(u64::from(has_write(number)));
                    let digests: Vec<_> = (0..replicas as usize).map(digest).collect();

                    assert!(proven(&digests).into_iter().all(has_write), "{digests:?}");
                }
            }
        }
    }
}
