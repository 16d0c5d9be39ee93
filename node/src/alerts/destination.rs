//! Delivers an alert by SMTP or to a webhook.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::{AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};

use super::message::Alert;
use super::subject::shortened;
use crate::config::settings::{AlertMail, AlertSettings, AlertWebhook, MailEncryption};
use crate::output::with_causes;
use crate::text::printable;

const MAIL: &str = "mail";
const WEBHOOK: &str = "webhook";
/// For a whole delivery. The HTTP client has a shorter limit of its own.
const TIMEOUT: Duration = Duration::from_secs(30);
/// An SMTP server chooses the text of its refusal.
const MAX_ERROR_CHARS: usize = 300;

#[derive(Clone, Copy)]
pub(crate) enum Destination<'a> {
    Mail(&'a AlertMail),
    Webhook(&'a AlertWebhook),
}

/// Reads the files that the section names. Nothing is contacted.
pub fn check(settings: &AlertSettings) -> Result<()> {
    settings.mail.iter().try_for_each(|mail| transport(mail).map(drop))?;
    settings.webhook.iter().try_for_each(|webhook| http_client(webhook).map(drop))
}

impl Destination<'_> {
    pub const NAMES: [&'static str; 2] = [MAIL, WEBHOOK];

    pub fn all(settings: &AlertSettings) -> Vec<Destination<'_>> {
        let mail = settings.mail.iter().map(Destination::Mail);
        mail.chain(settings.webhook.iter().map(Destination::Webhook)).collect()
    }

    pub fn name(self) -> &'static str {
        match self {
            Destination::Mail(_) => MAIL,
            Destination::Webhook(_) => WEBHOOK,
        }
    }

    /// Makes one attempt. The error is one line without secrets.
    pub async fn send(self, alert: &Alert) -> Result<(), String> {
        let attempt = async {
            match self {
                Destination::Mail(settings) => Box::pin(send_mail(settings, alert)).await,
                Destination::Webhook(settings) => Box::pin(post(settings, alert)).await,
            }
        };
        let sent = tokio::time::timeout(TIMEOUT, attempt).await;
        let sent = sent.unwrap_or_else(|_| Err(anyhow!("no response within {} seconds", TIMEOUT.as_secs())));
        sent.map_err(|error| shortened(&printable(&with_causes(&error)), MAX_ERROR_CHARS))
    }
}

async fn send_mail(settings: &AlertMail, alert: &Alert) -> Result<()> {
    let sender = settings.sender()?;
    let id = format!("<{:032x}@{}>", rand::random::<u128>(), sender.email.domain());
    // RFC 3834: it keeps vacation responders quiet.
    let automatic =
        HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".into());
    let mut message = Message::builder().from(sender).subject(alert.subject()).message_id(Some(id));
    for recipient in settings.recipients()? {
        message = message.to(recipient);
    }
    let message = message.raw_header(automatic).header(ContentType::TEXT_PLAIN).body(alert.body())?;

    // Its errors include their causes.
    let sent = transport(settings)?.send(message).await;
    sent.map(drop).map_err(|error| anyhow!("{} port {}: {error}", settings.host, settings.port()))
}

fn transport(settings: &AlertMail) -> Result<AsyncSmtpTransport<Tokio1Executor>> {
    let tls = match settings.encryption {
        MailEncryption::Starttls => Tls::Required(tls_parameters(settings)?),
        MailEncryption::Tls => Tls::Wrapper(tls_parameters(settings)?),
        MailEncryption::None => Tls::None,
    };
    // This constructor only lacks a default for TLS.
    let builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(&settings.host);
    let mut builder = builder.port(settings.port()).tls(tls);
    if let Some((user, password)) = settings.user.as_ref().zip(settings.password.as_ref()) {
        builder = builder.credentials(Credentials::new(user.clone(), password.expose().to_owned()));
    }
    Ok(builder.build())
}

fn tls_parameters(settings: &AlertMail) -> Result<TlsParameters> {
    let builder = TlsParameters::builder(settings.host.clone());
    let Some(file) = &settings.ca_file else { return Ok(builder.build()?) };

    let load = || {
        let authorities = Certificate::from_pem(&std::fs::read(file)?)?;
        anyhow::Ok(
            builder.certificate_store(CertificateStore::None).add_root_certificate(authorities).build()?,
        )
    };
    load().with_context(|| format!("cannot use alerts.mail.ca_file {}", file.display()))
}

/// It follows no redirects.
fn http_client(settings: &AlertWebhook) -> Result<reqwest::Client> {
    kodiak_service::client::client(settings.ca_file.as_deref()).context("cannot use alerts.webhook.ca_file")
}

async fn post(settings: &AlertWebhook, alert: &Alert) -> Result<()> {
    let mut request = http_client(settings)?.post(settings.url()?).json(&alert.json());
    if let Some(token) = &settings.token {
        request = request.bearer_auth(token.expose());
    }

    let status = request.send().await.map_err(reqwest::Error::without_url)?.status();
    ensure!(status.is_success(), "the webhook responded with {status}");
    Ok(())
}
