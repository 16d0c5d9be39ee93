//! Moves the blocks of objects between storage policies. Records stay in their bucket's policy.
//!
//! `location` says where a record's blocks are. `object` moves one version, with the blocks that `copy` has written and
//! verified, and that `digest` checks if the source has no checksums. `admission` decides whether a copy may begin. `job`
//! and `worker` move a whole bucket, and `report` describes that. `docs/design/moves.md` has the argument.

mod admission;
mod copy;
mod digest;
mod emptied;
mod entry;
mod job;
mod location;
mod object;
mod report;
mod segments;
mod services;
#[cfg(test)]
mod tests;
mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kodiak_storage_api::{BLOCK_SIZE, budget};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

pub(super) use admission::{Needs, Reservation};
pub use copy::Throttle;
pub use location::{DataLocation, Stored, data_policy};
pub(super) use location::{IdMask, restore_listed_time};
pub(super) use object::Relocation;
pub use object::{Outcome, Target};
pub use report::{Amount, MovePlan, MoveReport};
pub use services::{SERVICES_ACCOUNT, is_movable_service_container};

use super::Store;

/// The source blocks in memory at once. With their fragments and the copies that are read back, they take four times this.
const MEMORY: usize = 8 * BLOCK_SIZE;
const DEFAULT_RATE: u64 = 64 << 20;
/// A failed scan is repeated after an hour, so an older failure was not repeated, or is another node's by now.
const FAILURE_REPORTED: Duration = Duration::from_secs(2 * 3600);

/// Moves objects and buckets. [`Store::moves`] returns it.
#[derive(Clone)]
pub struct Moves {
    store: Arc<Store>,
}

/// What the moves of one process share.
pub(super) struct Shared {
    /// One permit for each byte.
    memory: Semaphore,
    /// Bytes a second, for transitions and for bucket moves without a rate of their own.
    rate: AtomicU64,
    /// Wakes the search for jobs.
    started: Notify,
    failed_transition: Mutex<Option<FailedTransition>>,
    reserved: Arc<admission::Reserved>,
    locations: services::Locations,
}

struct FailedTransition {
    /// `ACCOUNT/BUCKET`
    bucket: String,
    error: String,
    at: Instant,
}

impl Default for Shared {
    fn default() -> Shared {
        Shared {
            memory: Semaphore::new(budget::scaled(MEMORY).max(BLOCK_SIZE)),
            rate: AtomicU64::new(DEFAULT_RATE),
            started: Notify::new(),
            failed_transition: Mutex::new(None),
            reserved: Arc::default(),
            locations: services::Locations::default(),
        }
    }
}

impl Shared {
    fn failed_transition(&self) -> Option<(String, String)> {
        let failed = self.failed_transition.lock();
        let recent = failed.as_ref().filter(|failed| failed.at.elapsed() < FAILURE_REPORTED)?;
        Some((recent.bucket.clone(), recent.error.clone()))
    }
}

impl Moves {
    pub fn default_move_rate(&self) -> u64 {
        self.store.moves.rate.load(Ordering::Relaxed)
    }

    pub fn note_failed_transition(&self, bucket: &str, error: String) {
        let failed = FailedTransition { bucket: bucket.to_owned(), error, at: Instant::now() };
        *self.store.moves.failed_transition.lock() = Some(failed);
    }

    pub fn forget_failed_transition(&self, bucket: &str) {
        self.store.moves.failed_transition.lock().take_if(|failed| failed.bucket == bucket);
    }
}
