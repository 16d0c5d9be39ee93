//! Copies of a lock that every call takes, so that cores seldom share one.

use std::sync::atomic::{AtomicUsize, Ordering};

const SHARDS: usize = 16;

/// Spreads threads evenly over the shards.
pub(super) fn thread_shard() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS);
    SHARD.with(|shard| *shard)
}

/// CPUs prefetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

#[derive(Default)]
pub(super) struct Sharded<T>(Box<[Padded<T>; SHARDS]>);

impl<T> Sharded<T> {
    /// The calling thread's copy.
    pub(super) fn local(&self) -> &T {
        &self.0[thread_shard()].0
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|shard| &shard.0)
    }
}
