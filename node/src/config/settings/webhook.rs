//! The `[proxy.webhook.NAME]` sections.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kodiak_auth::Secret;
use kodiak_proxy::store::DEFAULT_BACKLOG;
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use serde::{Deserialize, Serialize};

const MAX_NAME: usize = 64;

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

    pub(crate) fn url(&self, name: &str) -> Result<Url> {
        let url = Url::parse(self.url.expose()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.with_context(|| format!("proxy.webhook.{name}.url must be an http or https URL"))
    }

    pub(crate) fn headers(&self, name: &str) -> Result<HeaderMap> {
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
