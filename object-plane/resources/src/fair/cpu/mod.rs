//! Shares the CPU between connections by their flows.
//!
//! Tokio runs tasks in the order of their wake-ups, so a caller's share would grow with its connections. Here a
//! connection that is woken first waits in a fair queue, and Tokio gets only a short window of work at a time.
//! A connection holds its place in that window only until its poll returns, and never while it waits for I/O.

mod run_queue;
mod task;
#[cfg(test)]
mod tests;
mod yielding;

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::Flow;
use run_queue::RunQueue;
pub use yielding::{YieldPoint, YieldingWrites};

/// More threads would contend for the lock of one queue.
const THREADS_PER_QUEUE: usize = 4;
/// While other callers may be waiting, a connection yields after this time.
const TIME_SLICE: Duration = Duration::from_micros(200);

/// One turn of a connection on a thread.
#[derive(Clone, Copy)]
struct Turn {
    flow: Flow,
    /// How long the connection has waited in that flow for this turn.
    waited: Duration,
    begun: Instant,
    has_several_callers: fn() -> bool,
}

thread_local! {
    /// Set while a connection is polled.
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
}

/// Charges the current connection's work to a flow from now on.
///
/// Returns how long it has just waited behind the same caller's work, or `None` outside [`Scheduler::run`].
#[inline]
pub fn charge_to(flow: Flow) -> Option<Duration> {
    let turn = TURN.get()?;
    TURN.set(Some(Turn { flow, waited: Duration::ZERO, ..turn }));
    Some(if turn.flow.has_same_parent(&flow) { turn.waited } else { Duration::ZERO })
}

/// The flow that the current connection is charged to.
pub fn current_flow() -> Flow {
    TURN.get().map(|turn| turn.flow).unwrap_or_default()
}

/// The cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Schedules a set of connections on one runtime.
#[non_exhaustive]
pub struct Scheduler {
    queues: Vec<Arc<RunQueue>>,
    connections: AtomicUsize,
}

impl Scheduler {
    /// Must be called within the runtime that will run the connections. Turns are longer while there is only one caller.
    pub fn new(has_several_callers: fn() -> bool) -> Scheduler {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let new_queue = |_| Arc::new(RunQueue::new(threads.min(THREADS_PER_QUEUE), has_several_callers));
        let queues = (0..threads.div_ceil(THREADS_PER_QUEUE)).map(new_queue).collect();
        Scheduler { queues, connections: AtomicUsize::new(0) }
    }

    /// Runs a connection, and charges it to `flow` until it calls [`charge_to`].
    pub async fn run<F: Future>(&self, flow: Flow, connection: Pin<&mut F>) -> F::Output {
        let queue = &self.queues[self.connections.fetch_add(1, Ordering::Relaxed) % self.queues.len()];
        task::run(queue.clone(), flow, connection).await
    }
}
