//! Keeps a failed write from taking effect after a delete that found nothing.
//!
//! A read asks only a majority. Another replica can hold a write that has failed, and repair would complete it later.

use kodiak_storage_api::Stamp;

use super::read::PATIENCE;
use super::rounds::Promises;
use super::{ATTEMPTS, Register};
use crate::store::StoreError;

/// What the replicas of a name hold.
enum Replicas {
    /// Every replica has responded, and all hold this.
    Agree(Option<Stamp>),
    MayDiffer,
}

impl Replicas {
    fn of(promises: &Promises) -> Replicas {
        let held = promises.newest().map(|(_, stamp)| stamp);
        let agreeing =
            promises.answers.iter().filter(|(_, promise)| !promise.doubtful && promise.held == held);
        if agreeing.count() == promises.replicas { Replicas::Agree(held) } else { Replicas::MayDiffer }
    }
}

impl Register<'_> {
    /// Afterwards every earlier write of the name has taken effect, or never will. Returns whether the name may hold
    /// a version now. Writes nothing if all replicas agree: their promises refuse a write that is still on its way.
    pub(in crate::store) async fn supersede_failed_writes(&self) -> Result<bool, StoreError> {
        if self.available {
            return Ok(false);
        }
        match self.supersede_by_map().await {
            Err(StoreError::OldMap) => self.store.newer_map(&self.map).await?,
            done => return done,
        }
        let supersede =
            || async { Register::of(self.store, &self.path, self.key.policy)?.supersede_by_map().await };
        self.store.by_newest_map(supersede).await
    }

    async fn supersede_by_map(&self) -> Result<bool, StoreError> {
        let mut turn = None;
        for attempt in 0..ATTEMPTS {
            if attempt >= PATIENCE {
                self.take_turn(&mut turn, attempt).await;
            }

            let ballot = self.store.clock.now();
            let Some(promises) = self.prepare(ballot, ballot, true).await? else { continue };
            match Replicas::of(&promises) {
                Replicas::Agree(held) => return Ok(held.is_some()),
                // The refusal has advanced the clock, so the next ballot may spare a tombstone.
                Replicas::MayDiffer if promises.contested && attempt == 0 => {}
                Replicas::MayDiffer if self.settle().await? => return Ok(true),
                Replicas::MayDiffer => {}
            }
        }
        Err(StoreError::lost_race())
    }
}
