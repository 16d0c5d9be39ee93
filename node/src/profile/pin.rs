//! The TLS key that every node of a cloud has, and that a profile pins.
//!
//! It is derived from the placement key. It therefore needs no file and no renewal, and survives a restore.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use kodiak_listener::{PINNED_PROTOCOL, PinnedTls, Trust};
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// What precedes the seed of an Ed25519 key in PKCS #8 (RFC 8410).
const PKCS8_HEADER: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The SHA-256 of a cloud's public key, in hex.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin(String);

/// Changing the context would lock every profile out.
fn private_key(placement_key: &[u8; 32]) -> PrivatePkcs8KeyDer<'static> {
    let seed = blake3::derive_key("kodiak pinned TLS key v1", placement_key);
    [PKCS8_HEADER.as_slice(), &seed].concat().into()
}

/// The server's side.
pub(crate) fn server(placement_key: &[u8; 32]) -> Result<PinnedTls> {
    let key = private_key(placement_key);
    let certificate = CertificateParams::default().self_signed(&KeyPair::try_from(&key)?)?;
    Ok(PinnedTls::new(certificate.der().clone(), key.into())?)
}

impl Pin {
    pub(crate) fn of_cloud(placement_key: &[u8; 32]) -> Result<Pin> {
        Ok(Pin::of_public_key(&KeyPair::try_from(&private_key(placement_key))?.subject_public_key_info()))
    }

    fn of_public_key(info: &[u8]) -> Pin {
        Pin(hex::encode(Sha256::digest(info)))
    }

    /// A client that accepts this key under any name. A load balancer that terminates TLS needs a certificate for its
    /// name instead, from `ca_file` or from an authority that the system trusts.
    pub fn client(&self, ca_file: Option<&Path>) -> Result<reqwest::Client> {
        let verifier = Verifier { pin: self.clone(), own: Trust::new(ca_file)?, system: OnceLock::new() };
        let mut config = ClientConfig::builder_with_provider(Arc::new(kodiak_listener::crypto_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![PINNED_PROTOCOL.to_vec(), b"http/1.1".to_vec()];
        kodiak_service::client::client_with_tls(config, &[]).ok().context("cannot set up TLS")
    }
}

#[derive(Debug)]
struct Verifier {
    pin: Pin,
    own: Trust,
    /// Loaded only when it is needed, because that takes longer than most commands.
    system: OnceLock<Option<Trust>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = x509_parser::parse_x509_certificate(certificate);
        if parsed.is_ok_and(|(_, parsed)| Pin::of_public_key(parsed.public_key().raw) == self.pin) {
            return Ok(ServerCertVerified::assertion());
        }

        let system = self.system.get_or_init(|| {
            let mut trust = Trust::new(None).ok()?;
            trust.add_system();
            Some(trust)
        });
        let verify = |trust: &Trust| {
            trust.verify_server_cert(certificate, intermediates, name, ocsp_response, now).ok()
        };
        let verified = std::iter::once(&self.own).chain(system).find_map(verify);
        verified.ok_or_else(|| {
            Error::General("it does not have this cloud's key or a trusted certificate".into())
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.own.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.own.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.own.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pin_of_a_placement_key_never_changes() {
        assert_eq!(
            Pin::of_cloud(&[7; 32]).unwrap().0,
            "f7c8704dd89248d043afa36d81348e77ff76e51e02705c75f7914f6b599085b1"
        );
        assert_ne!(Pin::of_cloud(&[8; 32]).unwrap(), Pin::of_cloud(&[7; 32]).unwrap());
    }
}
