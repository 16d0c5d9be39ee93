//! The addresses and credentials of an external OVN, and TLS to its databases.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::error::{Context, Error, Result};

/// A connection to an OVSDB server.
pub type DatabaseStream = Box<dyn Stream>;

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The `[host.ovn]` section. An address is `ssl:HOST:PORT`, `tcp:HOST:PORT` or `unix:PATH`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OvnSettings {
    /// The servers of the northbound database. Control nodes only.
    pub northbound: Vec<String>,
    /// The servers of the southbound database.
    pub southbound: Vec<String>,
    /// The authority that signed the servers' certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// This machine's client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// The key of the client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// The name that the network service expects in the servers' certificates. Default: the host in each address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Address<'a> {
    Unix(&'a Path),
    Inet { host: &'a str, port: u16, is_tls: bool },
}

impl Address<'_> {
    fn parse(text: &str) -> Result<Address<'_>, String> {
        let parsed = text.split_once(':').filter(|_| !text.contains([',', ' '])).and_then(|(kind, rest)| {
            if kind == "unix" {
                return rest.starts_with('/').then(|| Address::Unix(Path::new(rest)));
            }
            let (host, port) = rest.rsplit_once(':')?;
            let (host, port) = (host.trim_matches(['[', ']']), port.parse().ok()?);
            let is_valid = matches!(kind, "ssl" | "tcp") && ServerName::try_from(host).is_ok();
            is_valid.then_some(Address::Inet { host, port, is_tls: kind == "ssl" })
        });
        parsed.ok_or_else(|| {
            format!("host.ovn has the address {text:?}; write ssl:HOST:PORT, tcp:HOST:PORT or unix:/PATH")
        })
    }
}

/// The files of a TLS client.
pub(crate) struct TlsFiles<'a> {
    pub authority: &'a Path,
    pub certificate: &'a Path,
    pub key: &'a Path,
}

impl OvnSettings {
    pub(crate) fn check(&self, is_joined: bool) -> Result<(), String> {
        if self.southbound.is_empty() {
            return Err("host.ovn.southbound is empty; list the southbound database's addresses".into());
        }
        if is_joined && (!self.northbound.is_empty() || self.server_name.is_some()) {
            return Err("a joined host does not use host.ovn.northbound or server_name; remove them".into());
        }
        if !is_joined && self.northbound.is_empty() {
            return Err("host.ovn.northbound is empty; list the northbound database's addresses".into());
        }
        let mut uses_tls = false;
        for text in self.northbound.iter().chain(&self.southbound) {
            uses_tls |= matches!(Address::parse(text)?, Address::Inet { is_tls: true, .. });
        }
        let has_any = [&self.ca_file, &self.cert_file, &self.key_file].iter().any(|file| file.is_some());
        if !uses_tls && (has_any || self.server_name.is_some()) {
            return Err("host.ovn has TLS settings but no ssl: address; write ssl:HOST:PORT".into());
        }
        if uses_tls { self.tls_files().map(drop) } else { Ok(()) }
    }

    pub(crate) fn tls_files(&self) -> Result<TlsFiles<'_>, String> {
        match (&self.ca_file, &self.cert_file, &self.key_file) {
            (Some(authority), Some(certificate), Some(key)) => Ok(TlsFiles { authority, certificate, key }),
            _ => {
                Err("an ssl: address requires host.ovn.ca_file, cert_file and key_file; set all three".into())
            }
        }
    }

    /// Connects to one address. Each call reads the TLS files again, so renewed files need no restart.
    pub async fn connect(&self, address: &str) -> Result<DatabaseStream> {
        let action = format!("connect to {address}");
        match Address::parse(address).map_err(Error::Settings)? {
            Address::Unix(path) => Ok(Box::new(UnixStream::connect(path).await.context(action)?)),
            Address::Inet { host, port, is_tls } => {
                let stream = TcpStream::connect((host, port)).await.context(&action)?;
                stream.set_nodelay(true).context(action)?;
                if !is_tls {
                    return Ok(Box::new(stream));
                }
                let credentials = self.tls_files().map_err(Error::Settings)?.read()?;
                credentials.connect(self.server_name.as_deref().unwrap_or(host), stream).await
            }
        }
    }
}

impl TlsFiles<'_> {
    pub fn read(&self) -> Result<Credentials> {
        Ok(Credentials {
            authorities: certificates(self.authority)?,
            chain: certificates(self.certificate)?,
            key: PrivateKeyDer::from_pem_file(self.key).map_err(|error| unreadable(self.key, error))?,
        })
    }
}

pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    match CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(found) if found.is_empty() => Err(unreadable(file, "it has no PEM certificate")),
        found => found.map_err(|error| unreadable(file, error)),
    }
}

fn unreadable(file: &Path, reason: impl Display) -> Error {
    Error::Settings(format!("cannot read {}: {reason}", file.display()))
}

/// What a TLS client trusts and presents.
pub(crate) struct Credentials {
    pub authorities: Vec<CertificateDer<'static>>,
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl Credentials {
    /// Starts TLS with a server whose certificate must have the given name.
    pub async fn connect(self, name: &str, stream: TcpStream) -> Result<DatabaseStream> {
        let unusable =
            |error: rustls::Error| Error::Settings(format!("unusable OVN certificate or key: {error}"));
        let mut roots = RootCertStore::empty();
        self.authorities.into_iter().try_for_each(|authority| roots.add(authority)).map_err(unusable)?;
        let config = ClientConfig::builder_with_provider(Arc::new(kodiak_listener::crypto_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder.with_root_certificates(roots).with_client_auth_cert(self.chain, self.key)
            })
            .map_err(unusable)?;
        let server = ServerName::try_from(name.to_owned())
            .map_err(|_| Error::Settings(format!("host.ovn.server_name is {name:?}; set a DNS name")))?;
        let connected = TlsConnector::from(Arc::new(config)).connect(server, stream).await;
        Ok(Box::new(connected.context(format!("start TLS with the OVN database {name}"))?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_the_syntax_of_ovsdb() {
        assert_eq!(
            Address::parse("ssl:[fd00::1]:6641"),
            Ok(Address::Inet { host: "fd00::1", port: 6641, is_tls: true })
        );
        assert_eq!(
            Address::parse("tcp:ovn.example:1"),
            Ok(Address::Inet { host: "ovn.example", port: 1, is_tls: false })
        );
        for text in ["ssl:a", "ssl::1", "pssl:a:1", "unix:relative", "unix:/a,unix:/b", "tcp:a:65536", ""] {
            assert!(Address::parse(text).is_err(), "{text}");
        }
    }
}
