//! Keeps a name readable and deletable when full replicas refuse to store its newest version.
//!
//! See "Full replicas" in `docs/design/replication.md`.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use kodiak_storage_api::{
    Note, NoteReply, ObjectPath, PolicyIndex, Replica, StoredVersion, Timestamp, Version,
};
use parking_lot::Mutex;

use super::Register;
use super::rounds::{Promises, Round};
use crate::store::{Store, StoreError};

/// Writes that are marked after a replica was seen to be full. Its refusal often arrives after the quorum.
const MARKED_WRITES: u32 = 1000;

/// The replicas that this coordinator has recently seen to be full.
#[derive(Default)]
pub(in crate::store) struct RecentlyFull {
    /// How many more writes that counts for.
    writes_left: AtomicU32,
    replicas: Mutex<Vec<Replica>>,
}

impl RecentlyFull {
    fn is_empty(&self) -> bool {
        self.writes_left.load(Relaxed) == 0
    }
}

impl Store {
    /// Refuses an upload whose record would be refused. Otherwise each retry would leave its blocks on other devices.
    pub(in crate::store) async fn require_space_for_record(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        if self.recently_full.is_empty() {
            return Ok(());
        }
        let register = Register::of(self, path, policy)?;
        // No write has this ballot, so the note only asks.
        let question = Note::WriteBack(register.key, Timestamp::ZERO);
        let full = register.count_replies(register.blocking_replicas(), question, NoteReply::No).await;
        if full + register.majority() <= register.replicas.len() {
            return Ok(());
        }
        self.recently_full.writes_left.store(MARKED_WRITES, Relaxed);
        Err(StoreError::Full)
    }
}

/// How a read gets its version onto a majority. A full replica makes it take the next way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    /// Asks the nearest majority.
    Nearest,
    /// Asks all replicas and uses the majority with the oldest versions, which leaves out a refused write.
    Oldest,
    /// Also lets the write-back use the reserve.
    Reserve,
}

impl ReadMode {
    pub(super) fn next(self) -> Result<ReadMode, StoreError> {
        match self {
            ReadMode::Nearest => Ok(ReadMode::Oldest),
            ReadMode::Oldest => Ok(ReadMode::Reserve),
            ReadMode::Reserve => Err(StoreError::Full),
        }
    }
}

impl Register<'_> {
    /// Remembers the round's full replicas. Returns whether any replica has been full recently.
    pub(super) fn note_full_replicas(&self, round: &Round, version: &Version) -> bool {
        let RecentlyFull { writes_left, replicas } = &self.store.recently_full;
        if round.met_full() {
            let mut known = replicas.lock();
            if writes_left.swap(MARKED_WRITES, Relaxed) == 0 {
                known.clear();
            }
            let proves_space = version.is_inline() && !version.may_use_reserve();
            for index in round.acceptors().iter().filter(|_| proves_space).chain(&round.full) {
                known.retain(|replica| !replica.is(&self.replicas[*index]));
            }
            known.extend(round.full.iter().map(|index| self.replicas[*index].clone()));
        }
        writes_left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// The replicas that were full recently, if the others are no majority. Otherwise none.
    pub(super) fn blocking_replicas(&self) -> Vec<usize> {
        if self.store.recently_full.is_empty() || self.available {
            return Vec::new();
        }
        let known = self.store.recently_full.replicas.lock();
        let was_full = |index: &usize| known.iter().any(|replica| replica.is(&self.replicas[*index]));
        let full: Vec<usize> = (0..self.replicas.len()).filter(was_full).collect();
        if full.len() + self.majority() > self.replicas.len() { full } else { Vec::new() }
    }

    /// Repair sets the marks that fail here.
    pub(super) async fn mark_chosen(&self, ballot: Timestamp, round: &Round) {
        self.confirmations(round.acceptors(), Note::Chosen(vec![(self.key, ballot)])).await;
    }

    pub(super) async fn is_marked_chosen(&self, ballot: Timestamp, holders: &[usize]) -> bool {
        self.confirmations(holders.to_vec(), Note::IsChosen(self.key, ballot)).await > 0
    }

    /// Lets the write at this ballot use the replicas' reserves.
    pub(super) async fn announce_write_back(&self, ballot: Timestamp) {
        self.confirmations((0..self.replicas.len()).collect(), Note::WriteBack(self.key, ballot)).await;
    }

    /// Promises for a new ballot, from the majority with the oldest versions.
    pub(super) async fn prepare_oldest(&self) -> Result<Option<Promises>, StoreError> {
        let ballot = self.store.clock.now();
        Ok(self.prepare(ballot, ballot, true).await?.map(Promises::oldest))
    }

    /// [`Register::help`] for full replicas.
    pub(super) async fn help_from_reserve(&self) -> Result<Option<StoredVersion>, StoreError> {
        let Some(promises) = self.prepare_oldest().await? else { return Ok(None) };
        self.announce_write_back(promises.ballot).await;
        self.adopt(&promises).await
    }
}
