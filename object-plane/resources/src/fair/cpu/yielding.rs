//! Ends a transfer's turn on time. hyper keeps writing while the socket accepts data, which can take many milliseconds.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::{TIME_SLICE, TURN};

/// The point between two steps of a transfer. Each turn gets at least one step, however slow the thread is.
#[derive(Default)]
#[non_exhaustive]
pub struct YieldPoint {
    /// The start of the turn that made the last step.
    turn: Option<Instant>,
}

impl YieldPoint {
    /// Records that the current turn has made a step.
    pub fn record_step(&mut self) {
        self.turn = TURN.get().map(|turn| turn.begun);
    }

    /// Pending until the next turn, if this one has made a step and has used its time.
    pub fn poll_proceed(&self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(turn) = TURN.get()
            && self.turn == Some(turn.begun)
            && turn.begun.elapsed() >= TIME_SLICE
            && (turn.has_several_callers)()
        {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

/// A stream with a [`YieldPoint`] between its writes. Reads need none, because hyper returns after each body frame.
#[non_exhaustive]
pub struct YieldingWrites<S> {
    stream: S,
    yield_point: YieldPoint,
}

impl<S> YieldingWrites<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> YieldingWrites<S> {
        YieldingWrites { stream, yield_point: YieldPoint::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for YieldingWrites<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for YieldingWrites<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.yield_point.poll_proceed(context));
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices));
        self.yield_point.record_step();
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
