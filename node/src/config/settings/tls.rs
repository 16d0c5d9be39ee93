//! The `[tls]` and `[forwarding]` sections.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kodiak_listener::{HeaderFamily, Tls, TlsFiles, TrustedProxies, read_certificates};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

/// HTTPS on every client listener.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSettings {
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The certificate authority that clients need to trust, unless it is a public one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The authority's private key. If set, Kodiak issues and renews the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_key: Option<PathBuf>,
    /// Further host names and IP addresses for a certificate that Kodiak issues.
    #[serde(default)]
    pub names: Vec<String>,
    /// Seconds that a client has to complete the handshake.
    #[serde(default = "handshake_timeout")]
    pub handshake_timeout: u64,
}

fn handshake_timeout() -> u64 {
    10
}

impl TlsSettings {
    /// Makes the paths absolute, because clients with another working directory are given `ca_file`.
    pub fn resolve_paths(&mut self, folder: &Path) -> Result<()> {
        let optional = self.ca_file.iter_mut().chain(&mut self.ca_key);
        for file in optional.chain([&mut self.certificate, &mut self.key]) {
            *file = std::path::absolute(folder.join(&*file))?;
        }
        Ok(())
    }

    /// Checks the keys without reading any file.
    pub fn check(&self) -> Result<()> {
        let timeout = self.handshake_timeout;
        ensure!((1..=3600).contains(&timeout), "tls.handshake_timeout is {timeout}: use 1 to 3600 seconds");
        for name in &self.names {
            ensure!(
                is_valid_name(name),
                "tls.names has {name:?}: use a host name, *.DOMAIN or an IP address"
            );
        }
        let Some(ca_key) = &self.ca_key else {
            ensure!(
                self.names.is_empty(),
                "tls.names requires tls.ca_key. Remove it to use your own certificate"
            );
            return Ok(());
        };
        let ca_file = self.ca_file.as_ref().context("tls.ca_key requires tls.ca_file")?;
        let files = std::collections::BTreeSet::from([&self.certificate, &self.key, ca_file, ca_key]);
        ensure!(files.len() == 4, "with tls.ca_key, the four paths in [tls] must name different files");
        Ok(())
    }

    /// Reads the files.
    pub fn load(&self) -> Result<Tls> {
        self.ca_file.as_deref().map(read_certificates).transpose().context("invalid tls.ca_file")?;
        let files = TlsFiles { certificate: self.certificate.clone(), key: self.key.clone() };
        Tls::load(files, Duration::from_secs(self.handshake_timeout))
            .context("invalid tls.certificate or tls.key")
    }
}

/// Whether a certificate can carry this name.
pub fn is_valid_name(name: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => matches!(ServerName::try_from(domain), Ok(ServerName::DnsName(_))),
        None => ServerName::try_from(name).is_ok(),
    }
}

/// The reverse proxies in front of the client listeners.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ForwardingSettings {
    /// IP addresses and networks whose forwarding headers are used.
    pub trusted_proxies: Vec<String>,
    /// The headers that those proxies set.
    pub headers: HeaderFamily,
}

impl ForwardingSettings {
    /// Whether a generated configuration can leave the section out.
    pub fn is_unused(&self) -> bool {
        self.trusted_proxies.is_empty()
    }

    /// Parses the networks.
    pub fn proxies(&self) -> Result<TrustedProxies> {
        TrustedProxies::new(&self.trusted_proxies, self.headers).context("invalid forwarding.trusted_proxies")
    }
}
