//! Places the slots that have no domain yet.

use super::Plan;
use crate::topology::DomainId;

/// Swaps tried for each slot that was dealt, so that no two children share most of their partitions.
const MIXING: usize = 2;

impl Plan<'_> {
    /// Deals a domain whose slots are all open. In a random order of its partitions, repeated for each
    /// replica, every child takes one run: so any child holds the floor or the ceiling of its share of
    /// every partition, which is exact balance and the widest dispersion at once.
    pub(super) fn deal(&mut self, parent: DomainId, slots: &[u32]) {
        let mut rows: Vec<&[u32]> =
            slots.chunk_by(|a, b| *a as usize / self.stride == *b as usize / self.stride).collect();
        self.random.shuffle(&mut rows);
        rows.sort_by_key(|row| std::cmp::Reverse(row.len()));
        let mut children = self.tree.children(parent).to_vec();
        self.random.shuffle(&mut children);
        let mut takers = children
            .iter()
            .flat_map(|&child| std::iter::repeat_n(child, self.targets[child as usize] as usize));
        let deepest = rows.first().map_or(0, |row| row.len());
        let mut dealt = Vec::with_capacity(slots.len());
        for layer in 0..deepest {
            for slot in rows.iter().filter_map(|row| row.get(layer)) {
                match takers.next() {
                    Some(child) => dealt.push((*slot, child)),
                    None => break,
                }
            }
        }
        let complete = dealt.len() == slots.len();
        for (slot, child) in dealt {
            self.put(slot, child);
        }
        if complete {
            self.mix(slots);
        } else {
            self.place_open(parent, slots);
        }
    }

    /// Swaps random slots that were just dealt, keeping counts and dispersion.
    fn mix(&mut self, slots: &[u32]) {
        for _ in 0..slots.len() * MIXING {
            let (a, b) = (slots[self.random.below(slots.len())], slots[self.random.below(slots.len())]);
            let (home, away) = (self.places[a as usize], self.places[b as usize]);
            let leaves = |slot, domain| self.within(slot, domain) > self.least(domain);
            if a as usize / self.stride != b as usize / self.stride
                && self.has_room(a, away)
                && self.has_room(b, home)
                && leaves(a, home)
                && leaves(b, away)
            {
                self.places.swap(a as usize, b as usize);
            }
        }
    }

    /// Places the open slots of `parent`.
    pub(super) fn place_open(&mut self, parent: DomainId, slots: &[u32]) {
        let mut open: Vec<u32> =
            slots.iter().copied().filter(|&slot| self.places[slot as usize] == parent).collect();
        if open.is_empty() {
            return;
        }
        self.random.shuffle(&mut open);
        let mut short = self.short_of(parent);
        let ordered = self.tree.children(parent).iter().any(|&child| self.least(child) > 0);
        for slot in open {
            let needs = |&child: &DomainId| self.takes(child) && self.beside(slot, child) < self.least(child);
            let needy = || short.iter().copied().find(needs);
            let child = if ordered { needy() } else { None }
                .or_else(|| self.first_landing(slot, &short))
                .or_else(|| self.first_with_room(slot, &short))
                .or_else(|| self.least_crowded(parent, slot));
            if let Some(child) = child {
                self.put(slot, child);
                if self.counts[child as usize] >= self.targets[child as usize] {
                    short.retain(|&other| other != child);
                }
                if short.len() > 1 {
                    let first = self.random.below(short.len());
                    short.swap(0, first);
                }
            }
        }
    }

    /// For a slot that no child below its target can take without crowding: one with room, which the
    /// following steps relieve, or else the one that holds least of the partition.
    fn least_crowded(&self, parent: DomainId, slot: u32) -> Option<DomainId> {
        let fitting = || self.tree.children(parent).iter().copied().filter(|&child| self.fits(slot, child));
        let roomy = fitting().filter(|&child| self.has_room(slot, child));
        roomy
            .min_by_key(|&child| self.surplus(child))
            .or_else(|| fitting().min_by_key(|&child| (self.within(slot, child), self.surplus(child))))
    }
}
