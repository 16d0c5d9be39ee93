//! Clients come first: what the repair asks of a device waits while they use it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kodiak_storage_api::NodeError;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How often it is looked whether clients use the device.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// With fewer calls of clients in that time nobody uses it.
const CALLS: u64 = 5;
/// A call of the repair leaves the device to clients for so many times as long as it took …
const REST: u32 = 4;
/// … and at most for so long.
const LONGEST: Duration = Duration::from_millis(200);
/// … and does this part of what it would do at once otherwise: clients wait for it where it has the processor or the disk.
const PART: usize = 4;
/// A call of the repair waits so long for its turn: well within the deadline of a call from another machine.
const PATIENCE: Duration = Duration::from_secs(1);

/// Who uses a device.
pub struct Courtesy {
    calls: AtomicU64,
    look: Mutex<Look>,
    turn: tokio::sync::Mutex<()>,
}

struct Look {
    at: Instant,
    calls: u64,
    busy: bool,
}

impl Default for Courtesy {
    fn default() -> Courtesy {
        let look = Look { at: Instant::now(), calls: 0, busy: false };
        Courtesy { calls: AtomicU64::new(0), look: Mutex::new(look), turn: tokio::sync::Mutex::new(()) }
    }
}

impl Courtesy {
    /// Notes a call of a client.
    pub fn client(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// A call of the repair. While clients use the device it is one at a time, and takes a fifth of the time. Who would
    /// have to wait for long is told so ([`NodeError::Overloaded`]): a call that is late would pass for one to a device
    /// that is down.
    pub async fn after_clients<T>(
        &self,
        call: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        if !self.is_busy() {
            return call.await;
        }
        let turn = tokio::time::timeout(PATIENCE, self.turn.lock()).await;
        let _turn = turn.map_err(|_| NodeError::Overloaded)?;
        let begun = Instant::now();
        let answer = call.await;
        tokio::time::sleep((begun.elapsed() * REST).min(LONGEST)).await;
        answer
    }

    /// How much of something a call of the repair may do.
    pub fn at_once(&self, most: usize) -> usize {
        if self.is_busy() { most.div_ceil(PART) } else { most }
    }

    fn is_busy(&self) -> bool {
        let mut look = self.look.lock();
        let now = Instant::now();
        if now - look.at >= LOOK_EVERY {
            let calls = self.calls.load(Ordering::Relaxed);
            // After a long time without a call of the repair, what counts is how many there were in each while.
            let whiles = (now - look.at).div_duration_f64(LOOK_EVERY);
            let busy = (calls - look.calls) as f64 >= CALLS as f64 * whiles;
            *look = Look { at: now, calls, busy };
        }
        look.busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn time_of(courtesy: &Courtesy) -> Duration {
        let begun = Instant::now();
        courtesy.after_clients(work(Duration::from_millis(10))).await.expect("a turn");
        begun.elapsed()
    }

    async fn work(time: Duration) -> Result<(), NodeError> {
        tokio::time::sleep(time).await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn the_repair_waits_while_clients_are_there() {
        let courtesy = Courtesy::default();
        assert_eq!(time_of(&courtesy).await, Duration::from_millis(10));
        (0..20).for_each(|_| courtesy.client());
        tokio::time::advance(LOOK_EVERY).await;
        assert_eq!(time_of(&courtesy).await, Duration::from_millis(50));
        // One after another.
        let begun = Instant::now();
        tokio::join!(time_of(&courtesy), time_of(&courtesy));
        assert_eq!(begun.elapsed(), Duration::from_millis(100));
        tokio::time::advance(LOOK_EVERY).await;
        assert_eq!(time_of(&courtesy).await, Duration::from_millis(10), "they have gone");
    }

    #[tokio::test(start_paused = true)]
    async fn who_would_wait_for_long_is_told_so() {
        let courtesy = Courtesy::default();
        (0..200).for_each(|_| courtesy.client());
        tokio::time::advance(LOOK_EVERY).await;
        let begun = Instant::now();
        let calls = (0..8).map(|_| courtesy.after_clients(work(Duration::from_millis(200))));
        let answers = futures_util::future::join_all(calls).await;
        // Three had their turn within a second, with what each leaves to clients.
        assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 3);
        assert!(answers.iter().flat_map(|answer| answer.as_ref().err()).all(|e| *e == NodeError::Overloaded));
        assert_eq!(begun.elapsed(), Duration::from_millis(1200));
    }
}
