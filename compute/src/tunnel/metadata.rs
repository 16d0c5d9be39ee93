//! Both ends of [`Tunnel::Metadata`]. Each direction carries two frames: a head in JSON, then the body.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Extension};
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use http::{Method, Request, Uri};
use kodiak_service::frame::Peer;
use kodiak_service::{Error, Result};
use kodiak_tunnel::served_by;
use serde::{Deserialize, Serialize};
use tokio::io::DuplexStream;
use tokio::time::timeout;
use tower::ServiceExt;

use super::frames::{self, MAX_FRAME};
use super::{ByteStream, Dial, Tunnel};
use crate::hypervisor::MetadataRouter;
use crate::metadata::{MAX_PASSWORD, Sender};

/// For a whole exchange, on either end.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct RequestHead {
    method: String,
    path: String,
}

#[derive(Serialize, Deserialize)]
struct ResponseHead {
    status: u16,
    content_type: Option<String>,
}

/// The metadata service on a host. It forwards no headers, so a guest cannot claim another address.
pub fn metadata_router(dial: Arc<dyn Dial>) -> MetadataRouter {
    Arc::new(move |network| {
        let dial = dial.clone();
        let handler = move |Extension(Peer(peer)): Extension<Peer>, method: Method, uri: Uri, body: Bytes| {
            let (dial, tunnel) =
                (dial.clone(), Tunnel::Metadata { network: network.clone(), address: peer.ip() });
            let head = RequestHead { method: method.to_string(), path: uri.path().to_owned() };
            async move {
                let forwarded = timeout(TIMEOUT, forward(&*dial, tunnel, head, body)).await;
                forwarded
                    .unwrap_or_else(|_| Err(Error::Unavailable("The gateway timed out.".into())))
                    .into_response()
            }
        };
        Router::new().fallback(handler).layer(DefaultBodyLimit::max(MAX_PASSWORD))
    })
}

async fn forward(dial: &dyn Dial, tunnel: Tunnel, head: RequestHead, body: Bytes) -> Result<Response> {
    let cut = |error: io::Error| Error::Unavailable(format!("The connection to the gateway failed: {error}"));
    let mut stream = dial.dial(tunnel).await?;
    frames::write_json(&mut stream, &head).await.map_err(cut)?;
    frames::write(&mut stream, &body).await.map_err(cut)?;
    let head: ResponseHead = frames::read_json(&mut stream).await.map_err(cut)?;
    let body = frames::read(&mut stream, MAX_FRAME).await.map_err(cut)?;
    let mut response = Response::builder().status(head.status);
    if let Some(content_type) = head.content_type {
        response = response.header(CONTENT_TYPE, content_type);
    }
    response.body(Body::from(body)).map_err(Error::internal)
}

/// The gateway's end: one request by a server that the host has been authorized for.
pub fn serve(router: Router, sender: Sender) -> ByteStream {
    served_by(|stream| async move {
        if let Err(error) =
            timeout(TIMEOUT, respond(stream, router, sender)).await.map_err(io::Error::from).flatten()
        {
            tracing::debug!(%error, "a metadata tunnel failed");
        }
    })
}

async fn respond(mut stream: DuplexStream, router: Router, sender: Sender) -> io::Result<()> {
    let head: RequestHead = frames::read_json(&mut stream).await?;
    let body = frames::read(&mut stream, MAX_PASSWORD).await?;
    let request = Request::builder().method(head.method.as_str()).uri(head.path).extension(sender);
    let request = request.body(Body::from(body)).map_err(io::Error::other)?;
    let (parts, body) = router.oneshot(request).await.map_err(io::Error::other)?.into_parts();
    let content_type =
        parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).map(String::from);
    let body = axum::body::to_bytes(body, MAX_FRAME).await.map_err(io::Error::other)?;
    frames::write_json(&mut stream, &ResponseHead { status: parts.status.as_u16(), content_type }).await?;
    frames::write(&mut stream, &body).await
}
