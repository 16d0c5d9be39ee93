//! The slowest requests of each recent minute, so that an old incident does not hide a new one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::record::Draft;

pub(super) const MINUTES: u64 = 60;
pub(super) const PER_MINUTE: usize = 10;

pub(super) struct Slowest {
    start: Instant,
    minutes: Mutex<VecDeque<Minute>>,
    /// The newest minute, and the microseconds that a request must reach to enter it.
    newest: AtomicU64,
    threshold: AtomicU64,
}

struct Minute {
    number: u64,
    drafts: Vec<Draft>,
}

impl Slowest {
    pub(super) fn new(start: Instant) -> Slowest {
        Slowest { start, minutes: Mutex::default(), newest: AtomicU64::new(0), threshold: AtomicU64::new(0) }
    }

    fn minute(&self, now: Instant) -> u64 {
        (now - self.start).as_secs() / 60
    }

    pub(super) fn wants(&self, draft: &Draft, now: Instant) -> bool {
        self.minute(now) > self.newest.load(Ordering::Acquire)
            || draft.own_time().as_micros() as u64 >= self.threshold.load(Ordering::Relaxed)
    }

    /// Leaves the draft that it displaces, whose buffers the next request reuses.
    pub(super) fn add(&self, draft: &mut Draft, now: Instant) {
        let number = self.minute(now);
        let mut minutes = self.minutes.lock();
        if minutes.back().is_none_or(|newest| newest.number < number) {
            minutes.retain(|minute| minute.number + MINUTES > number);
            minutes.push_back(Minute { number, drafts: Vec::with_capacity(PER_MINUTE) });
        }
        let Some(Minute { number, drafts }) = minutes.back_mut() else { return };

        if drafts.len() < PER_MINUTE {
            drafts.push(std::mem::take(draft));
        } else if let Some(fastest) = drafts.iter_mut().min_by_key(|kept| kept.own_time())
            && fastest.own_time() < draft.own_time()
        {
            std::mem::swap(fastest, draft);
        }

        let fastest = drafts.iter().map(Draft::own_time).min().filter(|_| drafts.len() == PER_MINUTE);
        self.threshold.store(fastest.map_or(0, |time| time.as_micros() as u64), Ordering::Relaxed);
        self.newest.store(*number, Ordering::Release);
    }

    pub(super) fn read<T>(&self, now: Instant, select: impl Fn(&Draft) -> Option<T>) -> Vec<T> {
        let minutes = self.minutes.lock();
        let recent = minutes.iter().filter(|minute| minute.number + MINUTES > self.minute(now));
        recent.flat_map(|minute| &minute.drafts).filter_map(select).collect()
    }
}
