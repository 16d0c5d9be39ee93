//! Finds a node of a profile's cloud that works.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::{Client, Url};
use tokio::time::{Instant, sleep, timeout_at};

use super::Profile;

/// The head start of each address over the next one.
const STAGGER: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How much longer to look for a ready node, once one has said that it is not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// The same host, port and path with TLS. A node accepts a profile's TLS on its plain HTTP ports too.
pub fn encrypted_url(url: &str) -> Result<String> {
    let mut parsed = Url::parse(url).with_context(|| format!("invalid URL {url}"))?;
    let port = parsed.port_or_known_default();
    let changed = parsed.set_scheme("https").and_then(|()| parsed.set_port(port));
    changed.ok().with_context(|| format!("{url} is not an HTTP URL"))?;
    Ok(parsed.as_str().trim_end_matches('/').to_owned())
}

async fn is_ready(client: &Client, url: &str) -> Result<bool> {
    let request = client.get(format!("{}/minio/health/ready", encrypted_url(url)?));
    Ok(request.timeout(CONNECT_TIMEOUT).send().await?.status().is_success())
}

fn describe_failure(url: &str, error: &anyhow::Error) -> String {
    let cause = error.root_cause().to_string();
    // That is what rustls makes of a response in plain HTTP.
    let is_plain = cause.contains("InvalidContentType");
    let cause = if is_plain { "it is no node of Kodiak 0.5.0 or later" } else { &cause };
    format!("\n  {url}: {}", cause.trim_start_matches("unexpected error: "))
}

impl Profile {
    /// A client for every port of the cloud. Give it [`encrypted_url`]s.
    pub fn client(&self) -> Result<Client> {
        let ca_file = self.ca_file();
        self.pin.client(ca_file.exists().then_some(&ca_file))
    }

    /// The S3 URL of a node that is ready, or else of one that responds.
    pub(crate) async fn find_node(&self, client: &Client) -> Result<String> {
        let probe = async |(position, url): (u32, String)| {
            sleep(STAGGER * position).await;
            (is_ready(client, &url).await, url)
        };
        let mut probes: FuturesUnordered<_> = (0..).zip(self.urls()).map(probe).collect();

        let mut deadline = Instant::now() + CONNECT_TIMEOUT + STAGGER * probes.len() as u32;
        let mut unready = None;
        let mut failures = String::new();
        while let Ok(Some((result, url))) = timeout_at(deadline, probes.next()).await {
            match result {
                Ok(true) => {
                    self.learn(|learned| learned.last_address = Some(url.clone()));
                    return Ok(url);
                }
                Ok(false) => {
                    deadline = deadline.min(Instant::now() + READY_TIMEOUT);
                    unready.get_or_insert(url);
                }
                Err(error) => failures += &describe_failure(&url, &error),
            }
        }
        unready.ok_or_else(|| anyhow!("no node of the profile {} responds:{failures}", self.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_url_keeps_its_port_and_path() {
        for (given, expected) in [
            ("http://n1:8080", "https://n1:8080"),
            ("http://n1", "https://n1:80"),
            ("https://n1", "https://n1"),
            ("http://[::1]:5000/v3", "https://[::1]:5000/v3"),
        ] {
            assert_eq!(encrypted_url(given).unwrap(), expected);
        }
        assert!(encrypted_url("file:///etc/passwd").is_err());
    }
}
