//! A small client that sees every status. It speaks Swift, and S3 where only S3 has the operation.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;

use crate::store::S3;
use crate::{Endpoints, Store};

/// Far less than the server keeps a connection: a test that blocks its thread does not see one being closed.
const IDLE: Duration = Duration::from_secs(20);

/// A logged-in client with its own connections.
#[derive(Clone)]
pub struct Client {
    http: Http<HttpConnector, Full<Bytes>>,
    url: String,
    token: String,
    expires: u64,
    s3: S3,
}

/// What came back.
#[derive(Debug)]
pub struct Answer {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

impl Client {
    /// Logs in.
    pub async fn log_in(store: &Store) -> Result<Client> {
        Client::log_in_at(store.endpoints()).await
    }

    /// Logs in to a store anywhere.
    pub async fn log_in_at(endpoints: &Endpoints) -> Result<Client> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http: Http<_, Full<Bytes>> =
            Http::builder(TokioExecutor::new()).pool_idle_timeout(IDLE).build(connector);
        let mut client =
            Client { http, url: String::new(), token: String::new(), s3: endpoints.s3.clone(), expires: 0 };
        let swift = &endpoints.swift;
        let request = Request::get(&swift.auth_url).header("x-auth-user", &swift.user);
        let request = request.header("x-auth-key", &swift.key);
        let answer = client.answer(request.body(Full::default())?).await?;
        let header = |name| answer.headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
        client.url = header("x-storage-url").context("no storage URL")?;
        client.token = header("x-auth-token").context("no token")?;
        client.expires = header("x-auth-token-expires").context("no end of the token")?.parse()?;
        Ok(client)
    }

    /// The same with another token.
    pub fn with_token(&self, token: &str) -> Client {
        Client { token: token.to_owned(), ..self.clone() }
    }

    /// Seconds that the token is good for, as the log-in said.
    pub fn expires(&self) -> u64 {
        self.expires
    }

    /// The same user at another account.
    pub fn at_account(&self, account: &str) -> Client {
        let base = self.url.rsplit_once('/').map_or("", |(base, _)| base);
        Client { url: format!("{base}/{account}"), ..self.clone() }
    }

    /// The token of this log-in.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Sends a request for a path below the account.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Answer> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("x-auth-token", &self.token);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.answer(request.body(Full::new(body.into()))?).await
    }

    /// Sends an S3 request for `/bucket/key` with these sub-resources, which come in the order of their names.
    pub async fn send_s3(
        &self,
        method: Method,
        path: &str,
        query: &str,
        body: impl Into<Bytes>,
    ) -> Result<Answer> {
        self.ask_s3(method, path, (query, ""), body.into()).await
    }

    /// A page of a bucket, `/bucket`, with these sub-resources, and with parameters, which version 2 does not sign.
    pub async fn list_s3(&self, path: &str, query: &str, parameters: &str) -> Result<Answer> {
        self.ask_s3(Method::GET, path, (query, parameters), Bytes::new()).await
    }

    async fn ask_s3(
        &self,
        method: Method,
        path: &str,
        (query, parameters): (&str, &str),
        body: Bytes,
    ) -> Result<Answer> {
        let with = |path: &str, query: &str| match query.is_empty() {
            true => path.to_owned(),
            false => format!("{path}?{query}"),
        };
        let resource = with(path, query);
        let all: Vec<&str> = [query, parameters].into_iter().filter(|part| !part.is_empty()).collect();
        let date = httpdate::fmt_http_date(SystemTime::now());
        // Version 2 signs in one step, which is all that a test needs.
        let mut signature: Hmac<sha1::Sha1> = Hmac::new_from_slice(self.s3.secret_key.as_bytes())?;
        signature.update(format!("{method}\n\n\n{date}\n{resource}").as_bytes());
        let signature = STANDARD.encode(signature.finalize().into_bytes());
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{}", self.s3.url, with(path, &all.join("&"))))
            .header("date", date)
            .header("authorization", format!("AWS {}:{signature}", self.s3.access_key));
        self.answer(request.body(Full::new(body))?).await
    }

    async fn answer(&self, request: Request<Full<Bytes>>) -> Result<Answer> {
        let answer = self.http.request(request).await?;
        let (parts, body) = answer.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Answer { status: parts.status, headers: parts.headers, body })
    }

    /// PUT.
    pub async fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<StatusCode> {
        Ok(self.send(Method::PUT, path, &[], body).await?.status)
    }

    /// GET.
    pub async fn get(&self, path: &str) -> Result<Answer> {
        self.send(Method::GET, path, &[], Bytes::new()).await
    }

    /// DELETE.
    pub async fn delete(&self, path: &str) -> Result<StatusCode> {
        Ok(self.send(Method::DELETE, path, &[], Bytes::new()).await?.status)
    }

    /// All names of a container, page by page.
    pub async fn list(&self, container: &str) -> Result<Vec<String>> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let marker = names.last().cloned().unwrap_or_default();
            let page = self.get(&format!("/{container}?limit=1000&marker={marker}")).await?;
            ensure!(page.status.is_success(), "the listing of {container}: {}", page.status);
            let before = names.len();
            names.extend(String::from_utf8(page.body.to_vec())?.lines().map(str::to_owned));
            if names.len() == before {
                return Ok(names);
            }
        }
    }
}
