//! The requests that a gateway serves. Bodies are JSON, and an error is a status with plain text.
//!
//! | Request | Caller | Response |
//! | --- | --- | --- |
//! | `POST /v1/join` with [`Join`] | Anyone with a token | [`Joined`] |
//! | `POST /v1/renew` with [`Renew`] | Host | [`Renewed`] |
//! | `POST /v1/gateways` | Host | A list of [`GatewayEntry`] |
//! | `POST /v1/revoked` with a list of [`HostKey`] | Control node | Those that are revoked |
//! | `POST /v1/tunnel` with [`TUNNEL_HEADER`] | Host or control node | 101; the connection is then the tunnel |
//! | The gRPC call `/kodiak.Agents/Work` | Host | The control stream |

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use kodiak_service::{Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::body::Body;

use crate::tunnel::Tunnel;

pub const JOIN: &str = "/v1/join";
pub const RENEW: &str = "/v1/renew";
pub const GATEWAYS: &str = "/v1/gateways";
pub const REVOKED: &str = "/v1/revoked";
pub const TUNNEL: &str = "/v1/tunnel";
/// Carries the [`Tunnel`] as JSON in URL-safe base64. It is also the protocol's name in `Upgrade`.
pub const TUNNEL_HEADER: &str = "kodiak-tunnel";
const MAX_BODY_BYTES: usize = 64 << 10;
/// This many of [`HostKey`] fit into a body.
pub const MAX_KEYS: usize = 256;

/// A host's name and the digest of its key.
pub type HostKey = (String, String);

#[derive(Serialize, Deserialize)]
pub struct Join {
    pub name: String,
    pub secret: String,
    pub signing_request: String,
}

#[derive(Serialize, Deserialize)]
pub struct Joined {
    pub authority: String,
    pub certificate: String,
    pub gateways: Vec<GatewayEntry>,
}

#[derive(Serialize, Deserialize)]
pub struct Renew {
    pub signing_request: String,
}

#[derive(Serialize, Deserialize)]
pub struct Renewed {
    pub certificate: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GatewayEntry {
    pub address: String,
    /// Whether it accepts control streams.
    pub has_conductor: bool,
}

pub fn encode_tunnel(tunnel: &Tunnel) -> Result<String> {
    Ok(URL_SAFE_NO_PAD.encode(serde_json::to_vec(tunnel).map_err(Error::internal)?))
}

pub fn decode_tunnel(headers: &HeaderMap) -> Result<Tunnel> {
    let json = headers.get(TUNNEL_HEADER).and_then(|value| URL_SAFE_NO_PAD.decode(value.as_bytes()).ok());
    let tunnel = json.and_then(|json| serde_json::from_slice(&json).ok());
    tunnel.ok_or_else(|| {
        Error::invalid("The gateway does not know this tunnel. It may be older than the host.")
    })
}

pub fn body(bytes: impl Into<Bytes>) -> Body {
    Body::new(Full::new(bytes.into()))
}

pub fn json_body(value: &impl Serialize) -> Result<Body> {
    Ok(body(serde_json::to_vec(value).map_err(Error::internal)?))
}

async fn read(body: Incoming) -> Result<Bytes> {
    match Limited::new(body, MAX_BODY_BYTES).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) => Err(Error::Unavailable(format!("Cannot read the message: {error}."))),
    }
}

pub async fn read_json<T: DeserializeOwned>(body: Incoming) -> Result<T> {
    let bytes = read(body).await?;
    serde_json::from_slice(&bytes).map_err(|_| Error::invalid("The message is not the expected JSON."))
}

/// The error in a gateway's response. Another gateway may not share a server error, so those are `Unavailable`.
pub async fn read_error(response: http::Response<Incoming>) -> Error {
    let status = response.status();
    let message = String::from_utf8_lossy(&read(response.into_body()).await.unwrap_or_default()).into_owned();
    match status {
        StatusCode::BAD_REQUEST => Error::Invalid(message),
        StatusCode::FORBIDDEN => Error::Refused(message),
        StatusCode::CONFLICT => Error::Conflict(message),
        StatusCode::NOT_IMPLEMENTED => Error::NotImplemented(message),
        status if status.is_server_error() => Error::Unavailable(message),
        status => Error::Named { status, name: "GatewayError", message },
    }
}
