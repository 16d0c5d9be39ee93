//! Accepts connections, bounds them, and gives each request to the front it is for.

mod browser;
mod bucket_log;
mod instrumented;
mod logged;
mod meters;
mod paced;
mod socket;
mod wakeups;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{AUTHORIZATION, CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kodiak_listener::{Connection, Limits, Listener, Peer, WhenFull};
use kodiak_storage_api::fair::cpu::Scheduler;
use kodiak_storage_api::fair::is_contended;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::fairness;
use crate::http::{Client, Front, bearer_token, full, header};
use crate::observe::record::Recording;
use crate::stages;
use instrumented::Instrumented;
use paced::Paced;
use socket::{LargeReads, Socket};

/// Limits of the listener.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServerSettings {
    /// Connections at once; one more waits to be accepted. Default 20,000.
    pub max_connections: usize,
    /// Seconds in which a request's head must arrive, and that a kept connection may idle. Default 60.
    pub header_timeout: u64,
    /// Seconds after which a request whose body pauses is given up, and a connection whose client takes
    /// nothing of its answer. Default 60.
    pub body_timeout: u64,
    /// A request that takes this many milliseconds is logged. Default 1,000.
    pub slow_request_ms: u64,
    /// Seconds that requests under way get at a shutdown. Default 10.
    pub drain: u64,
}

impl Default for ServerSettings {
    fn default() -> ServerSettings {
        ServerSettings {
            max_connections: 20_000,
            header_timeout: 60,
            body_timeout: 60,
            slow_request_ms: 1_000,
            drain: 10,
        }
    }
}

/// Header lines of one request: Swift allows 90 of metadata, and clients add their own.
const MAX_HEADERS: usize = 200;
/// Bytes of a request's head, and of one read of a body.
const READ_BUFFER: usize = 512 * 1024;

/// The fronts behind one listener.
pub struct Fronts {
    /// Swift and its log-in.
    pub swift: Arc<dyn Front>,
    /// S3.
    pub s3: Arc<dyn Front>,
}

impl Fronts {
    /// S3 signs its requests; the rest is Swift where the path is one of Swift's.
    fn choose<B>(&self, request: &Request<B>) -> &Arc<dyn Front> {
        let path = request.uri().path();
        let signed =
            request.headers().get(AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"AWS"));
        let query = request.uri().query().unwrap_or("");
        if signed
            || ["X-Amz-Algorithm=", "X-Amz-Credential=", "AWSAccessKeyId="]
                .iter()
                .any(|name| query.contains(name))
        {
            return &self.s3;
        }
        let of_swift = ["/v1/", "/v1.0/", "/auth/"].iter().any(|prefix| path.starts_with(prefix))
            || matches!(path, "/v1" | "/info" | "/healthcheck" | "/auth");
        let with_token =
            ["x-auth-token", "x-storage-token"].iter().any(|name| request.headers().contains_key(*name));
        let of_swift = of_swift
            || with_token
            || header(request.headers(), "host").is_some_and(|host| self.swift.claims(host))
            || query.contains("temp_url_sig=");
        // A gateway may add a bearer token to Swift requests, which have credentials or a path of their own.
        let bearer = bearer_token(request.headers()).is_some()
            && !with_token
            && (matches!(path, "/info" | "/auth")
                || path.starts_with("/auth/") && !path.starts_with("/auth/v1"));
        let website = || header(request.headers(), "host").is_some_and(|host| self.s3.claims(host));
        if of_swift && !bearer && !website() { &self.swift } else { &self.s3 }
    }
}

struct Shared {
    swift: Instrumented,
    s3: Instrumented,
    fronts: Fronts,
    settings: ServerSettings,
    large_reads: LargeReads,
    scheduler: Scheduler,
}

/// Serves until `stop` changes, then lets requests under way end.
pub async fn serve(
    listener: TcpListener,
    fronts: Fronts,
    settings: ServerSettings,
    stop: watch::Receiver<bool>,
) {
    serve_on(listener.into(), fronts, settings, stop).await;
}

