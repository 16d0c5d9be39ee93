//! Lets the reads of a busy thread pass through their stages together.
//!
//! The code of one small read exceeds the CPU's instruction cache and branch predictor, but that of one stage does not.
//! Source: Larus and Parkes, "Using Cohort Scheduling to Enhance Server Performance" (2002).

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Requests of different connections that begin this close together have probably queued.
const BACK_TO_BACK: Duration = Duration::from_micros(200);
const MAX_SCORE: u8 = 16;

thread_local! {
    static PREVIOUS: Cell<Option<(u16, Instant)>> = const { Cell::new(None) };
    /// Rises with each request that has queued, and falls with each other one.
    static SCORE: Cell<u8> = const { Cell::new(0) };
}

/// Notes a read from a client's `port`.
pub fn begin(port: u16, now: Instant) {
    let has_queued = PREVIOUS
        .replace(Some((port, now)))
        .is_some_and(|(other, at)| other != port && now - at < BACK_TO_BACK);
    SCORE.set(if has_queued { MAX_SCORE.min(SCORE.get() + 1) } else { SCORE.get().saturating_sub(3) });
}

/// Ends a stage. On a busy thread, the other requests then catch up.
pub async fn next() {
    if SCORE.get() > MAX_SCORE / 2 {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_reads_that_queue_behind_other_clients_yield() {
        let mut now = Instant::now();
        for (clients, gap, yields) in [(8, 50, true), (1, 50, false), (8, 50, true), (8, 1000, false)] {
            for request in 0..20 {
                now += Duration::from_micros(gap);
                begin(request % clients, now);
            }
            assert_eq!(next().now_or_never().is_none(), yields);
        }
    }
}
