//! The `[proxy.remote.NAME]` sections.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kodiak_auth::Secret;
use kodiak_proxy::s3::{Remote, S3Settings};
use kodiak_service::elsewhere::{self, StoreSettings};
use reqwest::Url;
use serde::{Deserialize, Serialize};

const MAX_NAME: usize = 64;

/// One `[proxy.remote.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteSettings {
    endpoint: String,
    pub(crate) access_key: String,
    pub(crate) secret_key: Secret,
    /// The storage accounts that may use the remote. `*` allows all.
    #[serde(default)]
    pub(crate) accounts: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) read_only: bool,
    /// The only buckets that Kodiak sends requests for. Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) buckets: Option<Vec<String>>,
    #[serde(default = "default_region")]
    pub(crate) region: String,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    #[serde(default = "default_backlog")]
    pub(crate) max_backlog: u64,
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
        for bucket in self.buckets.iter().flatten() {
            ensure!(
                !bucket.is_empty() && !bucket.contains(['/', '*']),
                "proxy.remote.{name}.buckets has {bucket:?}: use a bucket's name, without a path or wildcard"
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

    pub(crate) fn url(&self, name: &str) -> Result<Url> {
        let is_origin = |url: &Url| url.as_str() == url.origin().ascii_serialization() + "/";
        let url = Url::parse(&self.endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.filter(is_origin).with_context(|| {
            format!("proxy.remote.{name}.endpoint must be http://HOST[:PORT] or https://HOST[:PORT], without a path")
        })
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
            ("buckets", "['logs-*']"),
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
