//! The client for calls from one service to another's public API.
//!
//! A [`Peer`] finds the service, authenticates as the service user, renews its token and passes the request id on. A
//! refusal becomes an [`Error`] with the same meaning, so that a job retries exactly the failures that can pass.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, StatusCode};
use kodiak_auth::Secret;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{RequestBuilder, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::client::client;
use crate::context::{AUTH_TOKEN, Asker, Named, Owned, Scope, Token};
use crate::error::{Error, Result};
use crate::keystone::Keystone;
use crate::once::IDEMPOTENCY_KEY;
use crate::request::passed_on;

/// `PROJECT/USER`: the request is made for this user, with a member's permissions in this project.
const ON_BEHALF_OF: &str = "x-kodiak-on-behalf-of";
/// Longer than the 45 s that the volume service waits for a back end.
const TIMEOUT: Duration = Duration::from_secs(60);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// Escapes an id for use as one segment of a path.
pub fn segment(id: &str) -> String {
    // URL parsers resolve `..` even when it is escaped, and an empty segment names the collection.
    if id.chars().all(|letter| letter == '.') {
        return "-".into();
    }
    utf8_percent_encode(id, ESCAPED).to_string()
}

#[derive(Clone)]
enum Credentials {
    Token(Secret),
    ServiceUser(Arc<Keystone>),
}

/// Another service. Clones share their connections.
#[derive(Clone)]
pub struct Peer {
    kind: &'static str,
    http: reqwest::Client,
    url: Arc<OnceCell<String>>,
    credentials: Credentials,
}

impl Peer {
    /// The service of catalog type `kind` at `url`, which has no version at its end, called with a token that does not expire.
    pub fn at(kind: &'static str, url: &str, token: Secret) -> Result<Peer> {
        Ok(Peer::with_client(kind, url, token, client(None)?))
    }

    /// Like [`Peer::at`], with a client that trusts the service's certificate.
    pub fn with_client(kind: &'static str, url: &str, token: Secret, http: reqwest::Client) -> Peer {
        let url = Arc::new(OnceCell::from(url.trim_end_matches('/').to_owned()));
        Peer { kind, http, url, credentials: Credentials::Token(token) }
    }

    /// The service of this type in Keystone's catalog, called as the service user.
    pub fn in_catalog(kind: &'static str, keystone: Arc<Keystone>) -> Peer {
        let http = keystone.http().clone();
        Peer { kind, http, url: Arc::default(), credentials: Credentials::ServiceUser(keystone) }
    }

    /// Starts a request. `path` begins with the API version; ids in it go through [`segment`].
    pub fn request(&self, method: Method, path: impl Into<String>) -> PeerRequest<'_> {
        PeerRequest {
            peer: self,
            method,
            path: path.into(),
            token: None,
            options: Vec::new(),
            detects_quota: false,
        }
    }

    async fn url(&self) -> Result<&str> {
        let look_up = async || match &self.credentials {
            Credentials::ServiceUser(keystone) => Ok(without_version(&keystone.endpoint(self.kind).await?)),
            Credentials::Token(_) => Err(Error::internal("the peer has no URL")),
        };
        self.url.get_or_try_init(look_up).await.map(String::as_str)
    }

    async fn token(&self, refused: Option<&str>) -> Result<String> {
        match &self.credentials {
            Credentials::Token(token) => Ok(token.expose().to_owned()),
            Credentials::ServiceUser(keystone) => keystone.own_token(refused).await,
        }
    }

    fn unavailable(&self, error: &reqwest::Error) -> Error {
        tracing::warn!(%error, service = self.kind, "request to another service failed");
        Error::Unavailable(format!("The {} service is unavailable.", self.kind))
    }

    async fn check(&self, response: Response, detects_quota: bool) -> Result<Response> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body: Value = response.json().await.unwrap_or_default();
        // Each service wraps the message in an object with another name.
        let message = body.as_object().into_iter().flatten().find_map(|(_, part)| part["message"].as_str());
        let message = message
            .map_or_else(|| format!("The {} service returned {status}.", self.kind), ToOwned::to_owned);
        Err(match status {
            StatusCode::BAD_REQUEST => Error::Invalid(message),
            StatusCode::FORBIDDEN => Error::Refused(message),
            StatusCode::CONFLICT if detects_quota && body["NeutronError"]["type"] == "OverQuota" => {
                Error::OverQuota { status, message }
            }
            StatusCode::CONFLICT => Error::Conflict(message),
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => Error::Unavailable(message),
            _ if status.is_client_error() || status == StatusCode::INSUFFICIENT_STORAGE => {
                Error::Named { status, name: "PeerRefused", message }
            }
            _ => Error::Unavailable(message),
        })
    }
}

/// Catalog URLs may end in a version and a project id.
fn without_version(url: &str) -> String {
    let is_version = |part: &str| part.strip_prefix('v').is_some_and(|number| number.parse::<f32>().is_ok());
    let parts = url.trim_end_matches('/').split('/').enumerate();
    let parts: Vec<&str> =
        parts.take_while(|(at, part)| *at < 3 || !is_version(part)).map(|part| part.1).collect();
    parts.join("/")
}

type Setting = Box<dyn Fn(RequestBuilder) -> RequestBuilder + Send + Sync>;

