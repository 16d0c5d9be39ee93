//! Bounds the read buffers of client connections.
//!
//! hyper doubles a connection's read buffer whenever a read fills it, and keeps the buffer while the client
//! stalls. Limiting the size of reads limits the buffer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use kodiak_listener::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf, Take};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The largest read of an ordinary connection. It never fills a buffer of 64 KiB.
const SMALL_READ: u64 = 60 << 10;
/// Connections whose buffer may grow to the maximum, which saves system calls in large uploads.
const LARGE_READERS: usize = 64;

/// The permits for large reads on one listener.
#[derive(Clone)]
pub(super) struct LargeReads(Arc<Semaphore>);

impl Default for LargeReads {
    fn default() -> LargeReads {
        LargeReads(Arc::new(Semaphore::new(kodiak_storage_api::budget::for_transfers(LARGE_READERS))))
    }
}

/// A client connection.
pub(super) struct Socket {
    stream: Take<Stream>,
    large_reads: LargeReads,
    /// Held until the connection closes, like the buffer.
    permit: Option<OwnedSemaphorePermit>,
}

impl Socket {
    pub(super) fn new(stream: Stream, large_reads: LargeReads) -> Socket {
        Socket { stream: stream.take(SMALL_READ), large_reads, permit: None }
    }

    fn writer(self: Pin<&mut Self>) -> Pin<&mut Stream> {
        Pin::new(self.get_mut().stream.get_mut())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.permit.is_some() {
            return Pin::new(self.stream.get_mut()).poll_read(context, buffer);
        }
        self.stream.set_limit(SMALL_READ);
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if self.stream.limit() == 0 {
            self.permit = self.large_reads.0.clone().try_acquire_owned().ok();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.get_ref().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(context)
    }
}
