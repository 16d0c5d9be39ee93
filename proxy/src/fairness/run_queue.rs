//! The connections that are ready to run, and the window of those that Tokio may run now.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use kodiak_storage_api::fair::{FairQueue, Flow};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::task::Task;

/// The work that Tokio gets at a time, in microseconds for each thread.
const WINDOW: u32 = 400;
/// A lone caller gets this many times more, so that its writes share more syncs and messages.
const LONE_CALLER_FACTOR: u32 = 16;

pub(super) struct RunQueue {
    window: u32,
    has_several_callers: fn() -> bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: FairQueue<(Arc<Task>, Instant)>,
    /// The weight of the tasks in the window, including `finished`. Above zero while any task waits.
    load: u32,
    /// The weight of the tasks that have run, and leave the window once Tokio has polled for I/O.
    finished: u32,
}

/// A task's part of the window. Each thread needs a second task to stay busy, however long the first takes.
fn weight(cost: u32, is_contended: bool) -> u32 {
    if is_contended { cost.clamp(10, WINDOW / 2) } else { (cost / LONE_CALLER_FACTOR).clamp(3, WINDOW / 2) }
}

impl RunQueue {
    pub(super) fn new(threads: usize, has_several_callers: fn() -> bool) -> RunQueue {
        RunQueue { window: WINDOW * threads as u32, has_several_callers, state: Mutex::default() }
    }

    /// Whether any task waits for the window.
    pub(super) fn is_contended(&self) -> bool {
        !self.state.lock().waiting.is_empty()
    }

    /// Schedules a task whose last poll has taken `cost` microseconds.
    pub(super) fn submit(&self, task: &Arc<Task>, flow: Flow, cost: u32) {
        let weight = weight(cost, (self.has_several_callers)());
        let mut state = self.state.lock();
        let windows = if state.waiting.is_empty() {
            // A short burst avoids the cost of queueing.
            2
        } else if state.load == state.finished && state.waiting.len_of(flow) == 0 {
            // The thread that should refill the window may be held up by other tasks. A quiet caller need not wait.
            3
        } else {
            0
        };
        if state.load >= windows * self.window {
            state.waiting.push(flow, (task.clone(), Instant::now()), cost);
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
            let Some(((task, since), cost)) = state.waiting.pop() else { return };
            let weight = weight(cost, (self.has_several_callers)());
            state.load += weight;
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
