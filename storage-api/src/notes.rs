//! Facts that coordinators leave with a replica, outside its log. A full device accepts them.
//!
//! A crash may lose any of them. That can fail a request, but never changes a result.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{DataId, ObjectKey, Timestamp};

/// Read leases that a device keeps at once.
const MAX_LEASES: usize = 1 << 16;
/// Announced write-backs that a device keeps at once. Each is normally used within a round trip.
const MAX_WRITE_BACKS: usize = 1 << 10;

/// A statement or a question for [`crate::StorageNode::note`]. New variants go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Note {
    /// Writes of this key that began before this ballot may lose their blocks, so they must not be retried.
    Close(ObjectKey, Timestamp),
    /// Whether it is certain that no [`Note::Close`] covers the write with this origin.
    IsOpen(ObjectKey, Timestamp),
    /// A majority has accepted the versions with these ballots.
    Chosen(Vec<(ObjectKey, Timestamp)>),
    /// Whether the replica holds the write with this origin, and was told that it was chosen.
    IsChosen(ObjectKey, Timestamp),
    /// A read depends on the write at this ballot, so a full device may store it in its reserve.
    WriteBack(ObjectKey, Timestamp),
    /// A client is reading this upload. The lease lasts for [`Notes::LEASE`].
    Lease(DataId),
    /// Whether this upload has a read lease.
    IsLeased(DataId),
}

/// The response to a [`Note`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NoteReply {
    /// The node runs a release that does not know this note.
    Unsupported,
    /// A question's answer is no, or a statement was not recorded.
    No,
    /// A question's answer is yes, or a statement was recorded.
    Yes,
    /// The response to [`Note::Close`].
    Closed {
        /// The ballot of the replica's version, or zero.
        held: Timestamp,
        /// The newest ballot that the replica may have promised or accepted for the key.
        barrier: Timestamp,
    },
}

impl From<bool> for NoteReply {
    fn from(is_yes: bool) -> NoteReply {
        if is_yes { NoteReply::Yes } else { NoteReply::No }
    }
}

/// A device's read leases and announced write-backs.
#[derive(Debug, Default)]
pub struct Notes {
    /// When each lease ends.
    leases: HashMap<DataId, Instant>,
    next_cleanup: Option<Instant>,
    write_backs: HashSet<(ObjectKey, Timestamp)>,
}

impl Notes {
    /// How long a read lease lasts unless it is renewed.
    pub const LEASE: Duration = Duration::from_secs(20);

    /// Handles the notes that do not depend on stored versions. Returns `None` for the others.
    pub fn handle(&mut self, note: &Note) -> Option<NoteReply> {
        let is_yes = match *note {
            Note::Lease(data) => self.lease(data),
            Note::IsLeased(data) => self.leases.get(&data).is_some_and(|end| *end > Instant::now()),
            Note::WriteBack(key, ballot) => {
                if self.write_backs.len() == MAX_WRITE_BACKS {
                    self.write_backs.clear();
                }
                self.write_backs.insert((key, ballot));
                true
            }
            Note::Close(..) | Note::IsOpen(..) | Note::Chosen(_) | Note::IsChosen(..) => return None,
        };
        Some(is_yes.into())
    }

    /// Whether [`Note::WriteBack`] has announced this write.
    pub fn is_write_back(&self, key: ObjectKey, ballot: Timestamp) -> bool {
        self.write_backs.contains(&(key, ballot))
    }

    fn lease(&mut self, data: DataId) -> bool {
        let now = Instant::now();
        if self.next_cleanup.is_none_or(|due| due <= now) {
            self.leases.retain(|_, end| *end > now);
            self.next_cleanup = Some(now + Notes::LEASE);
        }

        let fits = self.leases.len() < MAX_LEASES || self.leases.contains_key(&data);
        if fits {
            self.leases.insert(data, now + Notes::LEASE);
        }
        fits
    }
}
