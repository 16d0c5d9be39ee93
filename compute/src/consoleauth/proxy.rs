//! The console listener: relays a WebSocket to a guest's VNC socket.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{SinkExt, StreamExt};
use http::header::{SEC_WEBSOCKET_PROTOCOL, SERVER, UPGRADE};
use http::{HeaderValue, StatusCode};
use hyper_util::rt::TokioIo;
use kodiak_listener::Listener;
use kodiak_service::serve::{self, ServerSettings};
use kodiak_service::{Error, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use super::{pages, spend};
use crate::tunnel::ByteStream;
use crate::{Compute, store};

/// The most open consoles of one listener, and the most other connections to the console listener.
const MAX_CONNECTIONS: usize = 1024;
/// The longest message from a browser, in bytes. Only pasted text comes near it.
const MAX_MESSAGE: usize = 1 << 20;
const BUFFER: usize = 64 << 10;
/// nginx closes a WebSocket on which the server has sent nothing for 60 seconds, and HAProxy is often set to 30.
const PING_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Clone)]
struct Consoles {
    compute: Compute,
    slots: Arc<Semaphore>,
    stop: watch::Receiver<bool>,
}

impl Compute {
    /// Serves the console page and its WebSocket until `stop` is set.
    pub fn serve_console(self, listener: TcpListener, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        self.serve_console_on(listener.into(), stop)
    }

    /// Like [`Compute::serve_console`], on a listener that may have TLS.
    pub fn serve_console_on(self, listener: Listener, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        let limits =
            ServerSettings { max_connections: MAX_CONNECTIONS, header_timeout: 20, ..Default::default() };
        serve::run_on(listener, self.console_router(stop.clone()), &limits, stop)
    }

    /// The console page and its WebSocket, for any path prefix. Open consoles close when `stop` is set.
    pub fn console_router(&self, stop: watch::Receiver<bool>) -> Router {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        Router::new().fallback(respond).with_state(Consoles { compute: self.clone(), slots, stop })
    }
}

async fn respond(State(consoles): State<Consoles>, request: Request) -> Response {
    let response = match request.headers().contains_key(UPGRADE) {
        true => accept(consoles, request).await,
        false => {
            let path = request.uri().path().to_owned();
            pages::serve(&consoles.compute.settings.console.novnc, &path).await
        }
    };
    let mut response = response.unwrap_or_else(|error| (error.status(), error.to_string()).into_response());
    response.headers_mut().insert(SERVER, HeaderValue::from_static("Kodiak"));
    response
}

async fn accept(Consoles { compute, slots, mut stop }: Consoles, mut request: Request) -> Result<Response> {
    let mut response = create_response_with_body(&request, Body::empty)
        .map_err(|error| Error::invalid(format!("Invalid WebSocket handshake: {error}")))?;
    let slot = slots.try_acquire_owned().map_err(|_| {
        Error::Unavailable(format!("This node has {MAX_CONNECTIONS} open consoles. Try again later."))
    })?;
    let query = request.uri().query().unwrap_or_default();
    let token = query.split('&').find_map(|pair| pair.strip_prefix("token=")).unwrap_or_default();
    let Some(id) = spend(&compute, token).await? else {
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
    let browser = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let _slot = slot;
        tokio::select! {
            ended = async { relay(Box::new(TokioIo::new(browser.await?)), guest).await } => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "console connection ended");
                }
            }
            _ = stop.wait_for(|stop| *stop) => {}
        }
    });
    Ok(response)
}

type RelayResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Copies both ways until either side closes.
async fn relay(browser: ByteStream, guest: ByteStream) -> RelayResult {
    let limits =
        WebSocketConfig::default().max_message_size(Some(MAX_MESSAGE)).max_frame_size(Some(MAX_MESSAGE));
    let (mut to_browser, mut from_browser) =
        WebSocketStream::from_raw_socket(browser, Role::Server, Some(limits)).await.split();
    let (mut from_guest, mut to_guest) = tokio::io::split(guest);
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
        loop {
            let message =
                match timeout(PING_INTERVAL, from_guest.read_buf(&mut buffer)).await.ok().transpose()? {
                    None => Message::Ping(Bytes::new()),
                    Some(0) => break,
                    Some(_) => Message::Binary(buffer.split().freeze()),
                };
            to_browser.send(message).await?;
            buffer.reserve(BUFFER);
        }
        Ok(to_browser.close().await?)
    };
    tokio::select! {
        result = input => result,
        result = output => result,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_still_screen_keeps_the_websocket_busy() {
        let ((browser, of_browser), (mut guest, of_guest)) = (duplex(BUFFER), duplex(BUFFER));
        tokio::spawn(relay(Box::new(of_browser), Box::new(of_guest)));
        let mut browser = WebSocketStream::from_raw_socket(browser, Role::Client, None).await;
        let mut next =
            async || timeout(Duration::from_secs(30), browser.next()).await.unwrap().unwrap().unwrap();
        for _ in 0..3 {
            assert!(next().await.is_ping());
        }
        guest.write_all(b"RFB").await.unwrap();
        assert_eq!(next().await, Message::binary(&b"RFB"[..]));
        drop(guest);
        assert!(next().await.is_close());
    }
}
