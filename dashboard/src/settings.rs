//! The `[dashboard]` section.

use std::net::SocketAddr;

use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};

/// Settings of the dashboard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Listen address. Default `127.0.0.1:8088`.
    pub listen: SocketAddr,
    /// The URL that browsers use, if a reverse proxy is in front. With `https`, the session cookie is `Secure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// Files larger than this are uploaded in parts of this size, in bytes. From 1 MiB to 5 GiB. Default 1 GiB.
    /// S3 needs parts of at least 5 MiB, so a smaller value only lowers the threshold.
    pub part_size: u64,
    /// Limits of the listener.
    pub server: ServerSettings,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            listen: SocketAddr::from(([127, 0, 0, 1], 8088)),
            public_url: None,
            part_size: 1 << 30,
            server: ServerSettings::default(),
        }
    }
}

impl Settings {
    /// Validates the section. The error names the key.
    pub fn check(&self) -> Result<(), String> {
        if !(1 << 20..=5 << 30).contains(&self.part_size) {
            return Err(format!("dashboard.part_size is {}: use 1 MiB to 5 GiB, in bytes", self.part_size));
        }
        match &self.public_url {
            Some(url) if self.public_origin().is_none() => {
                Err(format!("dashboard.public_url is {url}: use http(s)://HOST[:PORT] without a path"))
            }
            _ => Ok(()),
        }
    }

    /// `public_url` as browsers write it in the `Origin` header.
    pub(crate) fn public_origin(&self) -> Option<String> {
        let url = reqwest::Url::parse(self.public_url.as_ref()?).ok()?;
        let is_valid = matches!(url.scheme(), "http" | "https") && url.path() == "/";
        is_valid.then(|| url.origin().ascii_serialization())
    }
}
