//! A second certificate on every port, for clients that know its key in advance.
//!
//! Such a client adds [`PINNED_PROTOCOL`] to the application protocols in its TLS hello. It then gets an encrypted
//! connection even on a port that serves plain HTTP to all other clients.

use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::accept::TLS_HANDSHAKE;

/// The ALPN name that selects the pinned certificate. The negotiated protocol is still HTTP/1.1.
pub const PINNED_PROTOCOL: &[u8] = b"kodiak-pinned/1";

/// A client sends its hello as soon as it has connected. A connection that stays silent for longer is plain HTTP.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// The hello of Kodiak's own client has about 300 bytes.
const MAX_HELLO: usize = 1024;
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Terminates TLS 1.3 with the pinned certificate.
#[derive(Clone)]
#[non_exhaustive]
pub struct PinnedTls {
    pub(crate) acceptor: TlsAcceptor,
}

impl PinnedTls {
    /// Fails if the key is unsupported, or does not belong to the certificate.
    pub fn new(
        certificate: CertificateDer<'static>,
        key: PrivateKeyDer<'static>,
    ) -> Result<PinnedTls, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.send_tls13_tickets = 0;
        Ok(PinnedTls { acceptor: Arc::new(config).into() })
    }
}

/// Whether these first bytes of a connection ask for the pinned certificate. The handshake parses them properly.
pub(crate) fn is_pinned_hello(start: &[u8]) -> bool {
    start.first() == Some(&TLS_HANDSHAKE)
        && start.windows(PINNED_PROTOCOL.len()).any(|window| window == PINNED_PROTOCOL)
}

/// Like [`is_pinned_hello`], for a socket whose bytes must stay unread.
pub(crate) async fn starts_with_pinned_hello(socket: &TcpStream) -> bool {
    let mut start = vec![0; MAX_HELLO];
    let peeked = timeout(HELLO_TIMEOUT, socket.peek(&mut start)).await;
    matches!(peeked, Ok(Ok(length)) if is_pinned_hello(&start[..length]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tls_hello_with_the_protocol_is_pinned() {
        assert!(is_pinned_hello(b"\x16\x03\x01..kodiak-pinned/1\x08http/1.1"));
        assert!(!is_pinned_hello(b"\x16\x03\x01..\x08http/1.1"));
        assert!(!is_pinned_hello(b"GET /kodiak-pinned/1 HTTP/1.1\r\n"));
        assert!(!is_pinned_hello(b""));
    }
}
