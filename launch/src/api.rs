//! Requests to the OpenStack APIs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The pause between two looks at work in progress.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a wait outlasts a service that does not respond.
const MAX_OUTAGE: Duration = Duration::from_secs(60);
/// The largest page that every service allows.
const PAGE_SIZE: usize = 1000;
const MAX_PAGES: usize = 20;

/// The result of a step.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A refusal by a service, or a launch that cannot work.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    /// The service's status, or the closest one.
    pub status: StatusCode,
    /// The text for the user.
    pub message: String,
    /// The failed request's id in the service's log.
    pub request_id: Option<String>,
}

impl Error {
    /// An error without a request id.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Error {
        Error { status, message: message.into(), request_id: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Error {
        Error::new(StatusCode::CONFLICT, message)
    }
}

/// Turns one error status into `None`.
pub(crate) fn unless<T>(status: StatusCode, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.status == status => Ok(None),
        other => other.map(Some),
    }
}

/// Repeats `read` until `is_done`. The service's own deadline for the work bounds the wait.
pub(crate) async fn poll<T, F>(read: impl Fn() -> F, is_done: impl Fn(&T) -> bool) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut responded = Instant::now();
    let mut pause = POLL_INTERVAL / 8;
    loop {
        match read().await {
            Ok(value) if is_done(&value) => return Ok(value),
            Ok(_) => responded = Instant::now(),
            Err(error) if !error.status.is_server_error() => return Err(error),
            Err(_) if responded.elapsed() < MAX_OUTAGE => {}
            Err(error) => {
                let message = format!("The request was accepted, but its result is unknown: {error}");
                return Err(Error { message, ..error });
            }
        }
        tokio::time::sleep(pause).await;
        pause = POLL_INTERVAL.min(pause * 2);
    }
}

/// A service's type in Keystone's catalog: `block-storage`, `compute`, `image` or `network`.
pub type Service = &'static str;

pub(crate) const COMPUTE: Service = "compute";
pub(crate) const IMAGE: Service = "image";
pub(crate) const NETWORK: Service = "network";
pub(crate) const VOLUME: Service = "block-storage";

/// One request, before it has an endpoint and a token.
#[non_exhaustive]
pub struct Request {
    /// The receiver. Compute expects microversion 2.96, and the volume service 3.71.
    pub service: Service,
    /// The HTTP method.
    pub method: Method,
    /// The encoded path, after the API's version.
    pub path: String,
    /// Query parameters, not yet encoded.
    pub query: Vec<(&'static str, String)>,
    /// The value of `If-Match`.
    pub if_match: Option<String>,
    /// The JSON body.
    pub body: Option<Value>,
}

impl Request {
    pub(crate) fn new(method: Method, service: Service, segments: &[&str]) -> Request {
        const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
        let path = segments.iter().map(|it| format!("/{}", utf8_percent_encode(it, RESERVED))).collect();
        Request { service, method, path, query: Vec::new(), if_match: None, body: None }
    }

    pub(crate) fn get(service: Service, segments: &[&str]) -> Request {
        Request::new(Method::GET, service, segments)
    }

    pub(crate) fn post(service: Service, segments: &[&str], body: Value) -> Request {
        Request { body: Some(body), ..Request::new(Method::POST, service, segments) }
    }

    pub(crate) fn put(service: Service, segments: &[&str], body: Value) -> Request {
        Request { body: Some(body), ..Request::new(Method::PUT, service, segments) }
    }

    pub(crate) fn delete(service: Service, segments: &[&str]) -> Request {
        Request::new(Method::DELETE, service, segments)
    }
}

/// Sends requests as one user.
pub trait Transport: Send + Sync {
    /// Whether the cloud has this service.
    fn offers(&self, service: Service) -> bool;

    /// Returns the response's body, or an error for an error status.
    fn exchange(&self, request: Request) -> BoxFuture<'_, Result<Vec<u8>>>;
}

/// The id and name of a resource.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct Named {
    /// The id.
    pub id: String,
    /// The name, which need not be unique.
    #[serde(default)]
    pub name: String,
}

/// One project of a cloud.
#[derive(Clone)]
pub struct Cloud {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) project: String,
}

impl Cloud {
    /// `project` is an id. For networks, an administrator may name another project than the token's.
    pub fn new(transport: Arc<dyn Transport>, project: &str) -> Cloud {
        Cloud { transport, project: project.to_owned() }
    }

    pub(crate) async fn send(&self, request: Request) -> Result<()> {
        self.transport.exchange(request).await.map(drop)
    }

