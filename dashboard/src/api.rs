//! The client of the OpenStack APIs.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use http::{Method, StatusCode};
use kodiak_listener::{Client, audit};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::sign::Signer;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The object store's limit on the duration of one PUT.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

tokio::task_local! {
    /// The client that the APIs record, and policies judge, for the calls of this task. A spawned task must inherit it.
    pub static BROWSER: Option<Client>;
}

pub fn browser() -> Option<Client> {
    BROWSER.try_get().ok().flatten()
}

/// Percent-encodes one path segment or query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Appends the non-empty pairs to a path as its query.
pub fn url(path: &str, query: &[(&str, &str)]) -> String {
    let pairs = query.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<String> = pairs.map(|(name, value)| format!("{name}={}", encode(value))).collect();
    if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) }
}

/// A resource's id. It displays percent-encoded, so it is always exactly one segment of a path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Id(pub String);

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        utf8_percent_encode(&self.0, RESERVED).fmt(formatter)
    }
}

/// The part of a resource that links and menus need.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Named {
    pub id: Id,
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
}

impl Named {
    pub fn label(&self) -> &str {
        if self.name.is_empty() { &self.id.0 } else { &self.name }
    }
}

/// Reads `null` as the default value.
pub fn or_default<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Service {
    Identity,
    Swift,
    /// The parent of all Swift accounts.
    SwiftRoot,
    S3,
    Glance,
    Cinder,
    Nova,
    Neutron,
    /// Kodiak's own admin API.
    Admin,
}

impl Service {
    /// The service with this type in Keystone's catalog, and the version to append to its endpoint.
    pub fn in_catalog(kind: &str) -> Option<(Service, &'static str)> {
        Some(match kind {
            "identity" => (Service::Identity, ""),
            "object-store" => (Service::Swift, ""),
            "s3" => (Service::S3, ""),
            "image" => (Service::Glance, "/v2"),
            "block-storage" => (Service::Cinder, ""),
            "compute" => (Service::Nova, ""),
            "network" => (Service::Neutron, "/v2.0"),
            _ => return None,
        })
    }

    fn microversion(self) -> Option<&'static str> {
        match self {
            Service::Cinder => Some("volume 3.71"),
            Service::Nova => Some("compute 2.96"),
            _ => None,
        }
    }

    pub fn call(self, method: Method, path: impl Into<String>) -> Call {
        let path = path.into();
        let microversion = self.microversion();
        Call {
            service: self,
            method,
            path,
            microversion,
            query: Vec::new(),
            headers: Vec::new(),
            json: None,
            body: None,
            is_transfer: self == Service::Swift,
        }
    }

    pub fn get(self, path: impl Into<String>) -> Call {
        self.call(Method::GET, path)
    }

    pub fn head(self, path: impl Into<String>) -> Call {
        self.call(Method::HEAD, path)
    }

    pub fn post(self, path: impl Into<String>) -> Call {
        self.call(Method::POST, path)
    }

    pub fn put(self, path: impl Into<String>) -> Call {
        self.call(Method::PUT, path)
    }

    pub fn patch(self, path: impl Into<String>) -> Call {
        self.call(Method::PATCH, path)
    }

    pub fn delete(self, path: impl Into<String>) -> Call {
        self.call(Method::DELETE, path)
    }
}

