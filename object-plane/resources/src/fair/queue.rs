//! A hierarchical fair queue.
//!
//! Each level has a virtual clock, and serves the child whose turn is due first. Serving an item postpones that child's
//! next turn by the item's cost. Source: Golestani, "A Self-Clocked Fair Queueing Scheme for Broadband Applications" (1994).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use super::Flow;

/// Empty children that a level keeps, so that a steady caller causes no allocations.
const IDLE_CHILDREN: usize = 8;
/// The capacity that an empty flow keeps.
const IDLE_ITEMS: usize = 64;

/// Gives each [`Flow`] with waiting items an equal share of the total cost. Items of one flow keep their order.
#[non_exhaustive]
pub struct FairQueue<T> {
    len: usize,
    /// The items and their costs. Only the last level has any.
    items: VecDeque<(T, u32)>,
    children: BTreeMap<u64, FairQueue<T>>,
    /// The virtual time and name of each child that is not empty.
    turns: BinaryHeap<Reverse<(u64, u64)>>,
    now: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            len: 0,
            items: VecDeque::new(),
            children: BTreeMap::new(),
            turns: BinaryHeap::new(),
            now: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The number of a flow's waiting items.
    pub fn len_of(&self, flow: Flow) -> usize {
        flow.0.iter().try_fold(self, |level, name| level.children.get(name)).map_or(0, |level| level.len)
    }

    /// Adds an item. All costs of one queue have the same unit.
    pub fn push(&mut self, flow: Flow, item: T, cost: u32) {
        // The clock must advance, or a stream of new flows could starve the others.
        let cost = cost.max(1);
        let mut level = self;
        for name in flow.0 {
            level.len += 1;
            let child = level.children.entry(name).or_default();
            if child.is_empty() {
                level.turns.push(Reverse((level.now + u64::from(cost), name)));
            }
            level = child;
        }
        level.len += 1;
        level.items.push_back((item, cost));
    }

    /// Removes the item whose turn it is, and returns it with its cost.
    pub fn pop(&mut self) -> Option<(T, u32)> {
        self.len = self.len.checked_sub(1)?;
        let Some(Reverse((due, name))) = self.turns.pop() else {
            if self.is_empty() {
                self.items.shrink_to(IDLE_ITEMS);
            }
            return self.items.pop_front();
        };

        self.now = due;
        let child = self.children.get_mut(&name)?;
        let (item, cost) = child.pop()?;
        if !child.is_empty() {
            self.turns.push(Reverse((due + u64::from(cost), name)));
        } else if self.children.len() > 2 * self.turns.len() + IDLE_CHILDREN {
            self.children.retain(|_, child| !child.is_empty());
        }
        Some((item, cost))
    }

    #[cfg(test)]
    pub(super) fn count_nodes(&self) -> usize {
        1 + self.children.values().map(FairQueue::count_nodes).sum::<usize>()
    }
}
