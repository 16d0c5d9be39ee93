//! Every change of the shared settings. Copies merge in any order, and a merge loses no change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

/// Older changes are archived: they cannot be undone, and keep only the values that still matter.
const KEPT_CHANGES: usize = 100;
const KEPT_BYTES: usize = 1 << 20;
/// The limit on the size of all present keys and values.
pub const MAX_BYTES: usize = 256 << 10;

/// Values in TOML's syntax, by dotted key. `None` unsets a key.
pub type Edit = BTreeMap<String, Option<String>>;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// It rises if a merge puts another change before this one.
    pub revision: u64,
    /// Orders the changes, in Unix microseconds. It is later than every change that its node knew, whatever the clock says.
    stamp: u64,
    id: u64,
    /// Unix seconds, by that node's clock.
    pub time: u64,
    pub user: String,
    /// The ID of a change.
    undoes: Option<u64>,
    pub edit: Edit,
}

/// It holds secrets.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct History {
    /// The oldest is first.
    changes: Vec<Change>,
    /// The stamp of the last archived change.
    archived: u64,
}

fn size(edit: &Edit) -> usize {
    edit.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, String::len)).sum()
}

impl History {
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// It is 0 before the first change.
    pub fn revision(&self) -> u64 {
        self.changes.last().map_or(0, |change| change.revision)
    }

    /// Equal for copies that have the same changes.
    pub fn digest(&self) -> String {
        let mut digest = blake3::Hasher::new();
        for change in &self.changes {
            digest.update(&change.id.to_le_bytes()).update(&change.revision.to_le_bytes());
        }
        digest.finalize().to_hex().to_string()
    }

    /// The changes that are not archived, the oldest first.
    pub fn recent(&self) -> impl DoubleEndedIterator<Item = &Change> {
        self.changes.iter().filter(|change| change.stamp > self.archived)
    }

    /// The present values, each with the revision that has set it.
    pub fn values(&self) -> BTreeMap<&str, (&str, u64)> {
        self.values_at(u64::MAX)
    }

    fn values_at(&self, revision: u64) -> BTreeMap<&str, (&str, u64)> {
        let mut values = BTreeMap::new();
        for change in self.changes.iter().filter(|change| change.revision <= revision) {
            for (key, value) in &change.edit {
                match value {
                    Some(value) => values.insert(key.as_str(), (value.as_str(), change.revision)),
                    None => values.remove(key.as_str()),
                };
            }
        }
        values
    }

    /// The part of `edit` that differs from the present values.
    pub fn without_repetitions(&self, mut edit: Edit) -> Edit {
        let values = self.values();
        edit.retain(|key, value| values.get(key.as_str()).map(|(now, _)| *now) != value.as_deref());
        edit
    }

    /// This history with one more revision. `undone` is a revision, and `now` the time since 1970.
    pub fn with(&self, edit: Edit, undone: Option<u64>, user: String, now: Duration) -> Result<History> {
        let after_last = self.changes.last().map_or(0, |change| change.stamp).max(self.archived) + 1;
        let mut next = self.clone();
        next.changes.push(Change {
            revision: self.revision() + 1,
            stamp: after_last.max(now.as_micros() as u64),
            id: rand::random(),
            time: now.as_secs(),
            user,
            undoes: self.recent().find(|change| Some(change.revision) == undone).map(|change| change.id),
            edit,
        });
        ensure!(
            next.size() <= MAX_BYTES.max(self.size()),
            "the shared settings would exceed {} KiB. Unset some first",
            MAX_BYTES >> 10
        );

        let mut bytes = 0;
        let oldest_excess = next.changes.iter().rev().enumerate().find(|(newer, change)| {
            bytes += size(&change.edit);
            *newer >= KEPT_CHANGES || bytes > KEPT_BYTES
        });
        next.archived = next.archived.max(oldest_excess.map_or(0, |(_, change)| change.stamp));
        next.prune();
        Ok(next)
    }

    fn size(&self) -> usize {
        self.values().into_iter().map(|(key, (value, _))| key.len() + value.len()).sum()
    }

    pub fn merge(&mut self, other: History) {
        self.archived = self.archived.max(other.archived);
        self.changes.extend(other.changes);
        self.changes.sort_by_key(|change| (change.stamp, change.id, Reverse(change.revision)));
        self.changes.dedup_by_key(|change| change.id);

        let mut previous = 0;
        for change in &mut self.changes {
            change.revision = change.revision.max(previous + 1);
            previous = change.revision;
        }
        self.prune();
    }

    /// An archived `unset` stays, because an old copy would otherwise bring the value back.
    fn prune(&mut self) {
        let mut replaced = BTreeSet::new();
        for change in self.changes.iter_mut().rev().filter(|change| change.stamp <= self.archived) {
            change.edit.retain(|key, _| replaced.insert(key.clone()));
        }
        self.changes.retain(|change| !change.edit.is_empty());
    }

    /// The revision that `change` undoes.
    pub fn undone_by(&self, change: &Change) -> Option<u64> {
        self.changes.iter().find(|other| Some(other.id) == change.undoes).map(|other| other.revision)
    }

    /// The revision that the last change of `proposed` has here.
    pub fn revision_of_last(&self, proposed: &History) -> u64 {
        let id = proposed.changes.last().map(|change| change.id);
        self.changes.iter().find(|change| Some(change.id) == id).map_or(proposed.revision(), |it| it.revision)
    }

