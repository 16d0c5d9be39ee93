//! The state of a versioned key, and the journal record that stores a committed change to it.
//!
//! A journal record takes the place of the key's head. It has
//!
//! - the listing field [`Pending`], by which readers and listings recognise it;
//! - the header [`JOURNAL`]: the new head and the steps for the version records, as JSON;
//! - the layout and inline bytes of the version that it adds, or else of the new head if that is an object.
//!
//! The data stays outside the JSON so that every garbage collector sees the extents.

use bytes::Bytes;
use kodiak_storage_api::{
    Layout, ObjectPath, ObjectRecord, Pending, PolicyIndex, Row, Stamp, StoredVersion, Timestamp, Version,
    VersionId,
};
use serde::{Deserialize, Serialize};

use crate::store::StoreError;
use crate::store::moves::restore_listed_time;
use crate::store::register::Draft;

const JOURNAL: &str = "x-object-sysmeta-journal";
/// Listing field of a head: its timestamp. The entry's own time is the ballot, which advances with every change to
/// any version of the key.
const HEAD_TIME: &str = "-head-time";

/// A change to one version record. Applying it twice has the same result as applying it once.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Step {
    Add(VersionId, ObjectRecord),
    /// Replaces everything but the data.
    Edit(VersionId, ObjectRecord),
    Erase(VersionId),
}

