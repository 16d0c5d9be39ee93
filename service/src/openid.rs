//! Requests to OpenID providers (OpenID Connect Discovery 1.0). An error is a text for the operator's log.

use std::error::Error;

use reqwest::{Client, Response, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The limit on a provider's response, in bytes.
pub const MAX_RESPONSE: usize = 1 << 20;

/// A provider's discovery document. An endpoint that it does not name is empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Discovery {
    issuer: String,
    /// Serves the public keys.
    pub jwks_uri: String,
    /// Where a browser logs in.
    pub authorization_endpoint: String,
    /// Exchanges an authorization code for tokens.
    pub token_endpoint: String,
    /// How a client may present its secret.
    pub token_endpoint_auth_methods_supported: Vec<String>,
}

impl Discovery {
    /// Fetches the document, and checks that it is this issuer's.
    pub async fn fetch(client: &Client, issuer: &str) -> Result<Discovery, String> {
        let issuer = issuer.trim_end_matches('/');
        let found: Discovery = get(client, &format!("{issuer}/.well-known/openid-configuration")).await?;
        if found.issuer.trim_end_matches('/') != issuer {
            return Err(format!("the discovery document names another issuer: {:.200}", found.issuer));
        }
        Ok(found)
    }

    /// Parses one of the endpoints. Only an issuer that uses plain HTTP itself may name one that does.
    pub fn endpoint(&self, url: &str) -> Result<Url, String> {
        let parsed =
            secure_url(url).filter(|url| url.scheme() == "https" || self.issuer.starts_with("http:"));
        parsed.ok_or_else(|| {
            format!("an endpoint of the discovery document is missing or not HTTPS: {url:.200}")
        })
    }
}

/// Parses a URL that uses HTTPS, or plain HTTP on loopback.
pub fn secure_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_loopback = matches!(url.host_str()?, "localhost" | "127.0.0.1" | "[::1]");
    (url.scheme() == "https" || (url.scheme() == "http" && is_loopback)).then_some(url)
}

/// Fetches a JSON document.
pub async fn get<T: DeserializeOwned>(client: &Client, url: &str) -> Result<T, String> {
    json(client.get(url).send().await.and_then(Response::error_for_status).map_err(describe)?).await
}

/// Reads a JSON body of up to [`MAX_RESPONSE`] bytes. No error quotes the body, which can hold tokens.
pub async fn json<T: DeserializeOwned>(mut response: Response) -> Result<T, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        if body.len() + chunk.len() > MAX_RESPONSE {
            return Err(format!("{} returned more than {MAX_RESPONSE} bytes", response.url()));
        }
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body)
        .map_err(|_| format!("{} returned {} without the expected JSON", response.url(), response.status()))
}

/// An error with its causes, such as an untrusted certificate.
pub fn describe(error: reqwest::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
