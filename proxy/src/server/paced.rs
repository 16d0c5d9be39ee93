//! Backpressure for streamed responses.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use kodiak_storage_api::fair::cpu::YieldPoint;
use tokio::sync::oneshot;

use crate::http::ResponseBody;
use crate::memory::guarded;
use crate::observe::record::Recording;
use crate::store::StoreError;

/// A body that produces a frame only after the previous one has been written to the socket.
///
/// Without this, hyper queues frames up to the size of its buffer for every client that stops reading. It
/// drops a frame once it is written.
pub(super) struct Paced {
    body: ResponseBody,
    /// The request ends when its response is dropped.
    recording: Recording,
    /// Resolves when the previous frame is dropped.
    written: Option<oneshot::Receiver<()>>,
    yield_point: YieldPoint,
}

impl Paced {
    pub(super) fn new(body: ResponseBody, recording: Recording) -> Paced {
        Paced { body, recording, written: None, yield_point: YieldPoint::default() }
    }
}

impl Body for Paced {
    type Data = Bytes;
    type Error = StoreError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StoreError>>> {
        if let Some(written) = &mut self.written {
            let _dropped = ready!(Pin::new(written).poll(context));
            self.written = None;
            self.yield_point.record_step();
        }
        ready!(self.yield_point.poll_proceed(context));
        let Paced { body, recording, .. } = &mut *self;
        let frame = match ready!(recording.send(|| Pin::new(body).poll_frame(context))) {
            Some(Ok(frame)) if !self.body.is_end_stream() => frame,
            last => return Poll::Ready(last),
        };
        let (guard, written) = oneshot::channel::<()>();
        self.written = Some(written);
        Poll::Ready(Some(Ok(frame.map_data(|bytes| guarded(bytes, guard)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::{FutureExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use kodiak_storage_api::fair::Flow;
    use kodiak_storage_api::fair::cpu::Scheduler;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_download_to_a_fast_client_yields_to_other_callers() {
        let frames = stream::iter((0..8).map(|_| Ok(Frame::data(Bytes::from_static(b"piece")))));
        let mut body = Paced::new(ResponseBody::new(StreamBody::new(frames)), Recording::default());
        let sent = Cell::new(0);
        let send = pin!(async {
            while body.frame().await.is_some() {
                tokio::time::advance(Duration::from_millis(1)).now_or_never();
                sent.set(sent.get() + 1);
            }
        });
        let scheduler = Scheduler::new(|| true);
        let mut download = pin!(scheduler.run(Flow::default(), send));

        assert_eq!(download.as_mut().now_or_never(), None);
        assert_eq!(sent.get(), 1);
        download.await;
        assert_eq!(sent.get(), 8);
    }
}
