//! The channel from a device's callers to its writer. [`order`] decides which request is next.

mod order;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use kodiak_storage_api::NodeError;
use parking_lot::{Condvar, Mutex};

use crate::engine::device::stopped;
use crate::engine::group::Request;
pub use order::BULK_BYTES;
use order::{Order, Queued};

/// With this many waiting requests, those of busy flows are refused.
const LIMIT: usize = 4096;
/// With this many, all are refused.
const HARD_LIMIT: usize = LIMIT + 1024;
/// A flow with this many waiting requests is busy.
const BUSY_FLOW: usize = 32;

#[derive(Default)]
struct Channel {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    order: Order,
    is_closed: bool,
}

impl Channel {
    fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    fn drain(&self) -> Vec<Request> {
        let mut state = self.state.lock();
        std::iter::from_fn(|| state.order.pop_first()).collect()
    }
}

/// The device's end. Dropping it closes the channel.
pub struct Sender(Arc<Channel>);

/// The writer's end. Dropping it fails every waiting and later request.
pub struct Receiver(Arc<Channel>);

pub fn channel() -> (Sender, Receiver) {
    let channel = Arc::new(Channel::default());
    (Sender(channel.clone()), Receiver(channel))
}

impl Sender {
    pub fn waiting(&self) -> usize {
        self.0.state.lock().order.waiting()
    }

    /// Fails with [`NodeError::Overloaded`] if too much is waiting.
    pub fn try_send(&self, request: Request) -> Result<(), NodeError> {
        self.send_if(request, |order, queued| {
            order.waiting() < LIMIT || order.waiting() < HARD_LIMIT && order.is_quiet(queued, BUSY_FLOW)
        })
    }

    /// Ignores the limits. For background work that bounds its own requests.
    pub fn send(&self, request: Request) -> Result<(), NodeError> {
        self.send_if(request, |_, _| true)
    }

    fn send_if(&self, request: Request, fits: fn(&Order, &Queued) -> bool) -> Result<(), NodeError> {
        let queued = Queued::new(request);
        let mut state = self.0.state.lock();
        if state.is_closed {
            return Err(stopped());
        }
        if !fits(&state.order, &queued) {
            return Err(NodeError::Overloaded);
        }

        state.order.push(queued);
        drop(state);
        self.0.changed.notify_one();
        Ok(())
    }

    /// Takes back the requests that the writer has not received.
    pub fn drain(&self) -> Vec<Request> {
        self.0.drain()
    }

    /// Refuses later requests. The writer still receives those that wait.
    pub fn close(&self) {
        self.0.close();
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.close();
    }
}

impl Receiver {
    pub fn waiting(&self) -> usize {
        self.0.state.lock().order.waiting()
    }

    /// Whether several buckets have written to the device just now.
    pub fn is_contended(&self) -> bool {
        self.0.state.lock().order.is_contended()
    }

    /// Waits for the first request of a group. Returns `None` once the channel is closed and empty.
    pub fn recv(&self) -> Option<Request> {
        let mut state = self.0.state.lock();
        self.0.changed.wait_while(&mut state, |state| state.order.waiting() == 0 && !state.is_closed);
        state.order.pop_first()
    }

    pub fn try_recv(&self) -> Option<Request> {
        self.0.state.lock().order.pop()
    }

    /// Continues a group of compaction's moves, which can hold nothing else.
    pub fn try_recv_move(&self) -> Option<Request> {
        self.0.state.lock().order.pop_move()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.0.close();
        self.0.drain();
    }
}