/// Like [`serve`], on a listener that may have TLS and trusted proxies.
pub async fn serve_on(
    listener: Listener,
    fronts: Fronts,
    settings: ServerSettings,
    stop: watch::Receiver<bool>,
) {
    let limits = Limits {
        max_connections: settings.max_connections,
        when_full: WhenFull::Wait,
        send_timeout: Some(Duration::from_secs(settings.body_timeout)),
        drain: Duration::from_secs(settings.drain),
    };
    let shared = Arc::new(Shared {
        swift: Instrumented::new(fronts.swift.clone(), fronts.s3.observer(), &settings),
        s3: Instrumented::new(fronts.s3.clone(), fronts.s3.observer(), &settings),
        fronts,
        settings,
        large_reads: LargeReads::default(),
        scheduler: Scheduler::new(is_contended),
    });
    listener.run(limits, stop, move |accepted| boxed_connection(shared.clone(), accepted)).await;
}

/// An `async fn` is compiled in the crate that polls it. Boxing keeps the request path in this crate, which is optimised more.
#[inline(never)]
fn boxed_connection(
    shared: Arc<Shared>,
    accepted: Connection,
) -> futures_util::future::BoxFuture<'static, ()> {
    Box::pin(connection(shared, accepted))
}

async fn connection(shared: Arc<Shared>, Connection { stream, peer, shutdown }: Connection) {
    let (handler, address) = (shared.clone(), peer.address());
    let service = service_fn(move |request| {
        let (shared, peer) = (handler.clone(), peer.clone());
        async move { Ok::<_, Infallible>(shared.answer(request, &peer).await) }
    });
    let header_timeout = Duration::from_secs(shared.settings.header_timeout);
    let connection = http1::Builder::new()
        .timer(wakeups::HeaderTimer::new(header_timeout))
        .header_read_timeout(header_timeout)
        .max_headers(MAX_HEADERS)
        .max_buf_size(READ_BUFFER)
        .serve_connection(TokioIo::new(Socket::new(stream, shared.large_reads.clone())), service);
    let flow = fairness::unidentified(address.ip());
    if let Err(error) = shared.scheduler.run(flow, std::pin::pin!(shutdown.watch(connection))).await {
        tracing::debug!(peer = %address, %error, "connection ended");
    }
}

impl Shared {
    async fn answer(&self, mut request: Request<Incoming>, peer: &Peer) -> Response<Paced> {
        let begun = Instant::now();
        let is_read = request.method().is_safe();
        if is_read {
            stages::begin(peer.address().port(), begun);
            stages::next().await;
        }

        let sender = peer.client(request.headers_mut());
        let client = match sender.and_then(|sender| browser::behind(sender, request.headers())) {
            Ok(client) => client,
            Err(error) => return error.response().map(|text| Paced::new(full(text), Recording::default())),
        };
        request.extensions_mut().insert(Client { address: client.address.ip(), secure: client.secure });

        let (kept, waits) = (asks_to_be_kept(&request), request.headers().contains_key(EXPECT));
        let is_swift = Arc::ptr_eq(self.fronts.choose(&request), &self.fronts.swift);
        let front = if is_swift { &self.swift } else { &self.s3 };
        let mut response = front.handle(request, client.address, begun).await;
        self.set_connection_header(&mut response, kept, waits);

        if is_read {
            stages::next().await;
        }
        response
    }

    /// `kept` and `waits` say whether the request had `Connection: keep-alive` and `Expect`.
    fn set_connection_header(&self, response: &mut Response<Paced>, kept: bool, waits: bool) {
        if kept {
            // HTTP/1.1 keeps the connection anyway; older clients believe it only if they are told.
            response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("keep-alive"));
        }
        if waits && !response.status().is_success() {
            // Who was never told to send a body goes on with the next request, whose first bytes would be taken for that.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if self.fronts.s3.is_stopping() || self.fronts.swift.is_stopping() {
            // Closing the connection later, without notice, would race with the client's next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

fn asks_to_be_kept<B>(request: &Request<B>) -> bool {
    let asks = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"keep-alive");
    request.headers().get(CONNECTION).is_some_and(asks)
}
