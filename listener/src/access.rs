//! The access log: one line for each request, written when its response ends.

use std::fmt::Display;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::{Body, Frame, SizeHint};

const TARGET: &str = "kodiak::access";
/// nginx's status for a request whose client left before the response.
const CLIENT_CLOSED: u16 = 499;

tokio::task_local! {
    static USER: Arc<OnceLock<String>>;
}

/// Names the authenticated user of the current request. Does nothing if the request is not being logged.
pub fn set_user(user: impl Display) {
    let _ = USER.try_with(|known| known.set(user.to_string()));
}

/// Counts the bytes of a body.
#[derive(Clone, Debug, Default)]
pub struct ByteCount(Arc<AtomicU64>);

impl ByteCount {
    /// Adds to the count.
    pub fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Wraps a body so that its data is counted as it is read.
    pub fn count<B>(self, body: B) -> Counted<B> {
        Counted { body, count: self, _entry: None }
    }

    /// The bytes so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The log line of one request. It is written on drop, so cancelled requests are logged too.
pub struct Entry {
    id: String,
    api: &'static str,
    client: Option<SocketAddr>,
    method: Method,
    /// Without the query, which can hold a signature or a token.
    path: String,
    begun: Instant,
    status: u16,
    user: Arc<OnceLock<String>>,
    received: ByteCount,
    sent: ByteCount,
}

impl Entry {
    /// Starts an entry, or returns `None` if the access log is off.
    #[inline]
    pub fn begin<B>(
        api: &'static str,
        id: &str,
        client: Option<SocketAddr>,
        request: &Request<B>,
    ) -> Option<Box<Entry>> {
        tracing::enabled!(target: TARGET, tracing::Level::INFO).then(|| {
            Box::new(Entry {
                id: id.to_owned(),
                api,
                client,
                method: request.method().clone(),
                path: request.uri().path().to_owned(),
                begun: Instant::now(),
                status: CLIENT_CLOSED,
                user: Arc::default(),
                received: ByteCount::default(),
                sent: ByteCount::default(),
            })
        })
    }

    /// The counter for the request's body.
    pub fn received(&self) -> ByteCount {
        self.received.clone()
    }

    /// Runs the request's handler, which may call [`set_user`]. The line is written when the returned body is dropped.
    pub async fn record<B>(
        mut self: Box<Self>,
        handler: impl Future<Output = Response<B>>,
    ) -> Response<Counted<B>> {
        let response = USER.scope(self.user.clone(), handler).await;
        self.status = response.status().as_u16();
        response.map(|body| Counted { body, count: self.sent.clone(), _entry: Some(self) })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        tracing::info!(
            target: TARGET,
            id = %self.id,
            peer = self.client.map(tracing::field::display),
            api = self.api,
            user = self.user.get().map_or("-", String::as_str),
            method = %self.method,
            path = self.path.as_str(),
            status = self.status,
            received = self.received.get(),
            sent = self.sent.get(),
            took = ?self.begun.elapsed(),
        );
    }
}

/// A body whose data is counted.
pub struct Counted<B> {
    body: B,
    count: ByteCount,
    _entry: Option<Box<Entry>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for Counted<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.count.add(data.len() as u64);
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
