//! One commit of a name at a time.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use kodiak_ring::KeyHash;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The locks that are held or awaited, each with the number of its users.
type Shard = parking_lot::Mutex<HashMap<KeyHash, (Arc<Mutex<()>>, usize)>>;

/// Spares this process's writers of a name from conflicting with each other. It protects nothing from other nodes.
///
/// Names never share a lock, because a quiet caller would then wait for a request in a busy caller's queue.
pub(super) struct KeyLocks {
    shards: Vec<Shard>,
}

/// Counts as a user of its lock while it waits too, so that a cancelled wait leaves nothing behind.
pub(super) struct KeyGuard<'a> {
    shard: &'a Shard,
    hash: KeyHash,
    held: Option<OwnedMutexGuard<()>>,
}

impl KeyLocks {
    pub(super) fn new() -> KeyLocks {
        KeyLocks { shards: (0..=u8::MAX).map(|_| Shard::default()).collect() }
    }

    pub(super) async fn lock(&self, hash: KeyHash) -> KeyGuard<'_> {
        let [.., last] = hash.0;
        let shard = &self.shards[usize::from(last)];
        let lock = {
            let mut locks = shard.lock();
            let (lock, users) = locks.entry(hash).or_default();
            *users += 1;
            lock.clone()
        };
        let mut guard = KeyGuard { shard, hash, held: None };
        guard.held = Some(lock.lock_owned().await);
        guard
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        drop(self.held.take());
        if let Entry::Occupied(mut entry) = self.shard.lock().entry(self.hash) {
            let (_, users) = entry.get_mut();
            *users -= 1;
            if *users == 0 {
                entry.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_the_same_name_waits_and_unused_locks_are_freed() {
        let (locks, name, mut similar) = (KeyLocks::new(), KeyHash([7; _]), KeyHash([7; _]));
        similar.0[0] = 8;
        let held = locks.lock(name).now_or_never().unwrap();
        assert!(locks.lock(similar).now_or_never().is_some());

        let mut next = Box::pin(locks.lock(name));
        assert!(next.as_mut().now_or_never().is_none());
        drop(held);
        assert!(locks.lock(name).now_or_never().is_none());
        assert!(next.now_or_never().is_some());
        assert!(locks.shards.iter().all(|shard| shard.lock().is_empty()));
    }
}