impl Step {
    pub(super) fn id(&self) -> VersionId {
        match self {
            Step::Add(id, _) | Step::Edit(id, _) | Step::Erase(id) => *id,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Journal {
    head: Version,
    steps: Vec<Step>,
}

impl Journal {
    /// The record whose data the journal record carries. No change has two.
    fn with_data(&mut self) -> Option<&mut ObjectRecord> {
        let added = self.steps.iter_mut().find_map(|step| match step {
            Step::Add(_, record) => Some(record),
            Step::Edit(..) | Step::Erase(_) => None,
        });
        match (added, &mut self.head) {
            (Some(record), _) => Some(record),
            (None, Version::Live(record)) if !is_link(record) => Some(record),
            (None, _) => None,
        }
    }
}

/// A key as one read of its head found it, or as a change will leave it.
#[derive(Clone, Debug)]
pub struct KeyState {
    pub path: ObjectPath,
    pub policy: PolicyIndex,
    /// The write that was read. `None` if the key has no record.
    pub(super) stamp: Option<Stamp>,
    /// Its timestamp is at least the id of every version.
    pub(super) head: Version,
    /// Whether the stored record is a journal record.
    pub(super) pending: bool,
    /// Committed changes that the version records may not show yet.
    pub(super) steps: Vec<Step>,
    /// The inline bytes of the added version, or else of the head.
    pub(super) inline: Vec<Bytes>,
}

impl KeyState {
    pub(in crate::store) fn decode(
        path: &ObjectPath,
        policy: PolicyIndex,
        stored: Option<StoredVersion>,
    ) -> Result<KeyState, StoreError> {
        let mut key = KeyState {
            path: path.clone(),
            policy,
            stamp: None,
            head: Version::Deleted(Timestamp::ZERO),
            pending: false,
            steps: Vec::new(),
            inline: Vec::new(),
        };
        let Some(StoredVersion { version, stamp, inline }) = stored else { return Ok(key) };
        key.inline.extend(inline.filter(|_| version.is_inline()));
        (key.stamp, key.head) = (Some(stamp), version);
        let Version::Live(record) = &mut key.head else { return Ok(key) };
        if Pending::of(&record.listing).is_none() {
            record.listing.retain(|(name, _)| name != HEAD_TIME);
            return Ok(key);
        }
        let mut journal: Journal =
            serde_json::from_str(record.header(JOURNAL).unwrap_or_default()).map_err(|error| {
                StoreError::Corrupt(format!("the journal record of {path} is invalid: {error}"))
            })?;
        if let Some(with_data) = journal.with_data() {
            with_data.layout = std::mem::replace(&mut record.layout, Layout::Inline);
        }
        Ok(KeyState { head: journal.head, steps: journal.steps, pending: true, ..key })
    }

    /// Whether the journal record has a listing entry. A key that stays deleted must not appear as a prefix.
    pub(super) fn is_listed(&self, before: &KeyState) -> bool {
        self.head.live().is_some() || before.head.live().is_some()
    }

    /// The journal record that commits this state.
    pub(super) fn journal(&self, kind: Pending, before: &KeyState) -> Result<Draft, StoreError> {
        let mut journal = Journal { head: self.head.clone(), steps: self.steps.clone() };
        let mut listing = kind.fields(self.is_listed(before));
        if let Some(Step::Add(_, added)) = self.steps.last() {
            listing.extend(added.listing.iter().find(|(name, _)| name == ObjectRecord::RESERVED).cloned());
        }
        let (size, layout) = match journal.with_data() {
            Some(record) => {
                // Whatever replaces the journal record may free these extents.
                listing.extend(
                    record.listing.iter().find(|(name, _)| name == ObjectRecord::BLOCK_POLICY).cloned(),
                );
                (record.size, std::mem::replace(&mut record.layout, Layout::Inline))
            }
            None => (0, Layout::Inline),
        };
        if layout == Layout::Inline && self.inline.iter().map(|piece| piece.len() as u64).sum::<u64>() < size
        {
            return Err(StoreError::Corrupt(format!("a change of {} lacks its inline data", self.path)));
        }
        let json = serde_json::to_string(&journal).map_err(|error| StoreError::Refused(error.to_string()))?;
        let record = ObjectRecord {
            timestamp: self.time(),
            size,
            etag: String::new(),
            content_type: String::new(),
            headers: vec![(JOURNAL.into(), json)],
            listing,
            expires_at: self.head.live().and_then(|head| head.expires_at),
            layout,
        };
        Ok(Draft { version: Version::Live(record), inline: self.inline.clone(), at: Some(self.time()) })
    }

    /// The head that replaces the journal record once the steps are applied.
    pub(super) fn folded(&self) -> Draft {
        let mut draft = self.bare_head();
        if let Version::Live(record) = &mut draft.version {
            record.listing.push((HEAD_TIME.into(), hex::encode(record.timestamp.to_bytes())));
        }
        draft
    }

    pub(super) fn bare_head(&self) -> Draft {
        let inline = if self.head.is_inline() { self.inline.clone() } else { Vec::new() };
        Draft { version: self.head.clone(), inline, at: Some(self.time()) }
    }

    /// The head as a read of an unversioned key returns it.
    pub(in crate::store) fn into_stored(mut self) -> Option<StoredVersion> {
        let inline = self.inline.pop().filter(|_| self.head.is_inline());
        Some(StoredVersion { version: self.head, stamp: self.stamp?, inline })
    }

    /// When the current version last changed.
    pub(super) fn time(&self) -> Timestamp {
        self.head.timestamp()
    }

    /// Whether both states come from the same write of the head.
    pub(super) fn is(&self, other: &KeyState) -> bool {
        self.stamp.map(|stamp| stamp.origin) == other.stamp.map(|stamp| stamp.origin)
    }

    /// The link or the object, unless it has expired.
    pub fn current(&self, now: u64) -> Option<&ObjectRecord> {
        self.head.live().filter(|record| !record.expired(now))
    }

    /// The object without an id that is stored directly under the key, expired or not.
    pub fn object(&self) -> Option<&ObjectRecord> {
        self.head.live().filter(|record| !is_link(record))
    }

    /// The version that the head links to, expired or not.
    pub(super) fn linked(&self) -> Option<VersionId> {
        match self.head.live()?.layout {
            Layout::Version(id) => Some(id),
            Layout::Inline | Layout::Extents(_) => None,
        }
    }
}

fn is_link(record: &ObjectRecord) -> bool {
    matches!(record.layout, Layout::Version(_))
}

/// Whether a stored record must be read through [`KeyState::decode`].
pub(in crate::store) fn is_versioned_head(stored: Option<&StoredVersion>) -> bool {
    stored.and_then(|stored| stored.version.live()).is_some_and(|record| {
        is_link(record)
            || Pending::of(&record.listing).is_some()
            || record.listing.iter().any(|(name, _)| name == HEAD_TIME)
    })
}

/// Gives a head's listing entry the head's own timestamp.
pub(super) fn restore_time(row: &mut Row) {
    restore_listed_time(row);
    let Some(index) = row.extra.iter().position(|(name, _)| name == HEAD_TIME) else { return };
    let mut bytes = [0; Timestamp::ENCODED_LEN];
    if hex::decode_to_slice(row.extra.remove(index).1, &mut bytes).is_ok() {
        row.timestamp = Timestamp::from_bytes(bytes);
    }
}
