//! Which partitions the rings give to a device, and which of them it holds whole: the rules, free of I/O.
//!
//! A device that was wiped, or that a new ring gives a partition to, lacks writes that others have
//! acknowledged. Until it has been filled from them it takes writes like any replica, but has no vote in
//! reads and promises: a majority that counted it could miss what it never had. `docs/design/rings.md` has
//! the argument.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_ring::{Partition, Place, Ring};
use serde::{Deserialize, Serialize};

use crate::{NodeError, Placement, Tree};

/// The partitions of one ring that a device is a replica of.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// Which ring's, and of what.
    pub tree: Tree,
    /// The ring's power.
    pub power: u8,
    /// The partitions.
    pub partitions: Vec<Partition>,
    /// What a device has of them that was never told of the tree.
    pub begins: Begins,
    /// They have no other replica: nobody knows better what they hold.
    pub alone: bool,
}

/// What a device has of a tree's partitions when it is told of the tree for the first time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Begins {
    /// All: the ring had no devices before, so there is nothing that a replica could lack.
    Whole,
    /// All, unless the disk is empty: every partition still is where the ring had it first, so that nobody but
    /// this device can have accepted anything in its place. A disk that was wiped may have forgotten that it did.
    WholeUnlessWiped,
    /// Nothing: others had the partitions before.
    Lacking,
}

/// Some partitions of a ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Numbers {
    power: u8,
    numbers: BTreeSet<u32>,
}

impl Numbers {
    fn new(power: u8, partitions: Vec<Partition>) -> Numbers {
        Numbers { power, numbers: partitions.into_iter().map(Partition::number).collect() }
    }

    fn contains(&self, place: Place) -> bool {
        self.numbers.contains(&place.partition(self.power).number())
    }

    /// Those of another power that are within these.
    fn holds(&self, partition: Partition) -> bool {
        partition.power() >= self.power && self.contains(*partition.places().start())
    }
}

/// Partitions by their trees.
pub type Whole = BTreeMap<Tree, Numbers>;

/// A device's share of the rings. One that was never told its assignments, as in a store of one machine, holds
/// whatever it is asked for.
#[derive(Clone, Debug, Default)]
pub struct Share {
    /// What is to be on stable storage; none if it was never told.
    whole: Option<Whole>,
    /// What was on stable storage is not known.
    damaged: bool,
    /// It has lost something and cannot tell what.
    doubtful: bool,
    /// No tree of which nothing is missing.
    missing: Whole,
}

impl Share {
    /// That of a device on which this was stored, if anything was.
    pub fn restored(whole: Option<Whole>) -> Share {
        Share { whole, ..Share::default() }
    }

    /// That of a device which has lost something and cannot tell what: with the next [`Share::adopt`] it lacks every
    /// partition that has another replica. This too has to be on stable storage.
    #[must_use]
    pub fn doubted(&self) -> Share {
        Share { doubtful: true, ..self.clone() }
    }

    /// See [`Share::doubted`].
    pub fn is_doubtful(&self) -> bool {
        self.doubtful
    }

    /// That of a device of which it is not known what it holds: nothing.
    pub fn damaged() -> Share {
        Share { damaged: true, ..Share::default() }
    }

    /// What it holds whole, to be stored.
    pub fn whole(&self) -> Option<&Whole> {
        self.whole.as_ref()
    }

    /// The share after the device has become a replica of these partitions, and of no others. That those it was
    /// not a replica of before are missing has to be on stable storage before any reader knows the ring. Where a
    /// ring's power has grown, of a partition that was held both halves are: they have the same devices, and what
    /// was placed in it is placed in one of them.
    #[must_use]
    pub fn adopt(&self, assignments: &[Assignment]) -> Share {
        let (mut whole, mut missing) = (Whole::new(), Whole::new());
        for Assignment { tree, power, partitions, begins, alone } in assignments {
            let is_sure = *alone || !(self.damaged || self.doubtful);
            let had = self.whole.as_ref().and_then(|whole| whole.get(tree));
            let begins_whole = match begins {
                Begins::Whole => is_sure,
                Begins::WholeUnlessWiped => is_sure && self.whole.is_some(),
                Begins::Lacking => false,
            };
            let is_held = |partition: &Partition| match had {
                Some(had) => is_sure && had.holds(*partition),
                None => begins_whole,
            };
            let (held, lacking): (Vec<Partition>, Vec<Partition>) =
                partitions.iter().filter(|partition| partition.power() == *power).partition(|p| is_held(p));
            missing.insert(*tree, Numbers::new(*power, lacking));
            whole.insert(*tree, Numbers::new(*power, held));
        }
        missing.retain(|_, partitions| !partitions.numbers.is_empty());
        Share { whole: Some(whole), missing, ..Share::default() }
    }

