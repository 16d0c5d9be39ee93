//! Building blocks of the proxy's memory budgets, which `docs/design/limits.md` lists.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How often a waiting request asks one more holder to release its permits.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(100);

/// A semaphore whose holders can learn that another request is waiting.
///
/// A holder that waits for a slow client also waits for [`Pool::contended`], and releases its permits when
/// that returns. No request therefore depends on the progress of another request's client.
pub struct Pool {
    permits: Arc<Semaphore>,
    waiters: AtomicUsize,
    reclaim: Notify,
}

/// Counts a request among the waiters, even if it is cancelled.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Pool {
    pub fn new(permits: usize) -> Pool {
        let permits = Arc::new(Semaphore::new(permits));
        Pool { permits, waiters: AtomicUsize::new(0), reclaim: Notify::new() }
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn available(&self) -> usize {
        self.permits.available_permits()
    }

    pub fn try_acquire(&self, permits: usize) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_many_owned(u32::try_from(permits).ok()?).ok()
    }

    /// Waits for permits in arrival order, and reclaims them from slow holders meanwhile.
    pub async fn acquire(&self, permits: usize) -> OwnedSemaphorePermit {
        if let Some(granted) = self.try_acquire(permits) {
            return granted;
        }
        self.waiters.fetch_add(1, Ordering::SeqCst);
        let _waiter = Waiter(&self.waiters);
        let mut granted = pin!(acquire(&self.permits, u32::try_from(permits).unwrap_or(u32::MAX)));
        loop {
            self.reclaim.notify_one();
            if let Ok(granted) = timeout(RECLAIM_INTERVAL, &mut granted).await {
                return granted;
            }
        }
    }

    /// Returns when the caller should release its permits. The caller that has waited longest is chosen.
    pub async fn contended(&self) {
        loop {
            self.reclaim.notified().await;
            // A notification can outlive the request that sent it.
            if self.waiters.load(Ordering::SeqCst) > 0 {
                return;
            }
        }
    }
}

/// Waits for permits of a semaphore that is never closed.
pub(crate) async fn acquire(semaphore: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
    match semaphore.clone().acquire_many_owned(permits).await {
        Ok(granted) => granted,
        Err(_closed) => std::future::pending().await,
    }
}

/// Keeps `guard` alive until the last clone or slice of the bytes is dropped.
pub fn guarded(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        bytes: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_waiter_reclaims_nothing() {
        let pool = Pool::new(1);
        let _held = pool.acquire(1).await;
        assert!(pool.acquire(1).now_or_never().is_none());
        assert!(pool.contended().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_reclaims_from_as_many_holders_as_it_needs() {
        let pool = Arc::new(Pool::new(3));
        for _ in 0..3 {
            let (pool, held) = (pool.clone(), pool.acquire(1).await);
            tokio::spawn(async move {
                pool.contended().await;
                drop(held);
            });
        }
        drop(pool.acquire(2).await);
        tokio::task::yield_now().await;
        assert_eq!(pool.available(), 2);
    }
}
