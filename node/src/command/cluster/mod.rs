//! The `kodiak cluster` commands that a running cluster or a standalone node carries out.

pub mod class;
pub mod dispersion;
mod jobs;
pub mod policy;
pub mod power;
pub mod prepare_move;
mod protect;
pub mod rebalance;
mod records;
pub mod replicas;
pub mod rings;
mod standalone;
pub mod status;
pub mod token;
pub mod undo;
pub mod watch;

/// Seconds since 1970.
pub fn seconds() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
