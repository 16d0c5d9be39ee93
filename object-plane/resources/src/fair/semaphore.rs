//! A semaphore that serves flows in turn.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{FairQueue, Flow};

/// Gives each returned permit to the next waiting [`Flow`], however many waiters each flow has.
#[derive(Clone)]
#[non_exhaustive]
pub struct FairSemaphore(Arc<Mutex<State>>);

struct State {
    /// Zero while anything waits.
    available: usize,
    waiters: FairQueue<oneshot::Sender<FairPermit>>,
}

/// Returns to its semaphore when it is dropped.
#[non_exhaustive]
pub struct FairPermit(Option<FairSemaphore>);

impl FairSemaphore {
    /// A semaphore with this many permits.
    pub fn new(available: usize) -> FairSemaphore {
        FairSemaphore(Arc::new(Mutex::new(State { available, waiters: FairQueue::default() })))
    }

    /// The permits that are not in use.
    pub fn available_permits(&self) -> usize {
        self.0.lock().available
    }

    /// Takes a permit if one is free.
    pub fn try_acquire(&self) -> Option<FairPermit> {
        self.take(&mut self.0.lock())
    }

    /// Whether a flow may join a queue of this capacity. Its waiters must be fewer than an eighth of the free places,
    /// so the flow with the most is refused first.
    #[doc(hidden)]
    pub fn has_place_for(&self, flow: Flow, capacity: usize) -> bool {
        let state = self.0.lock();
        8 * state.waiters.len_of(flow) + state.waiters.len() < capacity
    }

    /// Waits for a permit. Safe to cancel.
    pub async fn acquire(&self, flow: Flow) -> FairPermit {
        loop {
            let granted = {
                let mut state = self.0.lock();
                if let Some(permit) = self.take(&mut state) {
                    return permit;
                }
                let (waiter, granted) = oneshot::channel();
                state.waiters.push(flow, waiter, 1);
                granted
            };
            if let Ok(permit) = granted.await {
                return permit;
            }
        }
    }

    fn take(&self, state: &mut State) -> Option<FairPermit> {
        state.available = state.available.checked_sub(1)?;
        Some(FairPermit(Some(self.clone())))
    }
}

impl FairPermit {
    #[doc(hidden)]
    pub fn is_semaphore_exhausted(&self) -> bool {
        self.0.as_ref().is_some_and(|semaphore| semaphore.available_permits() == 0)
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        while let Some(semaphore) = self.0.take() {
            let mut state = semaphore.0.lock();
            let Some((waiter, _)) = state.waiters.pop() else {
                state.available += 1;
                return;
            };
            drop(state);

            // Dropping the permit of a cancelled waiter would recurse once for each of them.
            if let Err(mut unused) = waiter.send(FairPermit(Some(semaphore))) {
                self.0 = unused.0.take();
            }
        }
    }
}