    /// Parses the member `key` of the response, or all of it if `key` is empty.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: Request, key: &str) -> Result<T> {
        let body = self.transport.exchange(request).await?;
        let mut body: Value = serde_json::from_slice(&body).map_err(unexpected)?;
        let value =
            if key.is_empty() { body } else { body.get_mut(key).map(Value::take).unwrap_or_default() };
        serde_json::from_value(value).map_err(unexpected)
    }

    /// Reads every page of a collection. A service that the cloud lacks has nothing.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        service: Service,
        collection: &str,
        filters: &[(&'static str, &str)],
    ) -> Result<Vec<T>> {
        let (mut all, mut marker) = (Vec::new(), None);
        if !self.transport.offers(service) {
            return Ok(all);
        }
        for _ in 0..MAX_PAGES {
            let mut request = Request::get(service, &[collection]);
            request.path += if [COMPUTE, VOLUME].contains(&service) { "/detail" } else { "" };
            request.query.extend(filters.iter().map(|(name, value)| (*name, (*value).to_owned())));
            request.query.push(("limit", PAGE_SIZE.to_string()));
            request.query.extend(marker.map(|marker| ("marker", marker)));
            let page: Vec<Value> = self.fetch(request, &collection.replace('-', "_")).await?;
            marker = page.get(PAGE_SIZE - 1).and_then(|last| last["id"].as_str()).map(str::to_owned);
            all.extend(serde_json::from_value::<Vec<T>>(page.into()).map_err(unexpected)?);
            if marker.is_none() {
                return Ok(all);
            }
        }
        Err(Error::invalid(format!("There are more than {} {collection} to choose from.", all.len())))
    }

    /// Creates a resource of the network service in this project. `kind` is singular, as in `security_group`.
    pub(crate) async fn create<T: DeserializeOwned>(&self, kind: &str, mut attributes: Value) -> Result<T> {
        attributes["project_id"] = self.project.as_str().into();
        self.fetch(Request::post(NETWORK, &[&collection(kind)], json!({ kind: attributes })), kind).await
    }

    /// Creates a resource and returns its id. Concurrent launches all end up with the oldest one.
    pub(crate) async fn create_once(&self, kind: &str, name: &str, description: &str) -> Result<String> {
        let own: Named = self.create(kind, json!({ "name": name, "description": description })).await?;
        let alike = [("project_id", self.project.as_str()), ("name", name), ("description", description)];
        match self.oldest_first::<Named>(&collection(kind), &alike).await?.into_iter().next() {
            Some(oldest) if oldest.id != own.id => {
                self.send(Request::delete(NETWORK, &[&collection(kind), &own.id])).await.map(|()| oldest.id)
            }
            _ => Ok(own.id),
        }
    }

    pub(crate) async fn oldest_first<T: DeserializeOwned>(
        &self,
        collection: &str,
        filters: &[(&'static str, &str)],
    ) -> Result<Vec<T>> {
        self.list(
            NETWORK,
            collection,
            &[filters, &[("sort_key", "created_at"), ("sort_dir", "asc")]].concat(),
        )
        .await
    }
}

fn collection(kind: &str) -> String {
    format!("{}s", kind.replace('_', "-"))
}

fn unexpected(error: serde_json::Error) -> Error {
    Error::new(StatusCode::BAD_GATEWAY, format!("The service sent an unexpected response: {error}"))
}

/// The one resource with this id or name. `identify` returns both.
pub(crate) fn choose<T>(kind: &str, wanted: &str, all: Vec<T>, identify: fn(&T) -> [&str; 2]) -> Result<T> {
    choose_of("This project", kind, wanted, all, identify)
}

/// Like [`choose`], among the resources of `owner`.
pub(crate) fn choose_of<T>(
    owner: &str,
    kind: &str,
    wanted: &str,
    all: Vec<T>,
    identify: fn(&T) -> [&str; 2],
) -> Result<T> {
    const MAX_LISTED: usize = 20;
    let field = usize::from(all.iter().all(|it| identify(it)[0] != wanted));
    let (mut found, others): (Vec<T>, Vec<T>) = all.into_iter().partition(|it| identify(it)[field] == wanted);
    let listed = |all: &[T], field: usize| {
        all.iter().take(MAX_LISTED).map(|it| identify(it)[field]).collect::<Vec<_>>().join(", ")
    };
    let message = match found.len() {
        1 => return Ok(found.remove(0)),
        0 if others.is_empty() => format!("{owner} has no {kind} {wanted:?}."),
        0 => format!("{owner} has no {kind} {wanted:?}. Choose one of: {}.", listed(&others, 1)),
        _ => format!("Several {kind}s are named {wanted:?}. Use an id: {}.", listed(&found, 0)),
    };
    Err(Error::invalid(message))
}
