//! TCP and TLS streams to a server.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use http::Uri;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CipherSuite, ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Bytes per read from a socket. Small enough to stay in the CPU's cache.
pub const READ_SIZE: usize = 128 << 10;

/// Where a server listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    connect: String,
    host: String,
    /// The name to verify in the server's certificate, or `None` for plain HTTP.
    tls_name: Option<ServerName<'static>>,
}

impl Address {
    /// The address and the path of a URL; the path has no slash at its end.
    pub fn parse(url: &str) -> anyhow::Result<(Address, String)> {
        let uri: Uri = url.parse().with_context(|| format!("invalid URL {url:?}"))?;
        let name = uri.host().unwrap_or_default();
        let tls_name = match uri.scheme_str() {
            Some("http") => None,
            Some("https") => Some(ServerName::try_from(name.trim_matches(['[', ']']).to_string())?),
            _ => bail!("{url:?} does not begin with http:// or https://"),
        };
        let host = uri.authority().with_context(|| format!("URL {url:?} has no host"))?.to_string();
        let port = uri.port_u16().unwrap_or(if tls_name.is_some() { 443 } else { 80 });
        let address = Address { connect: format!("{name}:{port}"), host, tls_name };
        Ok((address, uri.path().trim_end_matches('/').to_string()))
    }

    /// The value of the `Host` header.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Whether the scheme is `https`.
    pub fn is_tls(&self) -> bool {
        self.tls_name.is_some()
    }
}

/// Settings that all connections share.
#[derive(Clone, Debug, Default)]
pub struct Transport {
    /// Whether to disable delayed ACKs while waiting for the rest of a response.
    pub quickack: bool,
    /// Required for `https` addresses.
    pub tls: Option<Arc<ClientConfig>>,
}

/// A TLS configuration that trusts only the authorities in a PEM file.
pub fn tls_config(ca_file: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let unreadable = || format!("cannot read certificates from {}", ca_file.display());
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_file_iter(ca_file)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .with_context(unreadable)?,
    );
    if roots.is_empty() {
        bail!("{} contains no usable certificate", ca_file.display());
    }
    // Servers differ in the cipher they prefer. Offering only TLS 1.3's mandatory one keeps them comparable.
    let optional = [CipherSuite::TLS13_AES_256_GCM_SHA384, CipherSuite::TLS13_CHACHA20_POLY1305_SHA256];
    let mut provider = kodiak_listener::crypto_provider();
    provider.cipher_suites.retain(|suite| !optional.contains(&suite.suite()));
    let builder =
        ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

/// A connected socket.
#[derive(Debug)]
pub enum Stream {
    /// For `http`.
    Plain(TcpStream),
    /// For `https`. Without the buffer, rustls would make at least one system call per record.
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

impl Stream {
    /// Connects, and completes the TLS handshake if the address needs one.
    pub async fn open(address: &Address, transport: &Transport) -> anyhow::Result<Stream> {
        let failed = || format!("cannot connect to {}", address.connect);
        let socket = TcpStream::connect(&address.connect).await.with_context(failed)?;
        socket.set_nodelay(true)?;
        let Some(name) = address.tls_name.clone() else {
            return Ok(Stream::Plain(socket));
        };
        let config = transport.tls.clone().context("an https:// endpoint needs --ca-file")?;
        let handshake = TlsConnector::from(config).connect(name, BufReader::with_capacity(READ_SIZE, socket));
        Ok(Stream::Tls(Box::new(handshake.await.with_context(failed)?)))
    }

    /// Returns 0 at the end of the stream.
    pub async fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(socket) => socket.read(buffer).await,
            Stream::Tls(stream) => stream.read(buffer).await,
        }
    }

    /// Writes and flushes all slices.
    pub async fn write_all(&mut self, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !slices.is_empty() {
            let written = match self {
                Stream::Plain(socket) => socket.write_vectored(slices).await?,
                Stream::Tls(stream) => stream.write_vectored(slices).await?,
            };
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            IoSlice::advance_slices(&mut slices, written);
        }
        match self {
            Stream::Plain(_) => Ok(()),
            Stream::Tls(stream) => stream.flush().await,
        }
    }

    /// Sends a pending ACK now. The kernel resets this option, so callers repeat it.
    pub fn quickack(&self) -> io::Result<()> {
        let socket = match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) if stream.get_ref().0.buffer().is_empty() => stream.get_ref().0.get_ref(),
            // The next read does not wait for the server.
            Stream::Tls(_) => return Ok(()),
        };
        Ok(rustix::net::sockopt::set_tcp_quickack(socket, true)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_apart() {
        let (address, path) = Address::parse("http://127.0.0.1:8080/auth/v1.0/").unwrap();
        assert_eq!((address.connect.as_str(), path.as_str()), ("127.0.0.1:8080", "/auth/v1.0"));
        let (address, path) = Address::parse("http://host").unwrap();
        assert_eq!((address.connect.as_str(), address.host(), path.as_str()), ("host:80", "host", ""));
        let (address, _) = Address::parse("https://host").unwrap();
        assert_eq!((address.connect.as_str(), address.is_tls()), ("host:443", true));
        assert!(Address::parse("host:80").is_err());
    }
}
