//! A stream that fails when a signal arrives.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use crate::ByteStream;

/// The same tunnel, but it times out once `signal` has changed or has been dropped.
pub fn fail_on(signal: &watch::Sender<()>, tunnel: ByteStream) -> ByteStream {
    let [reading, writing] = [(); 2].map(|()| {
        let mut signal = signal.subscribe();
        async move { drop(signal.changed().await) }.boxed().fuse()
    });
    Box::new(Watched { tunnel, reading, writing, has_failed: false })
}

type Alarm = Fuse<BoxFuture<'static, ()>>;

/// Each direction has an alarm, because two tasks may use them.
struct Watched {
    tunnel: ByteStream,
    reading: Alarm,
    writing: Alarm,
    has_failed: bool,
}

impl Watched {
    fn check<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        is_read: bool,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let alarm = if is_read { &mut self.reading } else { &mut self.writing };
        self.has_failed |= polled.is_pending() && alarm.poll_unpin(context).is_ready();
        if self.has_failed { Poll::Ready(Err(io::ErrorKind::TimedOut.into())) } else { polled }
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_read(context, buffer);
        self.check(polled, true, context)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.tunnel).poll_write(context, bytes);
        self.check(polled, false, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_flush(context);
        self.check(polled, false, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.tunnel).poll_shutdown(context);
        self.check(polled, false, context)
    }
}
