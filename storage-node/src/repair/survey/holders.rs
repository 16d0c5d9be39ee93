//! Decides which replicas hold the acknowledged state of one item.

use kodiak_storage_api::{Item, ItemKey, Timestamp};

use crate::repair::heal::Held;

/// How an item's partition is replicated.
#[derive(Clone, Copy)]
pub(super) struct Quorum {
    /// An acknowledged write has reached at least this many replicas.
    pub needed: usize,
    /// The primaries that were compared. They come first in a [`Held`].
    pub primaries: usize,
    /// The primaries whose copy is unknown. Each may have taken part in any write.
    pub absent: usize,
}

fn version(item: &Item) -> (Timestamp, bool) {
    (item.timestamp, item.deleted)
}

fn matching(held: &Held, holds: impl Fn(Option<&Item>) -> bool) -> Vec<usize> {
    (0..held.len()).filter(|index| holds(held[*index].as_ref())).collect()
}

impl Quorum {
    /// The newest version that enough replicas may have stored. Anything newer is in flight or has failed.
    fn acknowledged(self, held: &Held) -> Option<(Timestamp, bool)> {
        let mut versions: Vec<_> = held.iter().flatten().map(version).collect();
        versions.sort_unstable();
        versions.into_iter().nth_back(self.needed.saturating_sub(self.absent + 1))
    }

    /// Whether the newest version has too few copies to have been acknowledged.
    pub(super) fn rules_out_newest(self, held: &Held) -> bool {
        self.acknowledged(held) < held.iter().flatten().map(version).max()
    }

    /// The sets of members that `now` hold what may have been acknowledged `before`, unless all primaries do.
    pub(super) fn holders(self, key: &ItemKey, before: &Held, now: &Held) -> Vec<Vec<usize>> {
        let Some(wanted @ (_, is_deleted)) = self.acknowledged(before) else { return Vec::new() };
        let is_being_removed = before.iter().zip(now).any(|(old, new)| old.is_some() && new.is_none());
        let mut sets = match key {
            ItemKey::Block(_) if is_being_removed => Vec::new(),
            ItemKey::Directory(_) if !is_deleted => self.directory_holders(now),
            // Replicas reclaim a tombstone at different times.
            _ => vec![matching(now, |item| item.map_or(is_deleted, |item| version(item) >= wanted))],
        };
        sets.retain(|set| (0..self.primaries).any(|primary| !set.contains(&primary)));
        sets
    }

    /// Headers merge one by one, so records have no order. One that a majority holds includes every acknowledged change.
    fn directory_holders(self, held: &Held) -> Vec<Vec<usize>> {
        let equal_to = |item: &Item| matching(held, |other| other.is_some_and(|it| it.digest == item.digest));
        let sets: Vec<Vec<usize>> = held.iter().flatten().map(equal_to).collect();
        let majority = sets.iter().find(|set| 2 * set.len() > self.primaries + self.absent).cloned();
        majority.map_or(sets, |set| vec![set])
    }
}