    /// The newest revision that is neither undone nor an undo.
    pub fn last_undoable(&self) -> Result<u64> {
        let mut undone = BTreeSet::new();
        for change in self.recent().rev() {
            match change.undoes {
                _ if undone.contains(&change.id) => {}
                Some(id) => _ = undone.insert(id),
                None => return Ok(change.revision),
            }
        }
        bail!("there is no change to undo. See `kodiak config history`")
    }

    /// The edit that gives the keys of a revision their earlier values.
    pub fn undo(&self, revision: u64) -> Result<Edit> {
        let change = self.recent().find(|change| change.revision == revision).with_context(|| {
            format!("revision {revision} does not exist, or is too old to undo. See `kodiak config history`")
        })?;

        let (made, before) = (change.edit.clone(), self.values_at(revision - 1));
        let restore = |key: &String| before.get(key.as_str()).map(|(value, _)| (*value).to_owned());
        let edit = self.without_repetitions(made.keys().map(|key| (key.clone(), restore(key))).collect());
        if let Some(key) = self.without_repetitions(made).keys().find(|key| edit.contains_key(*key)) {
            bail!(
                "{key} has changed again since revision {revision}. Undo that change first, or set the key"
            );
        }
        Ok(edit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(history: &History, key: &str, value: Option<&str>) -> History {
        let edit = Edit::from([(key.to_owned(), value.map(str::to_owned))]);
        history.with(edit, None, "test".into(), Duration::ZERO).unwrap()
    }

    fn undo_last(history: &History) -> History {
        let revision = history.last_undoable().unwrap();
        history.with(history.undo(revision).unwrap(), Some(revision), "test".into(), Duration::ZERO).unwrap()
    }

    fn value<'h>(history: &'h History, key: &str) -> Option<&'h str> {
        history.values().get(key).map(|(value, _)| *value)
    }

    fn merged(copies: &[&History]) -> History {
        let mut merged = History::default();
        copies.iter().for_each(|copy| merged.merge((*copy).clone()));
        merged
    }

    #[test]
    fn concurrent_changes_all_survive_in_any_order() {
        let base = set(&History::default(), "a", Some("1"));
        let [x, y, z] = [("a", "2"), ("a", "3"), ("b", "4")].map(|(key, value)| set(&base, key, Some(value)));

        let first = merged(&[&x, &y, &z]);
        assert!(first == merged(&[&z, &base, &y, &x, &y]));
        assert_eq!((first.recent().count(), value(&first, "b")), (4, Some("4")));
        assert_ne!(first.digest(), x.digest());
        assert!(first.recent().map(|change| change.revision).eq(1..=4));
        assert!(first == merged(&[&merged(&[&z, &y]), &merged(&[&x, &z])]));
    }

    #[test]
    fn a_later_change_wins_although_its_node_had_missed_others() {
        let at = |history: &History, value: Option<&str>, seconds| {
            let edit = Edit::from([("a".to_owned(), value.map(str::to_owned))]);
            history.with(edit, None, "test".into(), Duration::from_secs(seconds)).unwrap()
        };
        let stale = at(&History::default(), Some("1"), 10);
        let current = at(&at(&stale, Some("2"), 20), Some("3"), 5);
        assert_eq!(value(&current, "a"), Some("3"));

        let rescued = merged(&[&current, &at(&stale, None, 30)]);
        assert_eq!((value(&rescued, "a"), rescued.revision()), (None, 4));
    }

    #[test]
    fn repeated_undos_go_back_step_by_step() {
        let mut history = set(&set(&History::default(), "a", Some("1")), "a", Some("2"));
        assert!(history.undo(1).unwrap_err().to_string().contains("changed again"));

        history = undo_last(&history);
        assert_eq!(value(&history, "a"), Some("1"));
        assert!(history.undo(2).unwrap().is_empty());
        history = undo_last(&history);
        assert_eq!((value(&history, "a"), history.revision()), (None, 4));
        assert!(history.last_undoable().is_err() && history.undo(0).is_err() && history.undo(5).is_err());
    }

    #[test]
    fn an_old_copy_brings_back_no_archived_value() {
        let old = set(&set(&History::default(), "kept", Some("1")), "removed", Some("hunter2"));
        let mut new = set(&old, "removed", None);
        for number in 0..2 * KEPT_CHANGES {
            new = set(&new, "busy", Some(&number.to_string()));
        }

        assert_eq!(new.changes.len(), KEPT_CHANGES + 3);
        assert!(!serde_json::to_string(&new).unwrap().contains("hunter2"));
        assert!(merged(&[&old, &new]) == new && merged(&[&new, &old]) == new);
        assert_eq!((value(&new, "kept"), value(&new, "removed")), (Some("1"), None));
        assert!(new.undo(1).unwrap_err().to_string().contains("too old"));
    }

    #[test]
    fn large_values_neither_grow_the_history_nor_block_changes() {
        let mut history = History::default();
        for letter in 'a'..='z' {
            history = set(&history, "a", Some(&letter.to_string().repeat(MAX_BYTES - 1)));
        }

        assert!(serde_json::to_vec(&history).unwrap().len() < 2 * KEPT_BYTES);
        assert!(
            history
                .with(Edit::from([("b".into(), Some("1".into()))]), None, String::new(), Duration::ZERO)
                .is_err()
        );
        assert_eq!(value(&set(&history, "a", None), "a"), None);
    }
}
