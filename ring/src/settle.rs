//! Places and moves slots, tier by tier.

mod moves;
mod place;

use crate::builder::Standing;
use crate::random::Random;
use crate::topology::{BELOW, DomainId, ROOT, TIERS, Tree};

/// Place of a slot that does not exist: a partition with fewer replicas than the longest row.
pub(crate) const NOWHERE: DomainId = DomainId::MAX;

/// What a plan knows of the devices, by their positions.
pub(crate) struct Devices<'a> {
    pub(crate) weights: &'a [f64],
    pub(crate) standings: &'a [Standing],
}

/// The assignment in the making.
pub(crate) struct Plan<'a> {
    tree: &'a Tree,
    stride: usize,
    partitions: u32,
    targets: Vec<u32>,
    /// Devices below each domain that may get something: no more replicas of one partition fit.
    capacity: Vec<f64>,
    /// How the devices are, by their domains; empty if all are whole.
    standings: Vec<Standing>,
    /// For each slot the deepest domain that it has a place in: a device in the end.
    places: Vec<DomainId>,
    /// Where the slots were, if not every device may get something.
    homes: Vec<DomainId>,
    /// Slots that changed or got their device in this run.
    fresh: Vec<bool>,
    /// Partitions of which one more replica may move.
    movable: Vec<bool>,
    /// Slots in each domain.
    counts: Vec<u32>,
    random: Random,
}

