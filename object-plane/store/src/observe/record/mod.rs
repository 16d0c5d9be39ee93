//! Collects the facts of the current request.
//!
//! Every request is recorded, because it may turn out to be one of the slowest. Drafts and their buffers are reused, so
//! that recording allocates nothing. The functions that fill a draft do nothing outside a request.

mod calls;
mod draft;
mod notes;

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use http_body::Frame;
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;

pub(super) use calls::Device;
pub use calls::Outcome;
pub(crate) use calls::Timer;
pub(super) use draft::Draft;
pub use draft::Phase;
pub(crate) use notes::decision;
pub use notes::{admitted, describe, error, hide, refusal, wait};

use super::sink::Sink;
use crate::store::StoreError;

/// Unused slots that one thread keeps.
const MAX_SPARE: usize = 512;

tokio::task_local! {
    static CURRENT: Handle;
}

thread_local! {
    static SPARE: RefCell<Vec<Arc<Slot>>> = const { RefCell::new(Vec::new()) };
}

/// Holds the draft of one request after another.
struct Slot {
    sink: Arc<Sink>,
    content: Mutex<Content>,
}

struct Content {
    /// Counts the finished requests. A write that outlasts its request must not change the next one's draft.
    generation: u64,
    draft: Draft,
}

/// Reaches a request's draft until the request ends.
#[derive(Clone, Default)]
pub struct Handle {
    slot: Option<Arc<Slot>>,
    generation: u64,
}

impl Handle {
    fn current() -> Handle {
        CURRENT.try_with(Handle::clone).unwrap_or_default()
    }

    fn edit<T>(&self, change: impl FnOnce(&mut Draft) -> T) -> Option<T> {
        let mut content = self.slot.as_ref()?.content.lock();
        (content.generation == self.generation).then(|| change(&mut content.draft))
    }

    /// Notes the result of polling the connection for the request's body.
    pub fn receive<E>(&self, polled: &Poll<Option<Result<Frame<Bytes>, E>>>) {
        self.edit(|draft| {
            draft.wait(polled.is_pending().then_some(Phase::Receive));
            draft.received += length(polled);
        });
    }
}

fn length<E>(polled: &Poll<Option<Result<Frame<Bytes>, E>>>) -> u64 {
    match polled {
        Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(0, |data| data.len() as u64),
        _ => 0,
    }
}

/// Makes work that is about to be spawned a part of the current request.
pub(crate) fn carry<F: Future>(work: F) -> TaskLocalFuture<Handle, F> {
    CURRENT.scope(Handle::current(), work)
}

/// What the server knows before a front sees the request.
#[derive(Clone, Copy)]
pub struct Start<'a> {
    pub at: Instant,
    pub id: &'a str,
    pub api: &'static str,
    pub method: &'a str,
    pub address: IpAddr,
}

/// Submits the draft on drop, so cancelled requests are seen too. The default value records nothing.
#[derive(Default)]
pub struct Recording(Handle);

type Polled = Poll<Option<Result<Frame<Bytes>, StoreError>>>;

impl Recording {
    pub(super) fn begin(sink: &Arc<Sink>, start: Start<'_>) -> Recording {
        let spare = SPARE.with_borrow_mut(Vec::pop).filter(|slot| Arc::ptr_eq(&slot.sink, sink));
        let slot = spare.unwrap_or_else(|| {
            let content = Mutex::new(Content { generation: 0, draft: Draft::default() });
            Arc::new(Slot { sink: sink.clone(), content })
        });

        let generation = {
            let mut content = slot.content.lock();
            content.draft.reset(start);
            content.generation
        };
        Recording(Handle { slot: Some(slot), generation })
    }

    pub fn handle(&self) -> Handle {
        self.0.clone()
    }

    /// Runs the request's handler.
    pub fn run<F: Future>(&self, handler: F) -> TaskLocalFuture<Handle, F> {
        CURRENT.scope(self.handle(), handler)
    }

    /// `length` is that of the body which the client expects, or 0 if it is unknown.
    pub fn respond(&self, status: u16, length: u64) {
        self.0.edit(|draft| {
            draft.status = status;
            draft.expected = length;
            draft.wait(None);
        });
    }

    /// Polls the response's body. The time from a frame to the next poll is the client's.
    pub fn send(&self, poll: impl FnOnce() -> Polled) -> Polled {
        self.0.edit(Draft::stop_sending);
        let polled = CURRENT.sync_scope(self.handle(), poll);
        self.0.edit(|draft| {
            draft.sent += length(&polled);
            match &polled {
                Poll::Ready(Some(Ok(_))) if draft.sent != draft.expected => draft.wait(Some(Phase::Send)),
                Poll::Ready(Some(Err(error))) => draft.abort(error),
                _ => {}
            }
        });
        polled
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let Some(slot) = self.0.slot.take() else { return };
        {
            let mut content = slot.content.lock();
            content.generation += 1;
            if !content.draft.is_hidden {
                let now = Instant::now();
                content.draft.finish(now);
                slot.sink.submit(&mut content.draft, now);
            }
        }

        let _ = SPARE.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            if spare.len() < MAX_SPARE {
                spare.push(slot);
            }
        });
    }
}
