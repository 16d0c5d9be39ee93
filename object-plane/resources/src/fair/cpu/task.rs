//! Routes the wake-ups of one connection through a [`RunQueue`], and measures its polls.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::run_queue::{Cost, RunQueue};
use super::{TIME_SLICE, TURN, Turn};
use crate::fair::Flow;

/// A connection that keeps waking itself yields after this many polls.
pub(super) const POLLS: usize = 4;
/// A longer poll may have been interrupted by the operating system, and is charged only this much.
const MAX_COST: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Idle,
    Submitted,
    Polling,
    WokenWhilePolling,
    Dropped,
}

pub(super) struct Task {
    queue: Arc<RunQueue>,
    /// Wakes the Tokio task.
    waker: AtomicWaker,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    flow: Flow,
    cost: Cost,
    /// Its part of the window, or zero.
    weight: u32,
    queued_at: Option<Instant>,
}

/// Leaves the window when the connection ends, is cancelled or panics.
struct Registration(Arc<Task>);

impl Drop for Registration {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Other tasks of this thread would otherwise wait for the end of the turn.
            TURN.set(None);
        }
        let mut state = self.0.state.lock();
        state.phase = Phase::Dropped;
        let weight = std::mem::take(&mut state.weight);
        drop(state);
        self.0.queue.release(weight);
    }
}

pub(super) async fn run<F: Future>(queue: Arc<RunQueue>, flow: Flow, mut future: Pin<&mut F>) -> F::Output {
    let state =
        Mutex::new(State { phase: Phase::Idle, flow, cost: Cost::default(), weight: 0, queued_at: None });
    let task = Arc::new(Task { queue, waker: AtomicWaker::new(), state });
    let _registration = Registration(task.clone());
    let waker = Waker::from(task.clone());
    poll_fn(|context| {
        task.waker.register(context.waker());
        let begun = task.begin_poll();
        for polls in 1.. {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                TURN.set(None);
                return Poll::Ready(output);
            }
            if task.end_poll(begun.elapsed(), polls) {
                break;
            }
        }
        Poll::Pending
    })
    .await
}

impl Task {
    /// Gives the task a part of the window. Returns false if it has no use for one.
    pub(super) fn admit(&self, weight: u32, queued_at: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        // Tokio may have polled the task for another reason since it was submitted.
        if state.phase != Phase::Submitted || state.weight > 0 {
            return false;
        }
        (state.weight, state.queued_at) = (weight, queued_at);
        drop(state);
        self.waker.wake();
        true
    }

    fn begin_poll(&self) -> Instant {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.phase = Phase::Polling;
        let waited = state.queued_at.take().map_or(Duration::ZERO, |since| now - since);
        let has_several_callers = self.queue.has_several_callers;
        TURN.set(Some(Turn { flow: state.flow, waited, begun: now, has_several_callers }));
        now
    }

    /// Returns false if the connection should be polled again at once.
    ///
    /// hyper wakes its own task to pass on a request body. Tokio would take that for a yield, and wake an idle thread.
    fn end_poll(self: &Arc<Self>, took: Duration, polls: usize) -> bool {
        let is_alone = || !self.queue.is_contended() && !(self.queue.has_several_callers)();
        let may_continue = polls < POLLS && (took < TIME_SLICE || is_alone());
        let mut state = self.state.lock();
        let is_woken = state.phase == Phase::WokenWhilePolling;
        if is_woken && may_continue {
            state.phase = Phase::Polling;
            return false;
        }

        state.phase = Phase::Idle;
        state.cost.record(took.min(MAX_COST).as_micros() as u32);
        if let Some(turn) = TURN.take() {
            state.flow = turn.flow;
        }
        let weight = std::mem::take(&mut state.weight);
        drop(state);

        self.queue.finish(weight, is_woken);
        if is_woken {
            self.wake_by_ref();
        }
        true
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        match state.phase {
            Phase::Idle => {
                state.phase = Phase::Submitted;
                let (flow, cost) = (state.flow, state.cost);
                drop(state);
                self.queue.submit(self, flow, cost);
            }
            Phase::Polling => state.phase = Phase::WokenWhilePolling,
            Phase::Submitted | Phase::WokenWhilePolling | Phase::Dropped => {}
        }
    }
}
