//! Scales the memory budgets of this process to its memory limit.

use std::sync::atomic::{AtomicU64, Ordering};

/// From this limit on, budgets have their full size. Together they then take about two fifths of it.
const FULL: u64 = 4 << 30;
/// Budgets do not shrink further below this limit.
pub const MINIMUM: u64 = 256 << 20;

static LIMIT: AtomicU64 = AtomicU64::new(FULL);

/// Sets the limit in bytes. Call it before a store or a node is opened.
pub fn set_limit(bytes: u64) {
    LIMIT.store(bytes.clamp(MINIMUM, FULL), Ordering::Relaxed);
}

/// The size of a budget under the limit, rounded up.
pub fn scaled(full: usize) -> usize {
    (full as u64).saturating_mul(LIMIT.load(Ordering::Relaxed)).div_ceil(FULL) as usize
}
