//! Moves placed slots between sibling domains, for balance and dispersion.

use super::Plan;
use crate::topology::{BELOW, DomainId, TIERS};

/// Partners looked at before a swap is given up; the next rebalance tries others.
const SWAP_PROBES: usize = 256;

/// How little moving a slot disturbs the tiers below.
#[derive(Clone, Copy, PartialEq)]
enum Release {
    /// The slot has no device yet, or its partition is crowded here.
    Free,
    /// All of its domains below are above their targets too.
    Surplus,
    /// Its device is.
    DeviceSurplus,
    /// Any that may move.
    Any,
}

/// Which slots are moved first, and whether they must find a device without further moves.
const RELEASES: [(Release, bool); 6] = [
    (Release::Free, true),
    (Release::Surplus, true),
    (Release::Free, false),
    (Release::Surplus, false),
    (Release::DeviceSurplus, false),
    (Release::Any, false),
];

impl Plan<'_> {
    /// Moves slots of an overfull child straight to children below their targets.
    pub(super) fn shed(&mut self, parent: DomainId, child: DomainId, members: &[u32]) {
        if self.surplus(child) <= 0 {
            return;
        }
        let mut candidates: Vec<u32> = members.iter().copied().filter(|&slot| self.may_move(slot)).collect();
        self.random.shuffle(&mut candidates);
        let mut short = self.short_of(parent);
        let lacking: Vec<DomainId> = short.iter().copied().filter(|&to| self.least(to) > 0).collect();
        for slot in candidates.iter().copied().filter(|_| !lacking.is_empty()) {
            // Partitions that a child lacks altogether go there first.
            let needs = |&to: &DomainId| self.takes(to) && self.surplus(to) < 0 && self.lacks(slot, to);
            let needed = lacking.iter().copied().find(needs);
            let leaves = self.is_in(slot, child)
                && self.may_move(slot)
                && self.within(slot, child) > self.least(child);
            if let Some(to) = needed.filter(|_| leaves && self.surplus(child) > 0) {
                self.put(slot, to);
            }
        }
        short.retain(|&to| self.surplus(to) < 0);
        for (release, lands) in RELEASES {
            for &slot in &candidates {
                if self.surplus(child) <= 0 || short.is_empty() {
                    return;
                }
                if !self.is_in(slot, child) || !self.may_move(slot) || !self.suits(release, slot, child) {
                    continue;
                }
                let to =
                    if lands { self.first_landing(slot, &short) } else { self.first_with_room(slot, &short) };
                if let Some(to) = to {
                    self.put(slot, to);
                    if self.surplus(to) >= 0 {
                        short.retain(|&other| other != to);
                    }
                }
            }
        }
        self.drain(child, &candidates, &short);
    }

    /// A child that shall hold nothing gives its slots away even where that crowds another.
    fn drain(&mut self, child: DomainId, candidates: &[u32], short: &[DomainId]) {
        if self.targets[child as usize] > 0 {
            return;
        }
        for &slot in candidates {
            if self.is_in(slot, child) && self.may_move(slot) {
                let fits = |to: &&DomainId| self.fits(slot, **to);
                if let Some(&to) = short.iter().filter(fits).min_by_key(|&&to| self.beside(slot, to)) {
                    self.put(slot, to);
                }
            }
        }
    }

    /// What [`shed`](Plan::shed) could not: a slot of `child` takes the place of a slot of a third
    /// child, which moves to one below its target.
    pub(super) fn chain(
        &mut self,
        parent: DomainId,
        child: DomainId,
        members: &[u32],
        by_child: &[(DomainId, Vec<u32>)],
    ) {
        if self.surplus(child) <= 0 {
            return;
        }
        let mut candidates = members.to_vec();
        self.random.shuffle(&mut candidates);
        for slot in candidates {
            let short = self.short_of(parent);
            if self.surplus(child) <= 0 || short.is_empty() {
                return;
            }
            if !self.is_in(slot, child) || !self.may_move(slot) {
                continue;
            }
            let start = self.random.below(by_child.len());
            for offset in 0..by_child.len() {
                let (middle, others) = &by_child[(start + offset) % by_child.len()];
                if *middle == child || !self.has_room(slot, *middle) {
                    continue;
                }
                if let Some((other, to)) = self.find_partner(slot, *middle, others, &short) {
                    self.put(other, to);
                    self.put(slot, *middle);
                    break;
                }
            }
        }
    }

    /// Swaps slots that crowd a child, or that another child lacks, with slots of others at equal counts.
    pub(super) fn spread(&mut self, parent: DomainId, slots: &[u32]) {
        let children = self.tree.children(parent);
        let floors: Vec<DomainId> = children.iter().copied().filter(|&child| self.least(child) > 0).collect();
        let wrong: Vec<u32> =
            slots.iter().copied().filter(|&slot| self.misplaced(parent, slot, &floors).is_some()).collect();
        if wrong.is_empty() {
            return;
        }
        let by_child = self.split(parent, slots);
        for slot in wrong {
            if !self.may_move(slot) {
                continue;
            }
            let Some((child, lacking)) = self.misplaced(parent, slot, &floors) else { continue };
            let start = self.random.below(by_child.len());
            for offset in 0..by_child.len() {
                let (to, others) = &by_child[(start + offset) % by_child.len()];
                if lacking.is_some_and(|lacking| lacking != *to) || !self.has_room(slot, *to) {
                    continue;
                }
                if self.surplus(*to) < 0 {
                    self.put(slot, *to);
                    break;
                }
                if let Some((other, back)) = self.find_partner(slot, *to, others, &[child]) {
                    self.put(other, back);
                    self.put(slot, *to);
                    break;
                }
            }
            // Three or more children can lack each other's slots in a cycle, which no swap of two resolves.
            let needy = floors
                .iter()
                .copied()
                .find(|&to| self.lacks(slot, to) && self.has_room(slot, to) && self.fits(slot, to));
            if let Some(to) =
                needy.filter(|_| self.within(slot, child) > self.most(child) && self.is_in(slot, child))
            {
                self.put(slot, to);
            }
        }
    }

    /// The child that a slot should leave, and the one that lacks it if it is for that one's sake.
    fn misplaced(
        &self,
        parent: DomainId,
        slot: u32,
        floors: &[DomainId],
    ) -> Option<(DomainId, Option<DomainId>)> {
        let tier = self.tree.domains[parent as usize].tier + 1;
        let child = self.tree.domains[self.places[slot as usize] as usize].path[tier];
        if child == BELOW {
            return None;
        }
        let here = self.within(slot, child);
        if here > self.most(child) {
            return Some((child, None));
        }
        if floors.is_empty() || here <= self.least(child) {
            return None;
        }
        let lacking = floors.iter().copied().find(|&floor| self.lacks(slot, floor))?;
        Some((child, Some(lacking)))
    }

    /// Whether `domain` holds fewer replicas of the slot's partition than of any.
    fn lacks(&self, slot: u32, domain: DomainId) -> bool {
        self.within(slot, domain) < self.least(domain)
    }

    /// A slot of `from` that may move to one of `to`, and to which.
    fn find_partner(
        &mut self,
        slot: u32,
        from: DomainId,
        members: &[u32],
        to: &[DomainId],
    ) -> Option<(u32, DomainId)> {
        if members.is_empty() {
            return None;
        }
        let start = self.random.below(members.len());
        for offset in 0..members.len().min(SWAP_PROBES) {
            let other = members[(start + offset) % members.len()];
            let same = other as usize / self.stride == slot as usize / self.stride;
            if same || !self.is_in(other, from) || !self.may_move(other) {
                continue;
            }
            if self.within(other, from) <= self.least(from) {
                continue;
            }
            if let Some(target) = self.first_with_room(other, to) {
                return Some((other, target));
            }
        }
        None
    }

    fn suits(&self, release: Release, slot: u32, child: DomainId) -> bool {
        let crowded = self.within(slot, child) > self.most(child);
        if !crowded && self.within(slot, child) <= self.least(child) && release != Release::Any {
            return false;
        }
        let domain = &self.tree.domains[self.places[slot as usize] as usize];
        let mut below = domain.path[self.tree.domains[child as usize].tier + 1..].iter();
        match release {
            Release::Free => self.fresh[slot as usize] || crowded,
            Release::Surplus => below.all(|&id| id != BELOW && self.surplus(id) > 0),
            Release::DeviceSurplus => domain.path[TIERS] != BELOW && self.surplus(domain.path[TIERS]) > 0,
            Release::Any => true,
        }
    }
}