/// A request that has not been sent yet.
pub struct PeerRequest<'a> {
    peer: &'a Peer,
    method: Method,
    path: String,
    token: Option<String>,
    options: Vec<Setting>,
    /// See [`PeerRequest::detect_quota`].
    detects_quota: bool,
}

impl PeerRequest<'_> {
    fn with(mut self, setting: impl Fn(RequestBuilder) -> RequestBuilder + Send + Sync + 'static) -> Self {
        self.options.push(Box::new(setting));
        self
    }

    /// Adds a header.
    pub fn header(self, name: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        self.with(move |request| request.header(name, &value))
    }

    /// Adds a query parameter.
    pub fn query(self, name: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        self.with(move |request| request.query(&[(name, &value)]))
    }

    /// Sends this JSON body.
    pub fn json(self, body: impl Serialize + Send + Sync + 'static) -> Self {
        self.with(move |request| request.json(&body))
    }

    /// Makes a repeat of the request return the first response, on routes that take `Idempotency-Key`.
    pub fn idempotency_key(self, key: impl Into<String>) -> Self {
        self.header(IDEMPOTENCY_KEY, key)
    }

    /// Authenticates with a user's token instead of the service's.
    pub fn as_user(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Acts as a member of a project. What is created belongs to the project and counts against its quota.
    pub fn on_behalf_of(self, project: &str, user: &str) -> Self {
        self.header(ON_BEHALF_OF, format!("{project}/{user}"))
    }

    /// Returns [`Error::OverQuota`] for an error of Neutron's type `OverQuota`, which is otherwise a conflict.
    pub fn detect_quota(mut self) -> Self {
        self.detects_quota = true;
        self
    }

    async fn build(&self, token: &str) -> Result<RequestBuilder> {
        let url = format!("{}{}", self.peer.url().await?, self.path);
        let request = self.peer.http.request(self.method.clone(), url).timeout(TIMEOUT);
        let request = passed_on(request).header(AUTH_TOKEN, token);
        Ok(self.options.iter().fold(request, |request, setting| setting(request)))
    }

    async fn send_with(&self, timeout: Duration) -> Result<Response> {
        let mut refused = None;
        loop {
            let token = match &self.token {
                Some(token) => token.clone(),
                None => self.peer.token(refused.as_deref()).await?,
            };
            let response = self.build(&token).await?.timeout(timeout).send().await;
            let response = response.map_err(|error| self.peer.unavailable(&error))?;
            match response.status() {
                StatusCode::UNAUTHORIZED if self.token.is_some() => return Err(Error::Unauthenticated),
                StatusCode::UNAUTHORIZED if refused.is_none() => refused = Some(token),
                _ => return self.peer.check(response, self.detects_quota).await,
            }
        }
    }

    /// Sends it and discards the body of the response.
    pub async fn send(self) -> Result<()> {
        self.send_with(TIMEOUT).await.map(drop)
    }

    /// Sends it and parses the response.
    pub async fn receive<T: DeserializeOwned>(self) -> Result<T> {
        self.send_with(TIMEOUT).await?.json().await.map_err(|error| self.peer.unavailable(&error))
    }

    /// Sends it and returns a response whose body may take `timeout` to arrive.
    pub async fn download(self, timeout: Duration) -> Result<Response> {
        self.send_with(timeout).await
    }

    /// Sends a streamed body with the service's token. The body cannot be sent twice, so the caller repeats after a failure.
    pub async fn upload(self, body: reqwest::Body, timeout: Duration) -> Result<()> {
        let token = self.peer.token(None).await?;
        let response = self.build(&token).await?.timeout(timeout).body(body).send().await;
        let response = response.map_err(|error| self.peer.unavailable(&error))?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.peer.token(Some(&token)).await?;
        }
        self.peer.check(response, self.detects_quota).await.map(drop)
    }
}

/// Turns a 404 response into `None`.
pub fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.status() == StatusCode::NOT_FOUND => Ok(None),
        result => result.map(Some),
    }
}

/// Applies [`PeerRequest::on_behalf_of`] at the receiving service. Only a system administrator with the `service` role
/// may use it, and gives up permissions by doing so.
pub(crate) fn assume(token: Token, headers: &HeaderMap) -> Result<Token> {
    let Some(header) = headers.get(ON_BEHALF_OF) else { return Ok(token) };
    let asker = &token.asker;
    let has = |name: &str| asker.roles.iter().any(|role| role.name == name);
    if asker.scope != Scope::System || !has("admin") || !has("service") {
        return Err(Error::Refused(format!("Only a service may send {ON_BEHALF_OF}.")));
    }
    let ids = header.to_str().ok().and_then(|ids| ids.split_once('/'));
    let (project, user) =
        ids.ok_or_else(|| Error::invalid(format!("{ON_BEHALF_OF} must be PROJECT/USER.")))?;
    let with_id = |id: &str| Owned { id: id.into(), ..Owned::default() };
    let asker = Asker {
        user: with_id(user),
        scope: Scope::Project { project: with_id(project), is_admin_project: false },
        roles: ["member", "reader", "service"]
            .map(|name| Named { id: name.into(), name: name.into() })
            .into(),
        password_expires_at: None,
        delegation: asker.delegation.clone(),
    };
    Ok(Token { asker: Arc::new(asker), ..token })
}
