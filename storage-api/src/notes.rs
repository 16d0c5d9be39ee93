//! Facts that coordinators leave with a replica, outside its log. A full device accepts them.
//!
//! A crash may lose any of them. That can fail a request, but never changes a result.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{DataId, DirectoryKey, ObjectKey, Timestamp};

/// Read leases that a device keeps at once.
const MAX_LEASES: usize = 1 << 16;
/// Announced write-backs that a device keeps at once. Each is normally used within a round trip.
const MAX_WRITE_BACKS: usize = 1 << 10;
/// Keys with a turn that a device keeps at once.
const MAX_TURNS: usize = 1 << 10;
/// How long a turn lasts, and how long one call waits for turns.
const TURN: Duration = Duration::from_secs(1);
const TURN_POLL: Duration = Duration::from_millis(2);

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
    /// Whether the replica holds the version with this ballot, and was told that its write was chosen.
    IsChosen(ObjectKey, Timestamp),
    /// A read depends on the write at this ballot, so a full device may store it in its reserve.
    WriteBack(ObjectKey, Timestamp),
    /// A client is reading this upload. The lease lasts for [`Notes::LEASE`].
    Lease(DataId),
    /// Whether this upload has a read lease.
    IsLeased(DataId),
    /// A coordinator that keeps losing races asks the replica to delay the other coordinators' ballots.
    TakeTurn {
        /// The contended key.
        key: ObjectKey,
        /// When the coordinator first asked. The oldest ticket gets the turn.
        ticket: Timestamp,
        /// Older ballots are in flight already, and are not delayed.
        from: Timestamp,
    },
    /// Ends the turn of this ticket.
    EndTurn(ObjectKey, Timestamp),
    /// The device may have missed writes, and should fetch them without waiting for its next repair pass.
    CatchUp,
    /// Asks for the totals of the versions that a container's entries link to, which are the current ones.
    CurrentVersions(DirectoryKey),
    /// Whether the device can take so many bytes of a background copy, and still keep some space for clients.
    HasSpaceForCopy(u64),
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
    /// The response to [`Note::CurrentVersions`].
    CurrentVersions {
        /// All live entries of the container on this replica.
        entries: u64,
        /// The entries that link to a version.
        count: u64,
        /// The size of those versions.
        bytes: u64,
    },
}

impl From<bool> for NoteReply {
    fn from(is_yes: bool) -> NoteReply {
        if is_yes { NoteReply::Yes } else { NoteReply::No }
    }
}

/// See [`Note::TakeTurn`].
#[derive(Debug)]
struct Turn {
    ticket: Timestamp,
    from: Timestamp,
    ends: Instant,
}

/// A device's read leases, announced write-backs and turns.
#[derive(Debug, Default)]
pub struct Notes {
    /// When each lease ends.
    leases: HashMap<DataId, Instant>,
    next_cleanup: Option<Instant>,
    write_backs: HashSet<(ObjectKey, Timestamp)>,
    turns: HashMap<ObjectKey, Turn>,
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
            Note::TakeTurn { key, ticket, from } => {
                self.take_turn(key, Turn { ticket, from, ends: Instant::now() + TURN })
            }
            Note::EndTurn(key, ticket) => {
                self.turns.get(&key).is_some_and(|turn| turn.ticket == ticket)
                    && self.turns.remove(&key).is_some()
            }
            Note::Close(..)
            | Note::IsOpen(..)
            | Note::Chosen(_)
            | Note::IsChosen(..)
            | Note::CatchUp
            | Note::HasSpaceForCopy(_)
            | Note::CurrentVersions(_) => {
                return None;
            }
        };
        Some(is_yes.into())
    }

    /// Whether [`Note::WriteBack`] has announced this write.
    pub fn is_write_back(&self, key: ObjectKey, ballot: Timestamp) -> bool {
        self.write_backs.contains(&(key, ballot))
    }

    /// Delays a write or a promise while another coordinator has the key's turn.
    pub async fn wait_for_turn(notes: &Mutex<Notes>, key: &ObjectKey, ballot: Timestamp) {
        let mut deadline = None;
        while notes.lock().delays(key, ballot) {
            let now = Instant::now();
            if *deadline.get_or_insert(now + TURN) <= now {
                return;
            }
            Box::pin(sleep(TURN_POLL)).await;
        }
    }

    fn delays(&self, key: &ObjectKey, ballot: Timestamp) -> bool {
        let Some(turn) = self.turns.get(key) else { return false };
        ballot > turn.from && !ballot.shares_clock(turn.ticket) && turn.ends > Instant::now()
    }

    fn take_turn(&mut self, key: ObjectKey, turn: Turn) -> bool {
        let now = Instant::now();
        self.turns.retain(|_, turn| turn.ends > now);
        if self.turns.get(&key).is_some_and(|current| current.ticket < turn.ticket) {
            return false;
        }
        if self.turns.len() < MAX_TURNS {
            self.turns.insert(key, turn);
        }
        true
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
