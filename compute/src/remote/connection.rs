//! One outgoing connection to a gateway.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, UPGRADE};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use kodiak_service::{Error, Result};
use rustix::net::sockopt;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::body::Body;

use super::authority::GATEWAY_NAME;
use super::protocol;
use crate::tunnel::{ByteStream, Tunnel};

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The gateway may have to wait for another host to dial back.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The kernel closes a connection whose peer has acknowledged nothing for this long.
const DEAD_PEER_MILLISECONDS: u32 = 30_000;

pub type Stream = TlsStream<TcpStream>;

/// Tunnels have no pings of their own, and can be idle for days.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(stream, DEAD_PEER_MILLISECONDS)?)
}

/// The error with its causes, which hyper does not print.
pub fn unavailable(error: &(dyn std::error::Error + 'static)) -> Error {
    let causes = std::iter::successors(Some(error), |error| error.source());
    Error::Unavailable(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

pub async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| Err(Error::Unavailable(format!("no response within {} s", limit.as_secs())));
    timeout(limit, work).await.unwrap_or_else(timed_out)
}

pub async fn connect(address: &str, tls: Arc<ClientConfig>) -> Result<Stream> {
    let tcp = async { TcpStream::connect(address).await.map_err(|error| unavailable(&error)) };
    let tcp = within(CONNECT_TIMEOUT, tcp).await?;
    tune(&tcp).map_err(|error| unavailable(&error))?;
    let name = ServerName::try_from(GATEWAY_NAME).map_err(Error::internal)?;
    let handshake = TlsConnector::from(tls).connect(name, tcp);
    within(HANDSHAKE_TIMEOUT, async { handshake.await.map_err(|error| unavailable(&error)) }).await
}

fn post(path: &str) -> http::request::Builder {
    Request::post(format!("https://{GATEWAY_NAME}{path}"))
}

pub fn json_request(path: &str, body: &impl Serialize) -> Result<Request<Body>> {
    post(path).body(protocol::json_body(body)?).map_err(Error::internal)
}

pub async fn json_response<T: DeserializeOwned>(response: Response<Incoming>) -> Result<T> {
    match response.status() {
        StatusCode::OK => protocol::read_json(response.into_body()).await,
        _ => Err(protocol::read_error(response).await),
    }
}

async fn send(stream: Stream, request: Request<Body>) -> Result<Response<Incoming>> {
    let (mut sender, connection) =
        http1::handshake(kodiak_tunnel::from_tls(stream.into())).await.map_err(|it| unavailable(&it))?;
    // It ends after the response, or when the caller stops waiting for that.
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(|error| unavailable(&error))
}

/// Makes the connection's only request.
pub async fn call<T: DeserializeOwned>(stream: Stream, request: Request<Body>) -> Result<T> {
    within(REQUEST_TIMEOUT, async { json_response(send(stream, request).await?).await }).await
}

/// Turns the connection into a tunnel.
pub async fn upgrade(stream: Stream, tunnel: &Tunnel) -> Result<ByteStream> {
    let request = post(protocol::TUNNEL)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, protocol::TUNNEL_HEADER)
        .header(protocol::TUNNEL_HEADER, protocol::encode_tunnel(tunnel)?)
        .body(Body::empty())
        .map_err(Error::internal)?;
    let upgrade = async {
        let response = send(stream, request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(protocol::read_error(response).await);
        }
        hyper::upgrade::on(response).await.map_err(|error| unavailable(&error))
    };
    Ok(kodiak_tunnel::from_upgraded(within(TUNNEL_TIMEOUT, upgrade).await?))
}
