//! What has begun and ended, and which destinations know it. Every node has a copy.
//!
//! Copies merge entry by entry, and the later change wins. After a partition in which both sides have sent alerts, the
//! ledger therefore agrees with the last alert that was received, and each side's findings still get their end.

use std::cmp::Reverse;
use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::subject::{Problem, Problems};

/// An ended entry stays this long, so that a node that returns does not reopen it.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
/// The limit of the open entries, and that of the ended ones.
pub(super) const MAX_ENTRIES: usize = 250;

/// Milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Time(pub u64);

impl Time {
    pub fn now() -> Time {
        Time(std::time::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64))
    }

    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    pub fn date(self) -> String {
        crate::text::date(self.0 / 1000)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub problem: Problem,
    pub began: Time,
    pub ended: Option<Time>,
    /// How often in a row it has returned soon after its end.
    pub relapses: u32,
    /// Grows with each beginning and end, whatever the clocks say.
    changed: Time,
    /// The destinations that need no alert about the last change.
    informed: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    entries: BTreeMap<String, Entry>,
}

impl Ledger {
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    pub fn open(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.entries.iter().filter(|(_, entry)| entry.ended.is_none())
    }

    /// Beyond the limit, a problem waits until others have ended, unless it is the first with its code.
    pub fn begin(&mut self, key: &str, problem: Problem, began: Time, relapses: u32, now: Time) {
        let is_full = self.open().count() >= MAX_ENTRIES;
        if is_full && self.open().any(|(_, entry)| entry.problem.code == problem.code) {
            return;
        }

        let changed = self.get(key).map_or(now, |entry| entry.next_change(now));
        let entry = Entry { problem, began, ended: None, relapses, changed, informed: BTreeSet::new() };
        self.entries.insert(key.to_owned(), entry);
    }

    /// `unused` are the destinations that are not configured. If one is added later, it gets no old news.
    pub fn end(&mut self, key: &str, ended: Time, unused: &BTreeSet<String>, now: Time) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.ended = Some(ended);
            entry.changed = entry.next_change(now);
            entry.informed.clone_from(unused);
        }
    }

    /// What a destination has to be told, the most severe first. An open entry that is not `present` may be about to end.
    pub fn news(&self, destination: &str, present: &Problems) -> Vec<(String, Entry)> {
        let mut news = Vec::new();
        for (key, entry) in self.entries.iter().filter(|(_, entry)| !entry.informed.contains(destination)) {
            let problem = if entry.ended.is_some() { Some(&entry.problem) } else { present.get(key) };
            news.extend(problem.map(|it| (key.clone(), Entry { problem: it.clone(), ..entry.clone() })));
        }
        news.sort_by_key(|(_, it)| (it.ended.is_some(), Reverse(it.problem.severity), it.began));
        news
    }

    pub fn has_news(&self, destination: &str) -> bool {
        self.entries.values().any(|entry| !entry.informed.contains(destination))
    }

    pub fn note_delivery(&mut self, key: &str, destination: &str) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.informed.insert(destination.to_owned());
        }
    }

    pub fn merge(&mut self, other: Ledger, now: Time) {
        for (key, theirs) in other.entries {
            match self.entries.entry(key) {
                Slot::Vacant(slot) => _ = slot.insert(theirs),
                Slot::Occupied(slot) => slot.into_mut().merge(theirs),
            }
        }

        let ended = self.entries.values().filter(|entry| entry.ended.is_some());
        let mut changes = Vec::from_iter(ended.map(|entry| Reverse(entry.changed)));
        changes.sort_unstable();
        let oldest_kept = changes.get(MAX_ENTRIES - 1).map(|Reverse(changed)| *changed);
        self.entries.retain(|_, entry| {
            // Entries that ended together stay together, so that none is dropped before its alert.
            let is_excess = Some(entry.changed) < oldest_kept;
            entry.ended.is_none() || !is_excess && now.since(entry.changed) < RETENTION
        });
    }
}

impl Entry {
    fn next_change(&self, now: Time) -> Time {
        now.max(Time(self.changed.0.saturating_add(1)))
    }

    fn merge(&mut self, theirs: Entry) {
        let version = |entry: &Entry| (entry.changed, entry.ended.is_none());
        if version(&theirs) > version(self) {
            *self = theirs;
        } else if version(&theirs) == version(self) {
            self.informed.extend(theirs.informed);
        }
    }
}
