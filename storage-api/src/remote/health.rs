//! How long a peer's answers take, and whether it has any.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// For how long a peer that is being filled is asked after others.
const SHY: Duration = Duration::from_secs(1);

/// Assumed before the first answer.
const UNKNOWN: Duration = Duration::from_millis(20);
/// No answer is called late before this.
const MIN: Duration = Duration::from_millis(5);
/// Every answer is late after this.
const MAX: Duration = Duration::from_secs(1);

/// A smoothed time of answers and its spread. Their sum with the spread four times is about what 19 of 20
/// answers keep to. Source: Jacobson, "Congestion Avoidance and Control" (1988).
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Mean and mean deviation, seconds.
    seen: Mutex<Option<(f64, f64)>>,
}

impl Pace {
    /// An answer took so long.
    pub fn record(&self, took: Duration) {
        let took = took.as_secs_f64();
        let mut seen = self.seen.lock();
        *seen = Some(match *seen {
            None => (took, took / 2.0),
            Some((mean, spread)) => {
                let error = took - mean;
                (mean + error / 8.0, spread + (error.abs() - spread) / 4.0)
            }
        });
    }

    /// An answer that takes longer is late.
    pub fn late(&self) -> Duration {
        let seen = *self.seen.lock();
        seen.map_or(UNKNOWN, |(mean, spread)| Duration::from_secs_f64(mean + 4.0 * spread)).clamp(MIN, MAX)
    }
}

/// Whether a peer has said of late that a replica of it is being filled: the others have the answers.
#[derive(Debug, Default)]
pub(super) struct Filling {
    /// Nobody takes the lock of a peer that is whole.
    said: AtomicBool,
    until: Mutex<Option<Instant>>,
}

impl Filling {
    /// It has said so.
    pub fn note(&self) {
        *self.until.lock() = Some(Instant::now() + SHY);
        self.said.store(true, Ordering::Release);
    }

    /// Whether it is better asked after the others.
    pub fn is_so(&self) -> bool {
        if !self.said.load(Ordering::Acquire) {
            return false;
        }
        let until = self.until.lock();
        let is_so = until.is_some_and(|until| Instant::now() < until);
        // Under the lock, so that what is noted now is not forgotten.
        self.said.store(is_so, Ordering::Release);
        is_so
    }
}

/// Whether a write has ended without the peer's response.
#[derive(Debug, Default)]
pub(super) struct MissedWrites(AtomicBool);

impl MissedWrites {
    pub fn begin(&self) -> UnconfirmedWrite<'_> {
        UnconfirmedWrite(self)
    }

    pub fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Counts as missed when it is dropped, so a cancelled write counts too.
pub(super) struct UnconfirmedWrite<'a>(&'a MissedWrites);

impl UnconfirmedWrite<'_> {
    pub fn confirm(self) {
        std::mem::forget(self);
    }
}

impl Drop for UnconfirmedWrite<'_> {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_is_being_filled_is_asked_after_others_for_a_while() {
        let filling = Filling::default();
        assert!(!filling.is_so());
        filling.note();
        assert!(filling.is_so());
        tokio::time::advance(SHY).await;
        assert!(!filling.is_so() && !filling.is_so());
        filling.note();
        assert!(filling.is_so());
    }

    #[test]
    fn late_follows_what_is_usual() {
        let pace = Pace::default();
        assert_eq!(pace.late(), UNKNOWN);
        (0..100).for_each(|_| pace.record(Duration::from_micros(300)));
        assert_eq!(pace.late(), MIN);
        (0..100).for_each(|_| pace.record(Duration::from_millis(40)));
        assert!(pace.late() > Duration::from_millis(39) && pace.late() < Duration::from_millis(60));
        (0..100).for_each(|_| pace.record(Duration::from_secs(9)));
        assert_eq!(pace.late(), MAX);
    }
}
