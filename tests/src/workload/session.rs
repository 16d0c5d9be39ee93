//! Sends authenticated requests through a transport.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Method, Request};
use tokio::time::{sleep, timeout};

use super::{Api, ClockRange};
use crate::Answer;

/// The client gives up on a request after this time.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often a request that has to succeed is sent.
pub(super) const ATTEMPTS: usize = 120;
pub(super) const RETRY: Duration = Duration::from_millis(500);

/// The way to the nodes of a real or simulated cluster.
#[async_trait]
pub trait Transport: Send + Sync {
    /// The number of nodes that accept requests.
    fn nodes(&self) -> usize;

    /// Sends a request, whose URI is a path, to one node.
    async fn send(&self, node: usize, api: Api, request: Request<Bytes>) -> Result<Answer, Lost>;

    /// The logical clock of a node now. Without it, a failed write may take effect at any later time.
    fn clock(&self, _node: usize) -> Option<ClockRange> {
        None
    }
}

/// Why a request has no response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lost {
    /// The node refused the connection, so the request has no effect.
    NotSent,
    /// The request may have arrived.
    NoResponse,
}

/// A request to a bucket or an object.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub api: Api,
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

impl Call {
    pub fn new(api: Api, method: Method, path: &str) -> Call {
        Call { api, method, path: path.to_owned(), headers: Vec::new(), body: Bytes::new() }
    }

    pub fn query(mut self, parameter: &str) -> Call {
        if !parameter.is_empty() {
            self.path.push(if self.path.contains('?') { '&' } else { '?' });
            self.path.push_str(parameter);
        }
        self
    }

    pub fn header(mut self, name: &'static str, value: impl ToString) -> Call {
        self.headers.push((name, value.to_string()));
        self
    }

    pub fn header_if(self, wanted: bool, name: &'static str, value: &str) -> Call {
        if wanted { self.header(name, value) } else { self }
    }

    pub fn body(self, body: impl Into<Bytes>) -> Call {
        Call { body: body.into(), ..self }
    }
}

/// A user who is logged in. The token is valid for both APIs at every node.
pub struct Session {
    pub(super) transport: Arc<dyn Transport>,
    /// The path of the Swift account.
    account: String,
    token: String,
}

impl Session {
    /// Logs in through the first node.
    pub async fn log_in(transport: Arc<dyn Transport>, user: &str, key: &str) -> Result<Session, String> {
        let request = Request::get("/auth/v1.0").header("x-auth-user", user).header("x-auth-key", key);
        let request = request.body(Bytes::new()).map_err(|error| error.to_string())?;
        let answer = transport.send(0, Api::Swift, request).await;
        let answer = answer.map_err(|lost| format!("failed to log in: {lost:?}"))?;
        let account = header(&answer, "x-storage-url").and_then(|url| url.get(url.find("/v1/")?..));
        match account.zip(header(&answer, "x-auth-token")) {
            Some((account, token)) => Ok(Session { transport, account: account.into(), token: token.into() }),
            None => Err(format!("failed to log in: {}", answer.status)),
        }
    }

    pub(super) async fn send(&self, node: usize, call: &Call) -> Result<Answer, Lost> {
        let request =
            Request::builder().method(call.method.clone()).header("content-length", call.body.len());
        let mut request = match call.api {
            Api::S3 => request
                .uri(format!("/{}", call.path))
                .header("authorization", format!("Bearer {}", self.token)),
            Api::Swift => {
                request.uri(format!("{}/{}", self.account, call.path)).header("x-auth-token", &self.token)
            }
        };
        for (name, value) in &call.headers {
            request = request.header(*name, value);
        }
        let request = request.body(call.body.clone()).expect("a valid request");
        timeout(TIMEOUT, self.transport.send(node, call.api, request)).await.unwrap_or(Err(Lost::NoResponse))
    }

    /// Repeats an idempotent request until it succeeds.
    pub(super) async fn insist(&self, call: &Call) -> Result<(), String> {
        let mut last = String::new();
        for attempt in 0..ATTEMPTS {
            last = match self.send(attempt % self.transport.nodes(), call).await {
                Ok(answer) if answer.status.is_success() => return Ok(()),
                Ok(answer) if answer.status.is_server_error() || answer.status == 409 => describe(&answer),
                Ok(answer) => return Err(format!("{} {}: {}", call.method, call.path, describe(&answer))),
                Err(lost) => format!("{lost:?}"),
            };
            sleep(RETRY).await;
        }
        Err(format!("{} {} failed {ATTEMPTS} times: {last}", call.method, call.path))
    }
}

pub(super) fn header<'a>(answer: &'a Answer, name: &str) -> Option<&'a str> {
    answer.headers.get(name)?.to_str().ok()
}

pub(super) fn describe(answer: &Answer) -> String {
    format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body[..answer.body.len().min(400)]))
}
