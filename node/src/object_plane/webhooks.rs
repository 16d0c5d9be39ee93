//! The webhooks that buckets can send event notifications to.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use async_trait::async_trait;
use kodiak_proxy::store::{DeliveryError, EventSender, Webhook};
use reqwest::header::HeaderMap;
use reqwest::{Client, StatusCode, Url};

use crate::config::settings::WebhookSettings;

/// The connection is reused only after the response has been read. A longer one is dropped instead.
const MAX_RESPONSE: usize = 64 << 10;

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
