//! The connections that are ready to run, and the window of those that Tokio may run now.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::task::Task;
use crate::fair::{FairQueue, Flow};

/// The work that Tokio gets at a time, in microseconds for each thread.
const WINDOW: u32 = 400;
/// A lone caller gets this many times more, so that its writes share more syncs and messages.
const LONE_CALLER_FACTOR: u32 = 16;
/// A poll of fewer microseconds may pass the queue, if its flow has nothing waiting.
const SHORT_POLL: u32 = 100;
/// The least that a poll counts for while there are several callers.
const MIN_COST: u32 = 10;

pub(super) struct RunQueue {
    window: u32,
    pub(super) has_several_callers: fn() -> bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: FairQueue<(Arc<Task>, Cost, Instant)>,
    /// The weight of the tasks in the window, including `finished`. Above zero while any task waits.
    load: u32,
    /// The weight of the tasks that have run, and leave the window once Tokio has polled for I/O.
    finished: u32,
    /// The microseconds of short polls that may pass the queue. It grows by an eighth of what the queue serves.
    passing_credit: u32,
}

impl State {
    /// Whether a quiet caller's task can run before the waiting ones. If so, it is charged for that.
    fn try_pass(&mut self, flow: Flow, cost: Cost) -> bool {
        let price = cost.last.clamp(MIN_COST, SHORT_POLL);
        // The thread that should refill an empty window may be held up by other tasks.
        let is_eligible = price < SHORT_POLL || self.load == self.finished;
        let passes = is_eligible && price <= self.passing_credit && self.waiting.len_of(flow) == 0;
        if passes {
            self.passing_credit -= price;
        }
        passes
    }
}

/// The microseconds that a task's polls take.
#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    last: u32,
    /// The longest recent poll. A listing's poll that renders the page follows several that only wait for replicas.
    peak: u32,
}

impl Cost {
    pub(super) fn record(&mut self, micros: u32) {
        self.last = micros;
        self.peak = micros.max(self.peak * 3 / 4);
    }

    /// A task's part of the window. A lone caller gets a second task for each thread, however long the first takes.
    fn weight(self, is_contended: bool) -> u32 {
        if is_contended {
            self.peak.clamp(MIN_COST, WINDOW)
        } else {
            (self.last / LONE_CALLER_FACTOR).clamp(3, WINDOW / 2)
        }
    }
}

impl RunQueue {
    pub(super) fn new(threads: usize, has_several_callers: fn() -> bool) -> RunQueue {
        RunQueue { window: WINDOW * threads as u32, has_several_callers, state: Mutex::default() }
    }

    /// Whether any task waits for the window.
    pub(super) fn is_contended(&self) -> bool {
        !self.state.lock().waiting.is_empty()
    }

    /// Schedules a task that has been woken.
    pub(super) fn submit(&self, task: &Arc<Task>, flow: Flow, cost: Cost) {
        let is_contended = (self.has_several_callers)();
        let weight = cost.weight(is_contended);
        let mut state = self.state.lock();
        let is_admitted = if !state.waiting.is_empty() {
            state.load < 3 * self.window && state.try_pass(flow, cost)
        } else if is_contended && weight >= WINDOW / 2 {
            state.load < self.window
        } else {
            // A burst of short polls avoids the cost of queueing.
            state.load < 2 * self.window
        };
        if !is_admitted {
            state.waiting.push(flow, (task.clone(), cost, Instant::now()), cost.last);
            return;
        }

        state.load += weight;
        drop(state);
        if !task.admit(weight, None) {
            self.release(weight);
        }
    }

    /// Ends a task's poll.
    ///
    /// A busy Tokio thread polls for I/O only after 61 tasks, and would notice a new request that late. The window
    /// is therefore refilled only when the thread has run out of tasks and has polled.
    pub(super) fn finish(self: &Arc<Self>, weight: u32, has_more_work: bool) {
        let mut state = self.state.lock();
        if state.waiting.is_empty() && !has_more_work {
            state.load -= weight;
            return;
        }

        state.finished += weight;
        drop(state);
        let waker = Waker::from(self.clone());
        if pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
    }

    /// Frees a part of the window, and admits the next tasks.
    pub(super) fn release(&self, mut freed: u32) {
        loop {
            let mut state = self.state.lock();
            state.load -= freed;
            if state.load >= self.window {
                return;
            }
            let Some(((task, cost, since), _)) = state.waiting.pop() else { return };
            let weight = cost.weight((self.has_several_callers)());
            state.load += weight;
            state.passing_credit = WINDOW.min(state.passing_credit + cost.last.max(MIN_COST) / 8);
            drop(state);
            freed = if task.admit(weight, Some(since)) { 0 } else { weight };
        }
    }

    #[cfg(test)]
    pub(super) fn load(&self) -> u32 {
        self.state.lock().load
    }
}

impl Wake for RunQueue {
    fn wake(self: Arc<Self>) {
        let finished = std::mem::take(&mut self.state.lock().finished);
        self.release(finished);
    }
}
