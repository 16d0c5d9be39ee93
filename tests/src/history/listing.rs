//! What a listing promises. It is no snapshot, so each thing that it shows is judged by itself.
//!
//! A listing makes claims: that each entry exists, and which version is latest. A claim is justified once it has been
//! true in some state before the listing ended. It stays justified until a write that was acknowledged before the
//! listing began makes it obsolete.

use super::model::{Ids, Key, Version};
use super::{Entry, Event, Name, Operation, Outcome, Versioning};

/// The justified claims of a listing: a bit for each entry, and [`LATEST`].
pub(super) type Claims = u128;

const LATEST: Claims = 1 << 127;

pub(super) struct Listing<'a> {
    event: &'a Event,
    /// Newest first.
    entries: Vec<Entry>,
    /// Whether it shows only the current object.
    plain: bool,
    /// A plain listing can show a write that is in progress or failed, even if that never takes effect.
    tentative: bool,
    /// The writes that were acknowledged before it began.
    acknowledged: Vec<u32>,
}

impl<'a> Listing<'a> {
    pub fn of(event: &'a Event, history: &[Event]) -> Option<Listing<'a>> {
        let Outcome::Listed(entries) = &event.outcome else { return None };
        let plain = event.operation == Operation::List || event.versioning == Versioning::Never;
        let content = entries.first().and_then(|entry| entry.content);
        let mut open = history.iter().filter(|other| other.begun < event.ended && !other.ended_before(event));
        let tentative = open.any(|other| match other.operation {
            Operation::Put(written, _) => content == Some(written),
            Operation::Delete(_) => content.is_none(),
            Operation::DeleteVersion { .. } | Operation::Restore(_) => true,
            _ => false,
        });
        let acknowledged = history.iter().filter(|other| other.ended_before(event)).map(|other| other.number);
        let with_write =
            |entry: &Entry| Entry { write: entry.write.or(only_write(entry, history)), ..*entry };
        let entries = entries.iter().map(with_write).collect();
        Some(Listing { event, entries, plain, tentative, acknowledged: acknowledged.collect() })
    }

    fn shows(&self, entry: &Entry, version: &Version, ids: &Ids) -> bool {
        ids.describes(entry, self.event.api, version)
    }

    fn latest<'k>(&self, key: &'k Key) -> Option<&'k Version> {
        if self.plain { key.current() } else { key.latest() }
    }

    fn claimed_latest(&self) -> Option<&Entry> {
        self.entries.iter().find(|entry| self.plain || entry.latest)
    }

    /// The claims that the empty key justifies.
    pub fn initial(&self) -> Claims {
        if self.claimed_latest().is_none() { LATEST } else { 0 }
    }

    /// Updates the claims after a change by an event, or by a lifecycle rule. Returns `None` if the change commits a
    /// version after one that the listing shows as newer.
    pub fn follow(
        &self,
        mut claims: Claims,
        change: (&Key, &Key),
        by: Option<&Event>,
        ids: &Ids,
    ) -> Option<Claims> {
        let (before, after) = change;
        let binding = by.is_some_and(|event| event.ended_before(self.event));
        let latest = self.latest(after);
        if self.latest(before).map(|version| version.write) != latest.map(|version| version.write) {
            let justified = match (self.claimed_latest(), latest) {
                (None, None) => true,
                // A version listing that overlaps the change may mark neither version.
                (None, Some(_)) => !binding && !self.plain,
                (Some(entry), Some(version)) if self.plain => entry.content == version.content,
                (Some(entry), Some(version)) => self.shows(entry, version, ids),
                (Some(_), None) => false,
            };
            if justified {
                claims |= LATEST;
            } else if binding {
                claims &= !LATEST;
            }
        }
        if self.plain {
            return Some(claims);
        }
        let lacks =
            |key: &Key, version: &Version| key.versions.iter().all(|other| other.write != version.write);
        for removed in before.versions.iter().filter(|version| binding && lacks(after, version)) {
            for (index, entry) in self.entries.iter().enumerate() {
                let remains = || after.versions.iter().any(|other| self.shows(entry, other, ids));
                if self.shows(entry, removed, ids) && !remains() {
                    claims &= !(1 << index);
                }
            }
        }
        // A null version that Swift has kept is listed by its ID from now on.
        for named in after.versions.iter().filter(|version| version.was_null) {
            let Some(null) = before.versions.iter().find(|old| old.null && old.write == named.write) else {
                continue;
            };
            for (index, entry) in self.entries.iter().enumerate() {
                let remains = || after.versions.iter().any(|other| self.shows(entry, other, ids));
                if self.shows(entry, named, ids) {
                    claims |= 1 << index;
                } else if binding && self.shows(entry, null, ids) && !remains() {
                    claims &= !(1 << index);
                }
            }
        }
        let Some(added) = after.versions.last().filter(|version| lacks(before, version)) else {
            return Some(claims);
        };
        for (index, entry) in
            self.entries.iter().enumerate().filter(|(_, entry)| self.shows(entry, added, ids))
        {
            let exists = |newer: &Entry| after.versions.iter().any(|version| self.is(newer, version, ids));
            if self.is(entry, added, ids) && self.entries[..index].iter().any(exists) {
                return None;
            }
            claims |= 1 << index;
        }
        Some(claims)
    }

    /// Whether the entry shows this version and cannot be another. Null delete markers all look alike.
    fn is(&self, entry: &Entry, version: &Version, ids: &Ids) -> bool {
        let identified = matches!(entry.name, Name::Id(id) if ids.identifies(id, version));
        self.shows(entry, version, ids) && (identified || entry.write.is_some())
    }

    /// Whether the listing lacks this version although its write was acknowledged in time.
    pub fn omits(&self, version: &Version, ids: &Ids) -> bool {
        !self.plain && self.acknowledged.contains(&version.write) && !self.has(version, ids)
    }

    fn has(&self, version: &Version, ids: &Ids) -> bool {
        self.entries.iter().any(|entry| self.shows(entry, version, ids))
    }

    /// Whether the listing can end in this state.
    pub fn accepts(&self, claims: Claims, key: &Key, ids: &Ids) -> bool {
        if self.plain {
            return self.entries.len() <= 1 && (self.tentative || claims & LATEST != 0);
        }
        claims == LATEST | ((1 << self.entries.len()) - 1)
            && self.entries.iter().filter(|entry| entry.latest).count() <= 1
            && !key.versions.iter().any(|version| self.omits(version, ids))
    }
}

/// The write of an entry's content, unless a copy has the same.
fn only_write(entry: &Entry, history: &[Event]) -> Option<u32> {
    let mut writes = history.iter().filter(|event| {
        matches!(event.operation, Operation::Put(content, _) if Some(content) == entry.content)
            && event.may_have_effect()
    });
    let first = writes.next()?;
    writes.next().is_none().then_some(first.number)
}
