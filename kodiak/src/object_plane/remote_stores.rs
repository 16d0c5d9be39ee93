//! The S3 stores that buckets can be imported from or replicated to.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kodiak_auth::Secret;
use kodiak_proxy::http::ResponseBody;
use kodiak_proxy::s3::{Remote, S3Settings, Transport};
use kodiak_proxy::store::StoreError;
use kodiak_service::elsewhere::{self, StoreSettings};
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};

const MAX_NAME: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than servers usually keep an idle connection, because a write on a closed one is not repeated at once.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_IDLE: usize = 128;
/// Each item of user metadata is a header, and hyper's default is 100.
const MAX_HEADERS: usize = 1024;

/// One `[proxy.remote.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteSettings {
    endpoint: String,
    access_key: String,
    secret_key: Secret,
    /// The storage accounts that may use the remote. `*` allows all.
    #[serde(default)]
    accounts: Vec<String>,
    #[serde(default = "default_region")]
    region: String,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    #[serde(default = "default_backlog")]
    max_backlog: u64,
}

fn default_region() -> String {
    S3Settings::default().region
}

fn default_backlog() -> u64 {
    Remote::DEFAULT_BACKLOG
}

impl RemoteSettings {
    /// Validates the section. No error quotes the endpoint or a key.
    pub fn check(&self, name: &str) -> Result<()> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        ensure!(
            is_plain && (1..=MAX_NAME).contains(&name.len()),
            "the remote name {name:?} must be 1 to {MAX_NAME} letters, digits, '-' or '_'"
        );
        for (key, value) in [("access_key", &self.access_key), ("region", &self.region)] {
            ensure!(
                !value.is_empty()
                    && !value.contains(|c: char| c.is_control() || c.is_whitespace() || c == ','),
                "proxy.remote.{name}.{key} must not be empty or contain spaces or commas"
            );
        }
        ensure!(!self.secret_key.expose().is_empty(), "proxy.remote.{name}.secret_key must not be empty");
        ensure!(self.max_backlog > 0, "proxy.remote.{name}.max_backlog must be positive");
        for account in &self.accounts {
            ensure!(
                account == "*" || account.contains('_') && !account.contains('*'),
                "proxy.remote.{name}.accounts has {account:?}: use a storage account such as \"AUTH_test\", or \"*\""
            );
        }
        let is_https = self.url(name)?.scheme() == "https";
        ensure!(is_https || self.ca_file.is_none(), "proxy.remote.{name}.ca_file requires an https endpoint");
        Ok(())
    }

    /// One of the remote's buckets, as an external store.
    pub fn bucket(&self, bucket: &str) -> StoreSettings {
        let RemoteSettings { endpoint, access_key, secret_key, region, ca_file, .. } = self.clone();
        StoreSettings::S3(elsewhere::S3Settings {
            endpoint,
            region,
            bucket: bucket.into(),
            access_key,
            secret_key,
            ca_file,
        })
    }

    fn url(&self, name: &str) -> Result<Url> {
        let is_origin = |url: &Url| url.as_str() == url.origin().ascii_serialization() + "/";
        let url = Url::parse(&self.endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.filter(is_origin).with_context(|| {
            format!("proxy.remote.{name}.endpoint must be http://HOST[:PORT] or https://HOST[:PORT], without a path")
        })
    }

    fn roots(&self, url: &Url) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        if let Some(file) = &self.ca_file {
            let certificates =
                CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            roots.add_parsable_certificates(
                certificates.with_context(|| format!("cannot read {}", file.display()))?,
            );
            ensure!(!roots.is_empty(), "{} has no PEM certificate", file.display());
        } else if url.scheme() == "https" {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            ensure!(!roots.is_empty(), "the system has no CA certificates: install them or name a file");
        }
        Ok(roots)
    }

    fn build(&self, name: &str) -> Result<Remote> {
        let url = self.url(name)?;
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(self.roots(&url).with_context(|| format!("proxy.remote.{name}.ca_file"))?)
            .with_no_client_auth();
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_keepalive(Some(IDLE_TIMEOUT));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE)
            .http1_max_headers(MAX_HEADERS)
            .build(HttpsConnector::from((tcp, tls)));
        let transport = Arc::new(Http { client, origin: url.origin().ascii_serialization() });
        let remote = Remote::new(url.authority(), &self.access_key, self.secret_key.clone(), transport);
        Ok(remote
            .in_region(&self.region)
            .for_accounts(self.accounts.clone())
            .with_max_backlog(self.max_backlog))
    }
}

/// Builds the remotes of a configuration. Nothing is contacted yet.
pub fn build(sections: &BTreeMap<String, RemoteSettings>) -> Result<BTreeMap<String, Remote>> {
    sections.iter().map(|(name, settings)| Ok((name.clone(), settings.build(name)?))).collect()
}

/// Uses hyper directly, because reqwest would turn the key `a/../b` into `b`.
struct Http {
    client: Client<HttpsConnector<HttpConnector>, ResponseBody>,
    origin: String,
}

fn root_cause(error: impl Into<anyhow::Error>) -> String {
    error.into().root_cause().to_string()
}

#[async_trait]
impl Transport for Http {
    async fn send(&self, mut request: Request<ResponseBody>) -> Result<Response<ResponseBody>, String> {
        *request.uri_mut() = format!("{}{}", self.origin, request.uri()).parse().map_err(root_cause)?;
        let response = self.client.request(request).await.map_err(root_cause)?;
        Ok(response
            .map(|body| body.map_err(|error| StoreError::Unavailable(root_cause(error))).boxed_unsync()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str) -> Result<()> {
        let mut table: toml::Table =
            toml::from_str("endpoint = 'http://[::1]:9000/'\naccess_key = 'a'\nsecret_key = 's'")?;
        table.extend(toml::from_str::<toml::Table>(line)?);
        table.try_into::<RemoteSettings>()?.check("old")
    }

    #[test]
    fn an_error_names_the_key_and_quotes_no_password() {
        check("accounts = ['*', 'AUTH_test']").expect("a valid section");
        for (key, value) in [
            ("endpoint", "'minio:9000'"),
            ("endpoint", "'http://minio/bucket'"),
            ("endpoint", "'http://user:hunter2@minio'"),
            ("access_key", "'hunter2 '"),
            ("secret_key", "''"),
            ("region", "''"),
            ("accounts", "['test']"),
            ("ca_file", "'ca.pem'"),
            ("max_backlog", "0"),
        ] {
            let error = check(&format!("{key} = {value}")).expect_err(value).to_string();
            assert!(
                error.contains(&format!("proxy.remote.old.{key}")) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
