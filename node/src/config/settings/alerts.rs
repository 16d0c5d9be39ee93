//! The `[alerts]` section.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kodiak_auth::Secret;
use lettre::message::Mailbox;
use reqwest::Url;
use reqwest::header::HeaderValue;
use serde::{Deserialize, Serialize};

use crate::config::public_name;

const MAX_NAME: usize = 64;
const MAX_DELAY: u64 = 3600;

/// Where and when findings are sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AlertSettings {
    /// What alerts call this cloud.
    pub name: String,
    /// The mildest findings that are sent.
    pub severity: AlertSeverity,
    /// Seconds for which a finding must last, or be gone, before that is sent.
    pub delay: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mail: Option<AlertMail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<AlertWebhook>,
}

impl Default for AlertSettings {
    fn default() -> AlertSettings {
        AlertSettings {
            name: "Kodiak".into(),
            severity: AlertSeverity::Degraded,
            delay: 60,
            mail: None,
            webhook: None,
        }
    }
}

/// The severities of findings.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertSeverity {
    Notice,
    Unprotected,
    Degraded,
    Critical,
}

/// The section `[alerts.mail]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlertMail {
    /// The SMTP server.
    pub host: String,
    /// The default depends on `encryption`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    #[serde(default)]
    pub encryption: MailEncryption,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    pub from: String,
    pub to: Vec<String>,
}

/// How the connection to the SMTP server is protected. There is no fallback to clear text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MailEncryption {
    #[default]
    Starttls,
    Tls,
    None,
}

/// The section `[alerts.webhook]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlertWebhook {
    /// Chat services put a secret in the path.
    pub url: Secret,
    /// Sent as `Authorization: Bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

impl AlertSettings {
    /// No error quotes a secret.
    pub(super) fn check(&self) -> Result<()> {
        let AlertSettings { name, delay, .. } = self;
        ensure!(
            (1..=MAX_NAME).contains(&name.chars().count()) && !name.contains(char::is_control),
            "alerts.name is {name:?}: use 1 to {MAX_NAME} characters on one line"
        );
        ensure!((1..=MAX_DELAY).contains(delay), "alerts.delay is {delay}: use 1 to {MAX_DELAY} seconds");

        self.mail.iter().try_for_each(AlertMail::check)?;
        self.webhook.iter().try_for_each(AlertWebhook::check)
    }

    /// The `ca_file` of the mail server, and that of the webhook.
    pub(crate) fn ca_files(&mut self) -> [Option<&mut PathBuf>; 2] {
        [
            self.mail.as_mut().and_then(|mail| mail.ca_file.as_mut()),
            self.webhook.as_mut().and_then(|webhook| webhook.ca_file.as_mut()),
        ]
    }
}

impl AlertMail {
    fn check(&self) -> Result<()> {
        let host = &self.host;
        let address = host.parse::<IpAddr>().ok();
        ensure!(
            address.is_some() || public_name::parse(host).is_ok(),
            "alerts.mail.host must be a host name or an IP address, without a scheme or a port"
        );
        ensure!(self.port != Some(0), "alerts.mail.port is 0: use 1 to 65535");
        ensure!(
            self.user.is_some() == self.password.is_some(),
            "alerts.mail.user and alerts.mail.password must be set together"
        );

        if self.encryption == MailEncryption::None {
            let is_loopback = host == "localhost" || address.is_some_and(|address| address.is_loopback());
            ensure!(
                is_loopback || self.password.is_none(),
                "alerts.mail.password would go to {host} in clear text. Set alerts.mail.encryption to \"starttls\" \
                 or \"tls\""
            );
            ensure!(self.ca_file.is_none(), "remove alerts.mail.ca_file: alerts.mail.encryption is \"none\"");
        }

        ensure!(!self.to.is_empty(), "alerts.mail.to is empty: give at least one address");
        self.sender()?;
        self.recipients().map(drop)
    }

    pub(crate) fn port(&self) -> u16 {
        self.port.unwrap_or(match self.encryption {
            MailEncryption::Starttls => 587,
            MailEncryption::Tls => 465,
            MailEncryption::None => 25,
        })
    }

    pub(crate) fn sender(&self) -> Result<Mailbox> {
        mailbox("from", &self.from)
    }

    pub(crate) fn recipients(&self) -> Result<Vec<Mailbox>> {
        self.to.iter().map(|text| mailbox("to", text)).collect()
    }
}

fn mailbox(key: &str, text: &str) -> Result<Mailbox> {
    let mailbox = text.parse().ok().filter(|_| !text.contains(char::is_control));
    mailbox.with_context(|| format!("alerts.mail.{key} has {text:?}: use an address such as ops@example.com"))
}

impl AlertWebhook {
    fn check(&self) -> Result<()> {
        let url = self.url()?;
        ensure!(
            self.ca_file.is_none() || url.scheme() == "https",
            "remove alerts.webhook.ca_file: alerts.webhook.url is not an https URL"
        );
        ensure!(
            self.token.iter().all(|token| HeaderValue::from_str(token.expose()).is_ok()),
            "alerts.webhook.token must be printable text on one line"
        );
        Ok(())
    }

    pub(crate) fn url(&self) -> Result<Url> {
        let url = Url::parse(self.url.expose()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.context("alerts.webhook.url must be an http or https URL")
    }
}
