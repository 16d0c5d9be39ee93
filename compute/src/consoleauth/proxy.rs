//! The console listener: relays a WebSocket to a guest's VNC socket.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use futures_util::{SinkExt, StreamExt};
use http::header::{SEC_WEBSOCKET_PROTOCOL, SERVER, UPGRADE};
use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use kodiak_listener::{Connection, Limits, Listener, Stream, WhenFull};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use super::{pages, spend};
use crate::tunnel::ByteStream;
use crate::{Compute, store};

/// Connections at once, open consoles included.
const MAX_CONNECTIONS: usize = 1024;
/// Consoles close at once when the server stops, so this only covers dropping their tasks.
const DRAIN: Duration = Duration::from_secs(5);
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest message from a browser, in bytes. Only pasted text comes near it.
const MAX_MESSAGE: usize = 1 << 20;
const BUFFER: usize = 64 << 10;

/// A WebSocket whose handshake has been accepted, and the guest at its other end.
struct Session {
    browser: OnUpgrade,
    guest: ByteStream,
}

impl Compute {
    /// Serves the console page and its WebSocket until `stop` is set.
    pub fn serve_console(self, listener: TcpListener, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        self.serve_console_on(listener.into(), stop)
    }

    /// Like [`Compute::serve_console`], on a listener that may have TLS.
    pub fn serve_console_on(self, listener: Listener, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        let limits = Limits {
            max_connections: MAX_CONNECTIONS,
            when_full: WhenFull::Wait,
            send_timeout: None,
            drain: DRAIN,
        };
        Box::pin(listener.run(limits, stop.clone(), move |Connection { stream, shutdown, .. }| {
            let (compute, mut stop) = (self.clone(), stop.clone());
            async move {
                let _shutdown = shutdown;
                tokio::select! {
                    () = serve(compute, stream) => {}
                    _ = stop.changed() => {}
                }
            }
        }))
    }
}

async fn serve(compute: Compute, stream: Stream) {
    let session = Arc::new(Mutex::new(None));
    let service = service_fn(|request| {
        let (compute, session) = (compute.clone(), session.clone());
        async move { Ok::<_, Infallible>(respond(&compute, request, &session).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER);
    http.serve_connection(TokioIo::new(stream), service).with_upgrades().await.ok();
    let session = session.lock().take();
    if let Some(session) = session
        && let Err(error) = relay(session).await
    {
        tracing::debug!(%error, "console connection ended");
    }
}

async fn respond(
    compute: &Compute,
    request: Request<Incoming>,
    session: &Mutex<Option<Session>>,
) -> Response {
    let response = match request.headers().contains_key(UPGRADE) {
        true => accept(compute, request, session).await,
        false => pages::serve(&compute.settings.console.novnc, request.uri().path()).await,
    };
    let mut response = response.unwrap_or_else(|error| (error.status(), error.to_string()).into_response());
    response.headers_mut().insert(SERVER, HeaderValue::from_static("Kodiak"));
    response
}

async fn accept(
    compute: &Compute,
    mut request: Request<Incoming>,
    session: &Mutex<Option<Session>>,
) -> Result<Response> {
    let mut response = create_response_with_body(&request, Body::empty)
        .map_err(|error| Error::invalid(format!("Invalid WebSocket handshake: {error}")))?;
    let query = request.uri().query().unwrap_or_default();
    let token = query.split('&').find_map(|pair| pair.strip_prefix("token=")).unwrap_or_default();
    let Some(id) = spend(compute, token).await? else {
        return Ok((StatusCode::FORBIDDEN, "The console token is invalid, used or expired.").into_response());
    };
    let server = store::servers::get(&mut *compute.db.read().await?, &id).await?;
    let guest = compute.open_console(&server).await?;
    // Clients written for websockify ask for this subprotocol and fail unless it is confirmed.
    let offered = request.headers().get(SEC_WEBSOCKET_PROTOCOL).and_then(|protocols| protocols.to_str().ok());
    if offered.is_some_and(|protocols| protocols.split(',').any(|protocol| protocol.trim() == "binary")) {
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("binary"));
    }
    tracing::info!(server = %id, "console opened");
    *session.lock() = Some(Session { browser: hyper::upgrade::on(&mut request), guest });
    Ok(response)
}

type RelayResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Copies both ways until either side closes.
async fn relay(session: Session) -> RelayResult {
    let limits =
        WebSocketConfig::default().max_message_size(Some(MAX_MESSAGE)).max_frame_size(Some(MAX_MESSAGE));
    let browser = TokioIo::new(session.browser.await?);
    let (mut to_browser, mut from_browser) =
        WebSocketStream::from_raw_socket(browser, Role::Server, Some(limits)).await.split();
    let (mut from_guest, mut to_guest) = tokio::io::split(session.guest);
    let input = async {
        while let Some(message) = from_browser.next().await {
            if let Message::Binary(bytes) = message? {
                to_guest.write_all(&bytes).await?;
            }
        }
        RelayResult::Ok(())
    };
    let output = async {
        let mut buffer = BytesMut::with_capacity(BUFFER);
        while from_guest.read_buf(&mut buffer).await? > 0 {
            to_browser.send(Message::Binary(buffer.split().freeze())).await?;
            buffer.reserve(BUFFER);
        }
        Ok(to_browser.close().await?)
    };
    tokio::select! {
        result = input => result,
        result = output => result,
    }
}
