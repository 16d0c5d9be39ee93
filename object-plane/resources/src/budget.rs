//! Scales the memory budgets of this process to its memory limit, cores and devices.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// From this limit on, budgets have their full size. Together they then take about two fifths of it.
pub const FULL: u64 = 4 << 30;
/// Budgets do not shrink further below this limit.
pub const MINIMUM: u64 = 256 << 20;

static LIMIT: AtomicU64 = AtomicU64::new(FULL);
static GROWTH: AtomicUsize = AtomicUsize::new(1);

/// Sets the limit in bytes. Call it before a store or a node is opened.
pub fn set_limit(bytes: u64) {
    LIMIT.store(bytes.clamp(MINIMUM, FULL), Ordering::Relaxed);
}

/// The size of a budget under the limit, rounded up.
pub fn scaled(full: usize) -> usize {
    (full as u64).saturating_mul(LIMIT.load(Ordering::Relaxed)).div_ceil(FULL) as usize
}

/// Sets the factor for limits on concurrent work. Call it before a store or a node is opened.
pub fn set_growth(factor: usize) {
    GROWTH.store(factor.max(1), Ordering::Relaxed);
}

/// A limit on concurrent work, raised on a large machine.
pub fn grown(base: usize) -> usize {
    base.saturating_mul(GROWTH.load(Ordering::Relaxed))
}

/// A budget for transfers, which shrinks under a small limit and grows on a large machine.
pub fn for_transfers(base: usize) -> usize {
    grown(scaled(base))
}