/// One API request, before it has an endpoint and a token.
pub struct Call {
    pub service: Service,
    method: Method,
    path: String,
    pub microversion: Option<&'static str>,
    query: Vec<(&'static str, String)>,
    headers: Vec<(Cow<'static, str>, String)>,
    pub json: Option<Value>,
    body: Option<reqwest::Body>,
    is_transfer: bool,
}

impl Call {
    /// Adds a query parameter, unless its value is empty.
    pub fn query(mut self, name: &'static str, value: impl Into<String>) -> Call {
        self.query.extend(Some((name, value.into())).filter(|(_, value)| !value.is_empty()));
        self
    }

    /// Adds a query parameter without a value, such as an S3 subresource.
    pub fn flag(mut self, name: &'static str) -> Call {
        self.query.push((name, String::new()));
        self
    }

    pub fn text(mut self, body: String) -> Call {
        self.body = Some(body.into());
        self
    }

    pub fn header(mut self, name: impl Into<Cow<'static, str>>, value: impl Into<String>) -> Call {
        self.headers.push((name.into(), value.into()));
        self
    }

    pub fn json(mut self, body: Value) -> Call {
        self.json = Some(body);
        self
    }

    /// Allows the time that a large download takes.
    pub fn transfer(self) -> Call {
        Call { is_transfer: true, ..self }
    }

    /// Forwards a request body without buffering it.
    pub fn stream(mut self, body: axum::body::Body) -> Call {
        self.body = Some(reqwest::Body::wrap_stream(body.into_data_stream()));
        self
    }

    /// Sends the request and returns the response, whatever its status.
    pub async fn send(self, client: &reqwest::Client, endpoint: &str) -> Result<reqwest::Response> {
        self.send_signed(client, endpoint, None).await
    }

    pub async fn send_signed(
        self,
        client: &reqwest::Client,
        endpoint: &str,
        signer: Option<Signer<'_>>,
    ) -> Result<reqwest::Response> {
        // The URL parser would resolve these segments, and the request would reach another resource.
        if self.path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | "..")) {
            return Err(Error::not_found());
        }
        let is_transfer = self.body.is_some() || self.is_transfer;
        let mut request = client.request(self.method, format!("{endpoint}{}", self.path)).query(&self.query);
        request = request.timeout(if is_transfer { TRANSFER_TIMEOUT } else { CALL_TIMEOUT });
        let version = self.microversion.map(|version| ("openstack-api-version".into(), version.to_owned()));
        for (name, value) in self.headers.into_iter().chain(version) {
            request = request.header(&*name, value);
        }
        if let Some(Client { address, secure }) = browser()
            && let Some(signed) = audit::browser::sign(address.ip())
        {
            request = request.header(&audit::browser::HEADER, signed);
            request = request.header("x-kodiak-browser-scheme", if secure { "https" } else { "http" });
        }
        if let Some(json) = &self.json {
            request = request.json(json);
        }
        if let Some(body) = self.body {
            request = request.body(body);
        }
        let mut request = request.build().map_err(|_| Error::bad_characters())?;
        if let Some(signer) = signer {
            signer.sign(&mut request)?;
        }
        client.execute(request).await.map_err(|error| {
            if error.is_builder() {
                return Error::bad_characters();
            }
            tracing::warn!(service = ?self.service, error = %error.without_url(), "API request failed");
            Error::new(
                StatusCode::BAD_GATEWAY,
                t("The service at {} did not respond. Try again.").with(endpoint),
            )
        })
    }
}

/// Turns an error status into an error.
pub async fn successful(response: reqwest::Response) -> Result<reqwest::Response> {
    if response.status().is_success() { Ok(response) } else { Err(Error::from_response(response).await) }
}

/// Parses the member `key` of a JSON response, or all of it if `key` is empty.
pub async fn body<T: DeserializeOwned>(response: reqwest::Response, key: &str) -> Result<T> {
    parse(member(response, key).await?)
}

/// Reads every page of the Keystone list `key`. `send` gets the marker of a page, which is empty for the first.
pub async fn every_page<F>(key: &str, send: impl Fn(String) -> F) -> Result<Vec<Named>>
where
    F: Future<Output = Result<reqwest::Response>>,
{
    const MAX_ENTRIES: usize = 200_000;
    let mut entries: Vec<Named> = Vec::new();
    while entries.len() <= MAX_ENTRIES {
        let marker = entries.last().map(|last| last.id.0.clone()).unwrap_or_default();
        let mut body = member(send(marker).await?, "").await?;
        let page: Vec<Named> = parse(body.get_mut(key).map(Value::take).unwrap_or_default())?;
        let is_last = page.is_empty() || body["links"]["next"].is_null();
        entries.extend(page);
        if is_last {
            return Ok(entries);
        }
    }
    Err(Error::unexpected(format!("the list has more than {MAX_ENTRIES} {key}")))
}

async fn member(response: reqwest::Response, key: &str) -> Result<Value> {
    let mut body: Value = response.json().await.map_err(|error| Error::unexpected(error.without_url()))?;
    if key.is_empty() {
        return Ok(body);
    }
    body.get_mut(key).map(Value::take).ok_or_else(|| Error::unexpected(format!("{key} is missing")))
}

pub fn parse<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(Error::unexpected)
}

/// A response header as text, or "" if it is missing.
pub fn header<'a>(headers: &'a http::HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| std::str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}
