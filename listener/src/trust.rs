//! Verifies the certificates of the servers that a process calls.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::pem::{TlsError, read_certificates, read_pem};
use crate::tls::Served;

/// The servers that a TLS client accepts: standard verification, except that a certificate from a CA file needs no issuer.
///
/// MinIO's `certgen` and `openssl req -x509` mark a self-signed certificate as a CA, which webpki refuses for a server.
/// The handshake signature is always checked, so only a holder of the private key can present such a certificate.
#[derive(Debug)]
#[non_exhaustive]
pub struct Trust {
    /// The process's own certificate, which is accepted under any name.
    own: Option<Arc<Served>>,
    listed: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// Trusts only the certificates in a PEM file, or nothing. Unusable certificates among usable ones are skipped.
    pub fn new(ca_file: Option<&Path>) -> Result<Trust, TlsError> {
        let mut listed = Vec::new();
        let mut roots = RootCertStore::empty();
        if let Some(file) = ca_file {
            let pem = read_pem(file)?;
            listed = CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| TlsError::new(file, error))?;
            roots.add_parsable_certificates(listed.clone());
            if roots.is_empty() && !listed.is_empty() {
                return Err(TlsError::new(file, "none of its certificates is valid X.509"));
            }
        }
        let algorithms = crate::crypto_provider().signature_verification_algorithms;
        Ok(Trust { own: None, listed, roots, algorithms })
    }

    /// For a process that also calls its own listeners.
    pub(crate) fn of_server(own: Arc<Served>, authorities: &[&Path]) -> Result<Trust, TlsError> {
        let mut trust = Trust { own: Some(own), ..Trust::new(None)? };
        for file in authorities {
            for certificate in read_certificates(file)? {
                trust.roots.add(certificate.clone()).map_err(|error| TlsError::new(file, error))?;
                trust.listed.push(certificate);
            }
        }
        Ok(trust)
    }

    /// Also trusts the system's CAs.
    pub fn add_system(&mut self) {
        self.roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }

    /// Whether no CA is trusted.
    pub fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }

    /// A configuration without a client certificate.
    pub fn client_config(self) -> Result<ClientConfig, Error> {
        Ok(ClientConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth())
    }
}

fn verify_dates(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.own.as_ref().is_some_and(|own| own.is_own(end_entity)) {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.listed.iter().any(|listed| listed[..] == end_entity[..]) {
            verify_dates(end_entity, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
