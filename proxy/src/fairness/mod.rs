//! Shares the CPU between accounts, their keys and their buckets. See `docs/design/fairness.md`.
//!
//! Tokio runs tasks in the order of their wake-ups, so a caller's share would grow with its connections. Here a
//! connection that is woken first waits in a fair queue, and Tokio gets only a short window of work at a time.
//! A connection holds its place in that window only until its poll returns, and never while it waits for I/O.

#[cfg(test)]
mod front_tests;
mod run_queue;
mod task;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kodiak_storage_api::fair::{Flow, is_contended, note_contention};

use crate::store::StoreError;
use run_queue::RunQueue;

/// A new request is refused if its caller's work waits for the CPU for longer than this.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// More threads would contend for the lock of one queue.
const THREADS_PER_QUEUE: usize = 4;

/// The caller of a connection's latest request.
#[derive(Clone, Copy)]
struct Caller {
    flow: Flow,
    /// How long the connection has waited in that flow for its current poll.
    waited: Duration,
}

thread_local! {
    /// Set while a connection is polled.
    static CALLER: Cell<Option<Caller>> = const { Cell::new(None) };
    /// The flow of the last request that this thread has authenticated.
    static LAST_FLOW: Cell<Option<Flow>> = const { Cell::new(None) };
}

/// Charges the current connection's work to an authenticated caller from now on.
///
/// Fails if that caller already has too much work waiting. Other callers do not wait for that work, and are not refused.
pub(crate) fn identify(account: &str, caller: &str, bucket: &str) -> Result<(), StoreError> {
    let Some(previous) = CALLER.get() else { return Ok(()) };
    let flow = Flow::new(account, caller, bucket);
    CALLER.set(Some(Caller { flow, waited: Duration::ZERO }));
    if LAST_FLOW.replace(Some(flow)) != Some(flow) {
        note_contention();
    }
    if previous.waited > MAX_WAIT && previous.flow.has_same_parent(&flow) {
        metrics::counter!("kodiak_requests_shed_total").increment(1);
        crate::overload::note_refusal();
        return Err(StoreError::Overloaded);
    }
    Ok(())
}

/// The flow that the current connection is charged to.
pub(crate) fn current_flow() -> Flow {
    CALLER.get().map(|caller| caller.flow).unwrap_or_default()
}

/// Schedules the connections of one listener.
pub(crate) struct Scheduler {
    queues: Vec<Arc<RunQueue>>,
    connections: AtomicUsize,
}

impl Scheduler {
    /// Must be called within the runtime that will run the connections.
    pub(crate) fn new() -> Scheduler {
        Scheduler::with(is_contended)
    }

    fn with(has_several_callers: fn() -> bool) -> Scheduler {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let new_queue = |_| Arc::new(RunQueue::new(threads.min(THREADS_PER_QUEUE), has_several_callers));
        let queues = (0..threads.div_ceil(THREADS_PER_QUEUE)).map(new_queue).collect();
        Scheduler { queues, connections: AtomicUsize::new(0) }
    }

    /// Runs a connection. Until it calls [`identify`], as a health check never does, it is charged to its address.
    pub(crate) async fn run<F: Future>(&self, peer: IpAddr, connection: Pin<&mut F>) -> F::Output {
        let queue = &self.queues[self.connections.fetch_add(1, Ordering::Relaxed) % self.queues.len()];
        task::run(queue.clone(), Flow::new((), peer, ()), connection).await
    }
}
