//! What a node collects for each reader between two polls.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(super) const MAX_WATCHES: usize = 16;
/// A reader that has not polled for this long is forgotten.
pub(super) const EXPIRY: Duration = Duration::from_secs(60);
/// After this long it may lose its place to a new reader.
const IDLE: Duration = Duration::from_secs(10);

/// Identifies a poll. The first poll with an `id` starts the watch.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Reader {
    /// A random number that the reader has chosen.
    pub(super) id: u64,
    /// Ends the watch.
    #[serde(default)]
    pub(super) last: bool,
}

/// What was collected since the previous poll.
pub(super) struct Collected<T> {
    pub(super) content: T,
    /// The number of earlier polls that this node has seen.
    pub(super) sequence: u64,
    pub(super) since: Instant,
}

#[derive(Default)]
pub(super) struct Watches<T> {
    is_active: AtomicBool,
    by_reader: Mutex<Vec<(u64, Collected<T>)>>,
}

impl<T: Default> Watches<T> {
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    pub(super) fn feed(&self, now: Instant, mut add: impl FnMut(&mut T)) {
        if !self.is_active() {
            return;
        }
        let mut watches = self.by_reader.lock();
        watches.retain(|(_, watch)| now - watch.since < EXPIRY);
        watches.iter_mut().for_each(|(_, watch)| add(&mut watch.content));
        if watches.is_empty() {
            self.is_active.store(false, Ordering::Relaxed);
        }
    }

    /// Takes what was collected, and goes on collecting in `next`.
    pub(super) fn poll(&self, reader: Reader, next: T, now: Instant) -> Result<Collected<T>, String> {
        let mut watches = self.by_reader.lock();
        let collected = match watches.iter().position(|(id, _)| *id == reader.id) {
            Some(index) => watches.remove(index).1,
            None => Collected { content: T::default(), sequence: 0, since: now },
        };
        if reader.last {
            return Ok(collected);
        }

        if watches.len() == MAX_WATCHES {
            // The list is in the order of the polls.
            if watches.first().is_some_and(|(_, oldest)| now - oldest.since < IDLE) {
                return Err(format!("it already has {MAX_WATCHES} readers. Stop one of them"));
            }
            watches.remove(0);
        }
        watches.push((reader.id, Collected { content: next, sequence: collected.sequence + 1, since: now }));
        self.is_active.store(true, Ordering::Relaxed);
        Ok(collected)
    }
}