impl<'a> Plan<'a> {
    /// `places` holds rows of equal length, one for each entry of `movable`.
    pub(crate) fn new(
        tree: &'a Tree,
        targets: Vec<u32>,
        devices: Devices<'_>,
        places: Vec<DomainId>,
        movable: Vec<bool>,
        random: Random,
    ) -> Plan<'a> {
        let stride = places.len() / movable.len();
        let Devices { weights, standings } = devices;
        let takes = |position: usize| weights[position] > 0.0 && standings[position] != Standing::Away;
        let capacity = tree.sum(|position| if takes(position) { 1.0 } else { 0.0 });
        let (mut known, mut homes) = (Vec::new(), Vec::new());
        if standings.iter().any(|standing| *standing != Standing::Whole) {
            homes.clone_from(&places);
            known.resize(tree.domains.len(), Standing::Whole);
            for (&leaf, standing) in tree.leaf.iter().zip(standings) {
                known[leaf as usize] = *standing;
            }
        }
        let partitions = movable.len() as u32;
        let fresh = places.iter().map(|&place| place == ROOT).collect();
        let mut counts = vec![0; tree.domains.len()];
        for domain in places.iter().filter_map(|&place| tree.domains.get(place as usize)) {
            for &above in domain.path.iter().filter(|&&id| id != BELOW) {
                counts[above as usize] += 1;
            }
        }
        Plan {
            tree,
            stride,
            partitions,
            targets,
            capacity,
            standings: known,
            places,
            homes,
            fresh,
            movable,
            counts,
            random,
        }
    }

    pub(crate) fn stride(&self) -> usize {
        self.stride
    }

    pub(crate) fn places(&self) -> &[DomainId] {
        &self.places
    }

    pub(crate) fn fresh(&self) -> &[bool] {
        &self.fresh
    }

    /// Settles all tiers.
    pub(crate) fn run(&mut self) {
        let slots = (0..self.places.len() as u32).filter(|&slot| self.places[slot as usize] != NOWHERE);
        let mut level = vec![(ROOT, slots.collect::<Vec<u32>>())];
        for _ in 0..TIERS {
            let mut below = Vec::new();
            for (parent, slots) in level {
                self.settle(parent, &slots);
                below.extend(self.split(parent, &slots));
            }
            level = below;
        }
        self.return_home();
    }

    /// Who left for a domain in which no device may get it is where it was.
    fn return_home(&mut self) {
        for slot in 0..self.homes.len() {
            let is_placed = |place: DomainId| {
                self.tree.domains.get(place as usize).is_some_and(|domain| domain.device.is_some())
            };
            if !is_placed(self.places[slot]) && is_placed(self.homes[slot]) {
                (self.places[slot], self.fresh[slot]) = (self.homes[slot], false);
            }
        }
    }

    /// Gives every slot of `parent` a place in one of its children.
    fn settle(&mut self, parent: DomainId, slots: &[u32]) {
        if slots.is_empty() {
            return;
        }
        let open = |&child: &DomainId| self.targets[child as usize] == 0 || self.takes(child);
        if slots.iter().all(|&slot| self.places[slot as usize] == parent)
            && self.tree.children(parent).iter().all(open)
        {
            return self.deal(parent, slots);
        }
        self.place_open(parent, slots);
        let by_child = self.split(parent, slots);
        for (child, members) in &by_child {
            self.shed(parent, *child, members);
        }
        let by_child = self.split(parent, slots);
        for (child, members) in &by_child {
            self.chain(parent, *child, members, &by_child);
        }
        self.spread(parent, slots);
    }

    /// Slots of `parent` by child.
    fn split(&self, parent: DomainId, slots: &[u32]) -> Vec<(DomainId, Vec<u32>)> {
        let children = self.tree.children(parent);
        let tier = self.tree.domains[parent as usize].tier + 1;
        let first = children.first().copied().unwrap_or_default();
        // Siblings are not numbered in a row, but ascend: an index by offset is small enough.
        let last = children.last().copied().unwrap_or_default();
        let mut index = vec![usize::MAX; (last - first) as usize + 1];
        let mut groups: Vec<(DomainId, Vec<u32>)> = Vec::with_capacity(children.len());
        for &child in children {
            index[(child - first) as usize] = groups.len();
            groups.push((child, Vec::with_capacity(self.counts[child as usize] as usize)));
        }
        for &slot in slots {
            let child = self.tree.domains[self.places[slot as usize] as usize].path[tier];
            if child != BELOW {
                groups[index[(child - first) as usize]].1.push(slot);
            }
        }
        groups
    }

    /// Moves a slot to a sibling of its domain, or places it there.
    fn put(&mut self, slot: u32, to: DomainId) {
        let tier = self.tree.domains[to as usize].tier;
        let old = &self.tree.domains[self.places[slot as usize] as usize].path;
        for &domain in old[tier..].iter().filter(|&&domain| domain != BELOW) {
            self.counts[domain as usize] -= 1;
        }
        self.counts[to as usize] += 1;
        self.places[slot as usize] = to;
        if !self.fresh[slot as usize] {
            self.fresh[slot as usize] = true;
            self.movable[slot as usize / self.stride] = false;
        }
    }

    fn may_move(&self, slot: u32) -> bool {
        self.fresh[slot as usize]
            || self.movable[slot as usize / self.stride] && (self.standings.is_empty() || self.is_spare(slot))
    }

    /// Whether the other replicas of the slot's partition have all of it. What is being filled goes on, unless its device
    /// is to be empty. An only replica waits: its new device would have to hear from all others.
    fn is_spare(&self, slot: u32) -> bool {
        let place = self.places[slot as usize] as usize;
        if self.stride == 1 || self.standings[place] == Standing::Filling && self.targets[place] > 0 {
            return false;
        }
        let start = slot as usize / self.stride * self.stride;
        let others = (start..start + self.stride).filter(|&other| other != slot as usize);
        !others
            .map(|other| self.places[other])
            .any(|place| place != NOWHERE && self.standings[place as usize] != Standing::Whole)
    }

    /// Whether a device in `domain` may get something.
    fn takes(&self, domain: DomainId) -> bool {
        self.capacity[domain as usize] > 0.0
    }

    fn is_in(&self, slot: u32, domain: DomainId) -> bool {
        let tier = self.tree.domains[domain as usize].tier;
        self.tree.domains[self.places[slot as usize] as usize].path[tier] == domain
    }

    /// Replicas of the slot's partition in `domain`, itself included.
    fn within(&self, slot: u32, domain: DomainId) -> u32 {
        let tier = self.tree.domains[domain as usize].tier;
        let start = slot as usize / self.stride * self.stride;
        let inside = |place: &&DomainId| {
            **place != NOWHERE && self.tree.domains[**place as usize].path[tier] == domain
        };
        self.places[start..start + self.stride].iter().filter(inside).count() as u32
    }

    /// Other replicas of the slot's partition in `domain`.
    fn beside(&self, slot: u32, domain: DomainId) -> u32 {
        self.within(slot, domain) - u32::from(self.is_in(slot, domain))
    }

    /// Fewest replicas of any partition that `domain` should hold.
    fn least(&self, domain: DomainId) -> u32 {
        self.targets[domain as usize] / self.partitions
    }

    /// Most replicas of one partition that `domain` should hold.
    fn most(&self, domain: DomainId) -> u32 {
        self.targets[domain as usize].div_ceil(self.partitions)
    }

    fn surplus(&self, domain: DomainId) -> i64 {
        i64::from(self.counts[domain as usize]) - i64::from(self.targets[domain as usize])
    }

    fn short_of(&mut self, parent: DomainId) -> Vec<DomainId> {
        let children = self.tree.children(parent).iter().copied();
        let mut short: Vec<DomainId> = children.filter(|&child| self.surplus(child) < 0).collect();
        self.random.shuffle(&mut short);
        short
    }

    fn has_room(&self, slot: u32, domain: DomainId) -> bool {
        self.takes(domain) && !self.is_in(slot, domain) && self.within(slot, domain) < self.most(domain)
    }

    /// Whether another replica of the partition finds a device of its own in `domain`.
    fn fits(&self, slot: u32, domain: DomainId) -> bool {
        !self.is_in(slot, domain) && f64::from(self.within(slot, domain)) < self.capacity[domain as usize]
    }

    fn first_with_room(&self, slot: u32, domains: &[DomainId]) -> Option<DomainId> {
        domains.iter().copied().find(|&domain| self.has_room(slot, domain))
    }

    /// The first that has a device for the slot without moving another.
    fn first_landing(&self, slot: u32, domains: &[DomainId]) -> Option<DomainId> {
        domains.iter().copied().find(|&domain| self.lands(slot, domain))
    }

    fn lands(&self, slot: u32, domain: DomainId) -> bool {
        let children = self.tree.children(domain);
        self.surplus(domain) < 0
            && self.has_room(slot, domain)
            && (children.is_empty() || children.iter().any(|&child| self.lands(slot, child)))
    }
}
