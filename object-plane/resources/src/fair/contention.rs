//! Whether several callers use this process now. The proxy, the devices and the services each see only some of them.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Time is counted coarsely, so that busy threads rarely write the shared value.
const TICK_MS: u64 = 128;
const LASTS_TICKS: u64 = 8;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);
static ENDS: AtomicU64 = AtomicU64::new(0);

fn now() -> u64 {
    START.elapsed().as_millis() as u64 / TICK_MS
}

/// Makes [`is_contended`] true for about a second.
pub fn note_contention() {
    let ends = now() + LASTS_TICKS;
    if ENDS.load(Ordering::Relaxed) < ends {
        ENDS.store(ends, Ordering::Relaxed);
    }
}

/// Whether one caller's batches could delay another caller.
pub fn is_contended() -> bool {
    now() < ENDS.load(Ordering::Relaxed)
}
