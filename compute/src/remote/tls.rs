//! TLS 1.3 between hosts and gateways. An identity is a certificate and its key in one PEM text.

use std::sync::Arc;

use kodiak_service::{Error, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
};

use super::authority::{der, digest};

/// The ALPN name of control connections. All others are HTTP/1.1.
pub const H2: &[u8] = b"h2";

fn provider() -> Arc<CryptoProvider> {
    Arc::new(kodiak_listener::crypto_provider())
}

fn roots(authority: CertificateDer<'_>) -> Result<Arc<RootCertStore>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(authority)?;
    Ok(Arc::new(roots))
}

fn key(identity: &str) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(identity.as_bytes()).map_err(Error::internal)
}

/// Accepts clients without a certificate too, because a host that joins has none.
pub fn server(authority: &str, identity: &str) -> Result<Arc<ServerConfig>> {
    let roots = roots(der(authority)?).map_err(Error::internal)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).allow_unauthenticated();
    // A host that joins knows only the digest of the authority's certificate.
    let chain = vec![der(identity)?, der(authority)?];
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(Error::internal)?
        .with_client_cert_verifier(verifier.build().map_err(Error::internal)?)
        .with_single_cert(chain, key(identity)?)
        .map_err(Error::internal)?;
    config.alpn_protocols = vec![H2.to_vec()];
    // A resumed session would skip the check of the certificate's expiry.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub fn client(authority: &str, identity: &str) -> Result<Arc<ClientConfig>> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(Error::internal)?
        .with_root_certificates(roots(der(authority)?).map_err(Error::internal)?)
        .with_client_auth_cert(vec![der(identity)?], key(identity)?)
        .map_err(Error::internal)?;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// For a host that joins. It sends its token only to a gateway of the authority with this digest.
pub fn joining(authority_digest: &str) -> Result<Arc<ClientConfig>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(Error::internal)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinned(authority_digest.to_owned())))
        .with_no_client_auth();
    Ok(Arc::new(config))
}

#[derive(Debug)]
struct Pinned(String);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned = intermediates.iter().find(|sent| digest(sent) == self.0);
        let authority = pinned.ok_or(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots(authority.clone())?, provider()).build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
