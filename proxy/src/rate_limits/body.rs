//! Paces a request or response body.
//!
//! The body timeouts run only while the socket is not ready, so a pause here does not count towards them. The memory
//! budgets see a slow client, and reclaim or withhold memory as they do for any other.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::ticket::Ticket;
use crate::observe::record::{self, Phase};

pub(crate) struct Throttled<B> {
    body: B,
    ticket: Arc<Ticket>,
    /// The rest of the last frame.
    held: Bytes,
    /// How many of the held bytes are charged, since when, and the time at which they may pass.
    turn: Option<(usize, Instant, Pin<Box<Sleep>>)>,
}

impl<B> Throttled<B> {
    pub(super) fn new(body: B, ticket: Arc<Ticket>) -> Throttled<B> {
        Throttled { body, ticket, held: Bytes::new(), turn: None }
    }

    /// Discards the bytes that are waiting for their turn.
    pub(crate) fn into_unread(self) -> B {
        self.body
    }

    fn release(&mut self, bytes: usize) -> Frame<Bytes> {
        self.turn = None;
        // An empty remainder must not keep the frame's memory grant.
        let is_all = bytes == self.held.len();
        Frame::data(if is_all { std::mem::take(&mut self.held) } else { self.held.split_to(bytes) })
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Throttled<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        if this.held.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(|data| !data.is_empty()) => {
                    this.held = frame.into_data().unwrap_or_default();
                }
                other => return Poll::Ready(other),
            }
        }

        loop {
            if let Some((bytes, since, timer)) = &mut this.turn {
                record::wait(Some(Phase::RateLimit));
                ready!(timer.as_mut().poll(context));
                record::wait(None);
                *this.ticket.delay.lock() += since.elapsed();
                let bytes = *bytes;
                return Poll::Ready(Some(Ok(this.release(bytes))));
            }
            let (bytes, wait) = this.ticket.charge_piece(this.held.len());
            if wait.is_zero() {
                return Poll::Ready(Some(Ok(this.release(bytes))));
            }
            this.turn = Some((bytes, Instant::now(), Box::pin(sleep(wait))));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let unread = self.body.size_hint().exact();
        unread.map(|unread| SizeHint::with_exact(unread + self.held.len() as u64)).unwrap_or_default()
    }
}
