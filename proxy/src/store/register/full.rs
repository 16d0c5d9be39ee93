//! Keeps a name readable and deletable when full replicas refuse to store its newest version.
//!
//! See "Full replicas" in `docs/design/replication.md`.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use kodiak_storage_api::{Note, StoredVersion, Timestamp};

use super::Register;
use super::rounds::{Promises, Round};
use crate::store::StoreError;

/// Writes that are marked after a replica was seen to be full. Its refusal often arrives after the quorum.
const MARKED_WRITES: u32 = 1000;

/// How many more writes this coordinator marks as chosen.
#[derive(Default)]
pub(in crate::store) struct Marking(AtomicU32);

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
    /// Whether the round chose a version that a full replica may lack.
    pub(super) fn needs_mark(&self, round: &Round) -> bool {
        let Marking(left) = &self.store.marking;
        if round.met_full() {
            left.store(MARKED_WRITES, Relaxed);
        }
        left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() && round.chosen()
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
