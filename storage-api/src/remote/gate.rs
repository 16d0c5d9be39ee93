//! Calls are made by the rings of one map, and a node that uses those of another refuses them.
//!
//! Without that, a coordinator that has not heard of a new map could write to a majority of old replicas
//! after the new ones have been filled, and no reader by the new map would ever see it. See
//! `docs/design/rings.md`.

use std::cmp::Ordering;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Mutex, Notify, RwLock, RwLockReadGuard};
use tokio::time::timeout;

use super::sharded::Sharded;
use crate::NodeError;

/// How long a call waits for a node that does not have the caller's map yet.
const PATIENCE: Duration = Duration::from_secs(2);

/// The map whose rings a node goes by.
#[derive(Default)]
pub struct Gate {
    epoch: Sharded<RwLock<u64>>,
    /// The same, for those who do not wait.
    known: AtomicU64,
    /// Wakes those who wait in their order, so that a simulation repeats itself.
    changed: Notify,
    /// Two changes must not each lock some of the shards.
    adopting: Mutex<()>,
}

impl Gate {
    /// Epoch of the map that this node goes by.
    pub fn epoch(&self) -> u64 {
        self.known.load(Acquire)
    }

    /// Goes by another map once `adopt` has succeeded. Calls that are under way end before, others wait.
    pub async fn adopt<E>(&self, epoch: u64, adopt: impl AsyncFnOnce() -> Result<(), E>) -> Result<(), E> {
        let _adopting = self.adopting.lock().await;
        let locks: Vec<_> = self.epoch.all().map(RwLock::write).collect();
        let mut held = join_all(locks).await;
        adopt().await?;
        held.iter_mut().for_each(|shard| **shard = epoch);
        self.known.store(epoch, Release);
        self.changed.notify_waiters();
        Ok(())
    }

    /// Lets a call through that was placed by the map of an epoch; the guard is to be held while it is made.
    /// Epoch 0 is that of callers without a map.
    ///
    /// # Errors
    /// [`NodeError::OldMap`] if this node has a newer map.
    pub async fn enter(&self, epoch: u64) -> Result<RwLockReadGuard<'_, u64>, NodeError> {
        let here = self.epoch.local().read().await;
        if epoch == 0 || *here == epoch {
            return Ok(here);
        }
        let own = *here;
        drop(here);
        if own < epoch {
            // Whether it came or not is looked at below.
            let _ = Box::pin(timeout(PATIENCE, self.reached(epoch))).await;
        }
        let here = self.epoch.local().read().await;
        match (*here).cmp(&epoch) {
            Ordering::Equal => Ok(here),
            Ordering::Greater => Err(NodeError::OldMap),
            Ordering::Less => {
                let why = format!(
                    "the request uses cluster map {epoch}, but this node still has map {here}: try again"
                );
                Err(NodeError::Unavailable(why))
            }
        }
    }

    async fn reached(&self, epoch: u64) {
        loop {
            // Before the look, so that no change comes between.
            let changed = self.changed.notified();
            if self.epoch() >= epoch {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    async fn adopt(gate: &Gate, epoch: u64) {
        gate.adopt(epoch, async || Ok::<(), ()>(())).await.expect("adopted");
    }

    #[tokio::test(start_paused = true)]
    async fn only_calls_by_the_same_map_are_let_through() {
        let gate = Gate::default();
        adopt(&gate, 5).await;
        assert!(gate.enter(5).await.is_ok() && gate.enter(0).await.is_ok());
        assert!(matches!(gate.enter(4).await, Err(NodeError::OldMap)));
        assert!(matches!(gate.enter(6).await, Err(NodeError::Unavailable(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_for_a_map_that_comes_and_a_map_for_calls_that_are_under_way() {
        let gate = Arc::new(Gate::default());
        adopt(&gate, 5).await;
        let early = tokio::spawn({
            let gate = gate.clone();
            async move { gate.enter(6).await.is_ok() }
        });
        let under_way = gate.enter(5).await.expect("the same map");
        let adopting = tokio::spawn({
            let gate = gate.clone();
            async move { adopt(&gate, 6).await }
        });
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!adopting.is_finished() && !early.is_finished());
        drop(under_way);
        assert!(early.await.expect("no panic"));
        assert_eq!(gate.epoch(), 6);
    }

    #[tokio::test]
    async fn a_map_that_cannot_be_adopted_changes_nothing() {
        let gate = Gate::default();
        adopt(&gate, 5).await;
        assert_eq!(gate.adopt(6, async || Err("no room")).await, Err("no room"));
        assert!(gate.enter(5).await.is_ok());
    }
}
