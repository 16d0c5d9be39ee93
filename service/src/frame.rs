//! What surrounds every request: its id, its time limit, its line in the access log, and the one place where errors
//! become bodies.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, FromRequestParts, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use http::header::{CONTENT_TYPE, HOST, VARY, WWW_AUTHENTICATE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use kodiak_listener::{Client, access, audit};
use tracing::Instrument;
use uuid::Uuid;

use crate::error::{Error, ErrorBody, Failure};
use crate::request::{REQUEST_ID, coming_from, on_behalf};

/// Longest host name and port that links are made of.
const MAX_HOST: usize = 261;

/// What a service's answers have in common.
#[derive(Clone, Debug)]
pub struct Frame {
    /// Name in logs and metrics.
    pub api: &'static str,
    /// How it writes errors.
    pub errors: ErrorBody,
    /// Where clients reach it, if that is not the `Host` that they ask for: behind a balancer, for example.
    pub public_url: Option<String>,
    /// Longest body, bytes.
    pub body_limit: usize,
    /// Longest time from a request's head to its answer.
    pub time_limit: Duration,
}

/// The address a request came from.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub SocketAddr);

/// The path came with a slash at its end, which is gone. Some services have nothing there.
#[derive(Clone, Copy, Debug)]
pub struct LastSlash;

/// What links in answers begin with, without a slash at its end.
#[derive(Clone, Debug)]
pub struct BaseUrl(pub Arc<str>);

