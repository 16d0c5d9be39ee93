//! Takes back the unfinished step of a raise of replicas.
//!
//! "Taking back a step in a cluster" in docs/design/rings.md argues why no acknowledged write is missed afterwards.
//! The map cannot gain a field, so both the step and the cut are entries of [`ClusterMap::removed`], like the
//! [placement key's fingerprint](ClusterMap::is_placement_key).

use kodiak_ring::PolicyIndex;
use kodiak_storage_api::{Protection, Tree};

use super::classes::{FIRST_POLICY, files};
use super::rings::refuses;
use super::{ChangeError, Standings};
use crate::{ClusterMap, Epoch, KeyDigest, Removed, RingFile};

/// Begins the name `raise.POSITION.TO.FROM`, for each ring that the last step has grown.
const STEP_PREFIX: &str = "raise.";

/// The growth of one ring.
#[derive(Clone, Copy)]
struct Growth {
    /// In the order of [`ClusterMap::rings`].
    position: usize,
    from: usize,
    to: usize,
}

impl Growth {
    fn name(self) -> String {
        format!("{STEP_PREFIX}{}.{}.{}", self.position, self.to, self.from)
    }

    fn parse(name: &str) -> Option<Growth> {
        let mut numbers = name.strip_prefix(STEP_PREFIX)?.split('.').map(|number| number.parse().ok());
        Some(Growth { position: numbers.next()??, to: numbers.next()??, from: numbers.next()?? })
    }

    /// Whether every majority of the larger ring includes a majority of the smaller one.
    fn keeps_majorities(self) -> bool {
        let majority = |replicas: usize| replicas / 2 + 1;
        majority(self.to) >= majority(self.from) + (self.to - self.from)
    }
}

fn cut_name(tree: Tree) -> String {
    match tree {
        Tree::Accounts => "cut.accounts".into(),
        Tree::Containers => "cut.containers".into(),
        Tree::Objects(policy) => format!("cut.records.{}", policy.0),
        Tree::Blocks(policy) => format!("cut.blocks.{}", policy.0),
    }
}

fn replicas(file: &RingFile) -> Option<usize> {
    file.ring().ok().map(|ring| ring.replicas())
}

impl ClusterMap {
    /// Whether the map records a step of a raise that `kodiak cluster undo` can take back while it is unfinished.
    pub fn has_raise_step(&self) -> bool {
        !self.step().is_empty()
    }

    /// The trees that have lost replicas, each with the epoch of its last cut. A device must not vote in such a tree
    /// until it has been backfilled under that map or a later one.
    pub fn cuts(&self) -> Vec<(Tree, u64)> {
        let policies = (0..self.policies.len() as u16).map(PolicyIndex);
        let of_policies = policies.flat_map(|policy| [Tree::Objects(policy), Tree::Blocks(policy)]);
        let find = |tree| {
            let name = cut_name(tree);
            self.removed.iter().find(|entry| entry.name == name).map(|entry| (tree, entry.epoch.0))
        };
        [Tree::Accounts, Tree::Containers].into_iter().chain(of_policies).filter_map(find).collect()
    }

    /// Records in `next`, the successor of this map, which rings it has grown. Forgets a step that has finished.
    pub(crate) fn successor_with_step(&self, mut next: ClusterMap, standings: &Standings) -> ClusterMap {
        let growth = |(position, ((_, old, _), (_, new, _)))| {
            let growth = Growth { position, from: replicas(old)?, to: replicas(new)? };
            (growth.to > growth.from && self.is_replicated(position)).then_some(growth)
        };
        let step: Vec<Growth> = self.rings().zip(next.rings()).enumerate().filter_map(growth).collect();

        if !step.is_empty() || standings.are_whole() {
            next.forget_step();
        }
        for growth in step {
            next.set_entry(growth.name(), next.epoch);
        }
        next
    }

    /// The next map without the record of the step, or `None` if there is no such record.
    pub(crate) fn finish_step(&self) -> Result<Option<ClusterMap>, ChangeError> {
        if !self.has_raise_step() {
            return Ok(None);
        }
        self.successor_without_step().map(Some)
    }

    /// The next map, with the replica counts from before the step. It asks for no more replicas than the rings then
    /// have, so no raise continues.
    pub(crate) fn undo_step(&self) -> Result<ClusterMap, ChangeError> {
        let mut next = self.successor_without_step()?;
        let step = self.step();
        let mut counts = Vec::new();
        for (position, ((name, file, _), changed)) in self.rings().zip(files(&mut next)).enumerate() {
            let mut ring = file.builder().map_err(|error| refuses(&name, &error))?;
            if let Some(growth) = step.iter().find(|growth| growth.position == position) {
                ring.truncate_replicas(growth.from).map_err(|error| refuses(&name, &error))?;
                *changed = RingFile::of(&ring);
            }
            counts.push(ring.replicas().ceil() as u16);
        }

        next.directory_replicas = counts[0].max(counts[1]);
        for (policy, count) in next.policies.iter_mut().zip(&counts[FIRST_POLICY..]) {
            if policy.protection == Protection::Replicated {
                policy.replicas = *count;
            }
        }

        for growth in step.into_iter().filter(|growth| !growth.keeps_majorities()) {
            for tree in self.trees_of(growth.position) {
                next.set_entry(cut_name(tree), next.epoch);
            }
        }
        Ok(next)
    }

    /// Leaves out the rings whose count has changed again.
    fn step(&self) -> Vec<Growth> {
        let is_current = |growth: &Growth| {
            self.rings().nth(growth.position).is_some_and(|(_, file, _)| replicas(file) == Some(growth.to))
        };
        self.removed.iter().filter_map(|entry| Growth::parse(&entry.name)).filter(is_current).collect()
    }

    fn is_replicated(&self, position: usize) -> bool {
        let policy = position.checked_sub(FIRST_POLICY).map(|index| &self.policies[index]);
        policy.is_none_or(|policy| policy.protection == Protection::Replicated)
    }

    /// The trees that the ring at `position` places.
    fn trees_of(&self, position: usize) -> Vec<Tree> {
        let Some(index) = position.checked_sub(FIRST_POLICY) else {
            return vec![[Tree::Accounts, Tree::Containers][position]];
        };
        let policy = PolicyIndex(index as u16);
        match self.policies[index].records_of() {
            Some(owner) => vec![Tree::Objects(PolicyIndex(owner as u16))],
            None if self.record_ring(index).is_some() => vec![Tree::Blocks(policy)],
            None => vec![Tree::Objects(policy), Tree::Blocks(policy)],
        }
    }

    fn successor_without_step(&self) -> Result<ClusterMap, ChangeError> {
        let mut next = ClusterMap { epoch: self.epoch.next(), follows: self.digest()?, ..self.clone() };
        next.forget_step();
        Ok(next)
    }

    fn forget_step(&mut self) {
        self.removed.retain(|entry| !entry.name.starts_with(STEP_PREFIX));
    }

    /// No certificate has the entry's key.
    fn set_entry(&mut self, name: String, epoch: Epoch) {
        let key = KeyDigest(*blake3::hash(name.as_bytes()).as_bytes());
        self.removed.retain(|entry| entry.name != name);
        self.removed.push(Removed { name, key, epoch });
    }
}

#[cfg(test)]
mod tests;
