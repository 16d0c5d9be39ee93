//! The webhooks that buckets can send event notifications to.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use kodiak_auth::Secret;
use kodiak_proxy::store::{DEFAULT_BACKLOG, DeliveryError, EventSender, Webhook};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{Client, StatusCode, Url};
use serde::{Deserialize, Serialize};

const MAX_NAME: usize = 64;
/// The connection is reused only after the response has been read. A longer one is dropped instead.
const MAX_RESPONSE: usize = 64 << 10;

/// One `[proxy.webhook.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    /// Where events are posted. Many services put a secret in the path.
    pub url: Secret,
    /// Sent as `Authorization: Bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The storage accounts whose buckets may use the webhook. Empty allows all.
    #[serde(default)]
    pub accounts: Vec<String>,
    /// The number of undelivered events at which changes that would add one are refused.
    #[serde(default = "default_backlog")]
    pub max_backlog: u64,
}

fn default_backlog() -> u64 {
    DEFAULT_BACKLOG
}

impl WebhookSettings {
    /// Validates the section. No error quotes the URL or the token.
    pub fn check(&self, name: &str) -> Result<()> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        ensure!(
            is_plain && (1..=MAX_NAME).contains(&name.len()),
            "the webhook name {name:?} must be 1 to {MAX_NAME} letters, digits, '-' or '_'"
        );
        ensure!(self.max_backlog > 0, "proxy.webhook.{name}.max_backlog must be positive");
        self.url(name)?;
        self.headers(name).map(drop)
    }

    fn url(&self, name: &str) -> Result<Url> {
        let url = Url::parse(self.url.expose()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.with_context(|| format!("proxy.webhook.{name}.url must be an http or https URL"))
    }

    fn headers(&self, name: &str) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(token) = &self.token {
            let mut value = HeaderValue::try_from(format!("Bearer {}", token.expose()))
                .with_context(|| format!("proxy.webhook.{name}.token must be printable text on one line"))?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        Ok(headers)
    }
}

/// Builds the webhooks of a configuration. Nothing is contacted yet.
pub fn build(sections: &BTreeMap<String, WebhookSettings>) -> Result<Vec<Webhook>> {
    let build = |(name, settings): (&String, &WebhookSettings)| {
        // This client follows no redirects, and gives up after 10 seconds.
        let client = kodiak_service::client::client(settings.ca_file.as_deref())
            .with_context(|| format!("cannot set up proxy.webhook.{name}"))?;
        let sender = HttpSender { client, url: settings.url(name)?, headers: settings.headers(name)? };
        let webhook = Webhook::new(name, Box::new(sender));
        Ok(webhook.for_accounts(settings.accounts.clone()).with_max_backlog(settings.max_backlog))
    };
    sections.iter().map(build).collect()
}

struct HttpSender {
    client: Client,
    url: Url,
    headers: HeaderMap,
}

#[async_trait]
impl EventSender for HttpSender {
    async fn send(&self, id: &str, json: String) -> Result<(), DeliveryError> {
        let request = self.client.post(self.url.clone()).headers(self.headers.clone());
        let sent = request.header("x-kodiak-event-id", id).body(json).send().await;
        let failed = |error: reqwest::Error| format!("{:#}", anyhow::Error::from(error.without_url()));
        let mut response = sent.map_err(|error| DeliveryError::Unavailable(failed(error)))?;
        let mut read = 0;
        while read < MAX_RESPONSE
            && let Ok(Some(chunk)) = response.chunk().await
        {
            read += chunk.len();
        }
        let why = format!("the webhook responded with {}", response.status());
        match response.status() {
            status if status.is_success() => Ok(()),
            StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY => {
                Err(DeliveryError::Rejected(why))
            }
            _ => Err(DeliveryError::Unavailable(why)),
        }
    }
}