impl BaseUrl {
    /// The host alone, as a URL has it.
    pub fn host(&self) -> &str {
        let authority = self.0.split_once("://").map_or(&*self.0, |(_, rest)| rest);
        let authority = authority.split('/').next().unwrap_or_default();
        match authority.find(']') {
            Some(end) => &authority[..=end],
            None => authority.split(':').next().unwrap_or_default(),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for BaseUrl {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<BaseUrl, Error> {
        parts.extensions.get().cloned().ok_or_else(|| Error::internal("missing Frame layer"))
    }
}

/// A handler that takes it is not given up after the frame's time limit: it moves large bodies, and watches over them by
/// itself.
pub struct Unhurried;

/// Whether a request has been declared [`Unhurried`].
#[derive(Clone, Default)]
struct Leisure(Arc<AtomicBool>);

impl<S: Sync> FromRequestParts<S> for Unhurried {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Unhurried, Error> {
        let leisure: &Leisure =
            parts.extensions.get().ok_or_else(|| Error::internal("missing Frame layer"))?;
        leisure.0.store(true, Ordering::Relaxed);
        Ok(Unhurried)
    }
}

/// Puts the frame around a service.
pub fn framed(service: Router, frame: Frame) -> Router {
    let limit = DefaultBodyLimit::max(frame.body_limit);
    // The outer router has no routes, so that a path can be put right before the inner one looks at it.
    Router::new()
        .fallback_service(service)
        .layer(limit)
        .layer(middleware::from_fn_with_state(Arc::new(frame), surround))
}

async fn surround(State(frame): State<Arc<Frame>>, request: Request, next: Next) -> Response {
    let id = request_id(request.headers());
    let peer = request.extensions().get::<Peer>().map(|peer| peer.0);
    let Some(entry) = access::Entry::begin(frame.api, &id, peer, &request) else {
        return respond(&frame, id, request, next).await;
    };
    let request = request.map(|body| Body::new(entry.received().count(body)));
    entry.record(Box::pin(respond(&frame, id, request, next))).await.map(Body::new)
}

async fn respond(frame: &Frame, id: Arc<str>, mut request: Request, next: Next) -> Response {
    let begun = Instant::now();
    let peer = request.extensions().get::<Peer>().map(|peer| peer.0);
    let method = request.method().clone();
    if without_last_slash(request.uri_mut()) {
        request.extensions_mut().insert(LastSlash);
    }
    let base = frame.base_url(&request);
    let leisure = Leisure::default();
    if let Ok(id) = HeaderValue::from_str(&id) {
        request.headers_mut().insert(REQUEST_ID, id);
    }
    request.extensions_mut().insert(BaseUrl(base));
    request.extensions_mut().insert(leisure.clone());
    let span = tracing::info_span!("request", id = &*id);
    let origin = audit::Origin::new(&id, peer.map(|peer| peer.ip()), request.headers());
    let answer = coming_from(peer.map(|peer| peer.ip()), AssertUnwindSafe(next.run(request)).catch_unwind());
    let mut answer = pin!(on_behalf(Some(id.clone()), answer).instrument(span));
    let handler = pin!(async {
        let answered = match tokio::time::timeout(frame.time_limit, &mut answer).await {
            Err(_) if leisure.0.load(Ordering::Relaxed) => Ok(answer.await),
            answered => answered,
        };
        match answered {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Error::internal("the handler panicked").into_response(),
            Err(_) => Error::Unavailable("The request timed out.".into()).into_response(),
        }
    });
    let mut response =
        frame.render(audit::record(origin, handler, |response| response.status().as_u16()).await);
    let headers = response.headers_mut();
    headers.append(VARY, HeaderValue::from_static("X-Auth-Token"));
    if let Ok(id) = HeaderValue::from_str(&id) {
        headers.insert(REQUEST_ID, id);
    }
    let (status, took) = (response.status().as_u16(), begun.elapsed());
    record(frame.api, &method, status, took);
    response
}

impl Frame {
    fn base_url(&self, request: &Request) -> Arc<str> {
        if let Some(url) = &self.public_url {
            return url.trim_end_matches('/').into();
        }
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
        let host = host.filter(|host| host.len() <= MAX_HOST).unwrap_or("localhost");
        let is_https = request.extensions().get::<Client>().is_some_and(|client| client.secure);
        format!("{}://{host}", if is_https { "https" } else { "http" }).into()
    }

    /// Gives a failure its body.
    fn render(&self, mut response: Response) -> Response {
        let Some(failure) = response.extensions_mut().remove::<Failure>() else { return response };
        let mut body = (self.errors)(failure.status, &failure.message);
        if let (Some(name), Some(field)) = (failure.name, body.pointer_mut("/NeutronError/type")) {
            *field = name.into();
        }
        *response.body_mut() = Body::from(body.to_string());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.remove(http::header::CONTENT_LENGTH);
        if failure.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Keystone"));
        }
        response
    }
}

/// The one that came, if it is one, or a new one.
fn request_id(headers: &HeaderMap) -> Arc<str> {
    let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
    let right = |id: &&str| id.strip_prefix("req-").is_some_and(|id| Uuid::try_parse(id).is_ok());
    given.filter(right).map_or_else(|| format!("req-{}", Uuid::new_v4()).into(), Arc::from)
}

/// `/v3/` is `/v3`. Whether there was one.
fn without_last_slash(uri: &mut Uri) -> bool {
    let path = uri.path();
    if path.len() < 2 || !path.ends_with('/') {
        return false;
    }
    let path = path.trim_end_matches('/');
    let path = if path.is_empty() { "/" } else { path };
    let shorter = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    if let Ok(shorter) = PathAndQuery::try_from(shorter) {
        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(shorter);
        *uri = Uri::from_parts(parts).unwrap_or_else(|_| uri.clone());
    }
    true
}

fn record(api: &'static str, method: &http::Method, status: u16, took: Duration) {
    let method = match method.as_str() {
        "GET" => "GET",
        "HEAD" => "HEAD",
        "POST" => "POST",
        "PUT" => "PUT",
        "PATCH" => "PATCH",
        "DELETE" => "DELETE",
        _ => "other",
    };
    let class = match status {
        0..300 => "2xx",
        300..400 => "3xx",
        400..500 => "4xx",
        503 => "503",
        _ => "5xx",
    };
    metrics::histogram!("kodiak_request_seconds", "api" => api, "method" => method, "status" => class)
        .record(took.as_secs_f64());
}
