//! Accepts connections, bounds them, and ends gracefully.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kodiak_listener::{Connection, Limits, Listener, WhenFull};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tower::ServiceExt;

use crate::frame::Peer;

/// Limits of a listener.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServerSettings {
    /// Connections at once; one more is told to come back later. Default 4,096.
    pub max_connections: usize,
    /// Seconds in which a request's head must arrive, and that a kept connection may idle. Default 60.
    pub header_timeout: u64,
    /// Seconds from a request's head to its answer. Default 60.
    pub request_timeout: u64,
    /// Longest body, bytes. Default 114,688, as Keystone's.
    pub max_body: usize,
    /// Seconds that requests under way get at a shutdown. Default 10.
    pub drain: u64,
}

impl Default for ServerSettings {
    fn default() -> ServerSettings {
        ServerSettings {
            max_connections: 4_096,
            header_timeout: 60,
            request_timeout: 60,
            max_body: 112 << 10,
            drain: 10,
        }
    }
}

/// Bytes of a request's head.
const HEAD: usize = 64 << 10;

/// Serves until `stop` changes, then lets requests under way end.
pub fn run(
    listener: TcpListener,
    router: Router,
    settings: &ServerSettings,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'_, ()> {
    run_on(listener.into(), router, settings, stop)
}

/// Like [`run`], on a listener that may have TLS and trusted proxies.
///
/// Each request gets the extensions [`Peer`] and [`kodiak_listener::Client`].
pub fn run_on(
    listener: Listener,
    router: Router,
    settings: &ServerSettings,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    let limits = Limits {
        max_connections: settings.max_connections,
        when_full: WhenFull::Refuse,
        send_timeout: None,
        drain: Duration::from_secs(settings.drain),
    };
    let header_timeout = Duration::from_secs(settings.header_timeout);
    Box::pin(listener.run(limits, stop.clone(), move |accepted| {
        connection(router.clone(), accepted, header_timeout, stop.clone())
    }))
}

async fn connection(
    router: Router,
    Connection { stream, peer, shutdown }: Connection,
    header_timeout: Duration,
    mut stop: watch::Receiver<bool>,
) {
    let address = peer.address();
    let service = service_fn(move |request: Request<Incoming>| {
        let waits = request.headers().contains_key(EXPECT);
        let mut request = request.map(Body::new);
        let (router, client) = (router.clone(), peer.client(request.headers_mut()));
        async move {
            let mut response = match client {
                Ok(client) => {
                    request.extensions_mut().insert(Peer(client.address));
                    request.extensions_mut().insert(client);
                    router.oneshot(request).await?
                }
                Err(error) => error.response().map(Body::from),
            };
            if waits && !response.status().is_success() {
                // Who was never told to send a body goes on with the next request, whose first bytes would be taken for that.
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(HEAD)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    // The watcher cannot stop a connection that allows upgrades. Holding it still makes the listener wait.
    let (_shutdown, mut connection) = (shutdown, pin!(connection));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        _ = stop.changed() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(peer = %address, %error, "connection ended");
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use axum::routing::{get, post};
    use http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::sync::Notify;

    use super::*;
    use crate::body::{Attributes, Body as Json};
    use crate::error::{Error, keystone};
    use crate::frame::{Frame, Unhurried, framed};

    struct Server {
        address: SocketAddr,
        stop: watch::Sender<bool>,
        serving: tokio::task::JoinHandle<()>,
    }

    async fn start(router: Router, settings: ServerSettings) -> Server {
        let frame = Frame {
            api: "test",
            errors: keystone,
            public_url: None,
            body_limit: 100,
            time_limit: Duration::from_secs(settings.request_timeout),
        };
        let router = framed(router.fallback(async || Error::NoRoute), frame);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let serving = tokio::spawn(async move { run(listener, router, &settings, stopped).await });
        Server { address, stop, serving }
    }

    /// The whole answer to a request that ends its connection.
    async fn ask(server: &Server, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let length = body.len();
        let request = format!(
            "{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn errors_have_the_services_shape_and_every_answer_an_id() {
        let panics = get(async || {
            if true {
                panic!("on purpose")
            }
        });
        let router = Router::new()
            .route("/things", post(async |Json(_): Json<Attributes>| StatusCode::CREATED))
            .route("/panic", panics)
            .method_not_allowed_fallback(async || Error::MethodNotAllowed);
        let server = start(router, ServerSettings::default()).await;
        let long = format!("{{\"a\":\"{}\"}}", "x".repeat(200));
        for (request, body, status) in [
            ("POST /things", "{}", 201),
            ("POST /things/?a=b", "{}", 201),
            ("POST /things", "{", 400),
            ("POST /things", "{} x", 400),
            ("GET /none", "", 404),
            ("GET /things", "", 405),
            ("POST /things", &long, 413),
            ("GET /panic", "", 500),
        ] {
            let answer = ask(&server, request, body).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {answer}");
            assert!(answer.contains("x-openstack-request-id: req-"), "{answer}");
            assert!(status < 400 || answer.contains(&format!("\"code\":{status}")), "{answer}");
        }
        let id = "req-01234567-89ab-cdef-0123-456789abcdef";
        let answer =
            ask(&server, &format!("GET /none HTTP/1.1\r\nX-Openstack-Request-Id: {id}\r\nx:"), "").await;
        assert!(answer.contains(id), "{answer}");
    }

    #[tokio::test]
    async fn one_connection_too_many_is_told_so_and_a_stop_lets_requests_end() {
        let (begun, go_on) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (begins, goes_on) = (begun.clone(), go_on.clone());
        let slow = get(async move || {
            begins.notify_one();
            goes_on.notified().await;
            "done"
        });
        let settings = ServerSettings { max_connections: 1, ..Default::default() };
        let server = Arc::new(start(Router::new().route("/", slow), settings).await);
        let asking = server.clone();
        let first = tokio::spawn(async move { ask(&asking, "GET /", "").await });
        begun.notified().await;
        assert!(ask(&server, "GET /", "").await.starts_with("HTTP/1.1 503 "));
        server.stop.send_replace(true);
        go_on.notify_one();
        assert!(first.await.unwrap().ends_with("done"));
        Arc::into_inner(server).unwrap().serving.await.unwrap();
    }

    #[tokio::test]
    async fn a_request_that_takes_too_long_is_given_up_unless_it_is_meant_to() {
        let settings = ServerSettings { request_timeout: 0, ..Default::default() };
        let slow = get(async |_: Unhurried| {
            tokio::time::sleep(Duration::from_millis(5)).await;
            "done"
        });
        let router = Router::new().route("/", get(std::future::pending::<()>)).route("/slow", slow);
        let server = start(router, settings).await;
        assert!(ask(&server, "GET /", "").await.starts_with("HTTP/1.1 503 "));
        assert!(ask(&server, "GET /slow", "").await.ends_with("done"));
    }
}