    /// The share once partitions have everything that the others had: they vote from then on. None if that
    /// changes nothing.
    pub fn filled(&self, tree: Tree, partitions: &[Partition]) -> Option<Share> {
        let mut next = self.clone();
        let (lacking, whole) = (next.missing.get_mut(&tree)?, next.whole.as_mut()?.get_mut(&tree)?);
        let mut changed = false;
        for partition in partitions.iter().filter(|partition| partition.power() == whole.power) {
            if lacking.numbers.remove(&partition.number()) {
                whole.numbers.insert(partition.number());
                changed = true;
            }
        }
        next.missing.retain(|_, partitions| !partitions.numbers.is_empty());
        changed.then_some(next)
    }

    /// Whether the device was ever told its partitions of a tree.
    pub fn was_assigned(&self, tree: Tree) -> bool {
        self.damaged || self.whole.as_ref().is_some_and(|whole| whole.contains_key(&tree))
    }

    /// The partitions of each tree that it is a replica of, with their power: those that it has whole, and those
    /// that are missing.
    pub fn assigned(&self) -> Vec<(Tree, u8, BTreeSet<u32>, BTreeSet<u32>)> {
        let missing = |tree: &Tree| self.missing.get(tree).map(|missing| missing.numbers.clone());
        let whole = self.whole.iter().flatten();
        whole
            .map(|(tree, whole)| {
                (*tree, whole.power, whole.numbers.clone(), missing(tree).unwrap_or_default())
            })
            .collect()
    }

    /// What is missing.
    pub fn missing(&self) -> Vec<(Tree, Partition)> {
        let of = |(tree, partitions): (&Tree, &Numbers)| {
            let (tree, power) = (*tree, partitions.power);
            let numbers = partitions.numbers.iter();
            numbers.map(move |number| (tree, Partition::new(power, *number))).collect::<Vec<_>>()
        };
        self.missing.iter().flat_map(of).collect()
    }

    /// Whether nothing is missing.
    pub fn is_whole(&self) -> bool {
        self.missing.is_empty()
    }

    /// Whether the rings give it the partition of a place. Where it was never told, they do.
    pub fn is_replica(&self, tree: Tree, place: Place) -> bool {
        let within = |all: &Whole| all.get(&tree).is_some_and(|partitions| partitions.contains(place));
        self.whole.as_ref().is_none_or(|whole| within(whole) || within(&self.missing))
    }

    /// Whether the partition of a place is missing in one of these trees.
    pub fn is_missing(&self, trees: &[Tree], place: Place) -> bool {
        trees.iter().any(|tree| self.missing.get(tree).is_some_and(|missing| missing.contains(place)))
    }

    /// The answer of a replica that is being filled.
    pub fn no_vote() -> NodeError {
        NodeError::Unavailable("this replica is being filled and has no vote yet".into())
    }
}

impl Placement {
    /// What the rings give to a device. `was_assigned` says whether any device of its node was ever told of a tree.
    pub fn assignments(
        &self,
        node: &str,
        device: &str,
        was_assigned: impl Fn(Tree) -> bool,
    ) -> Vec<Assignment> {
        let assignment = |tree: Tree, ring: &Ring, replicas: usize, unmoved: bool| {
            // Nobody has anything yet where nobody else is in the ring and this machine never was.
            let alone = ring.devices().all(|device| device.node == node) && !was_assigned(tree);
            let begins = match (alone, unmoved) {
                (true, _) => Begins::Whole,
                (false, true) => Begins::WholeUnlessWiped,
                (false, false) => Begins::Lacking,
            };
            let is_replica = |partition: &Partition| {
                let mut primaries = ring.primaries(*partition).take(replicas);
                primaries.any(|primary| primary.node == node && primary.name == device)
            };
            let partitions = ring.all_partitions().filter(is_replica).collect();
            Assignment { tree, power: ring.part_power(), partitions, begins, alone: replicas == 1 }
        };
        let (accounts, containers) = (&self.accounts, &self.containers);
        let mut all = vec![
            assignment(Tree::Accounts, accounts, accounts.replicas(), false),
            assignment(Tree::Containers, containers, containers.replicas(), false),
        ];
        for (index, policy) in self.policies() {
            let records = self.record_holder(policy);
            all.push(assignment(
                Tree::Objects(index),
                &records.ring,
                records.record_replicas(),
                records.unmoved,
            ));
            all.push(assignment(Tree::Blocks(index), &policy.ring, policy.ring.replicas(), policy.unmoved));
        }
        all
    }
}
