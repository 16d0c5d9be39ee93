//! The server's certificate, which can be replaced while connections stay open.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig};
use tokio_rustls::TlsAcceptor;
use x509_parser::certificate::Validity;
use x509_parser::time::ASN1Time;

use crate::pem::{TlsError, read_certificates, read_key};

/// The PEM files of a server. Both paths may name the same file.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The unencrypted private key.
    pub key: PathBuf,
}

/// Terminates TLS 1.2 and 1.3 for any number of listeners.
pub struct Tls {
    files: TlsFiles,
    served: Arc<Served>,
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) handshake_timeout: Duration,
}

#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    validity: Validity,
    /// The certificate before the last reload, which a handshake in progress may still present.
    previous: Option<CertificateDer<'static>>,
}

/// The certificate that new connections get.
#[derive(Debug)]
pub(crate) struct Served(ArcSwap<Loaded>);

impl Served {
    pub(crate) fn is_own(&self, certificate: &CertificateDer<'_>) -> bool {
        let loaded = self.0.load();
        loaded.key.cert.first().into_iter().chain(&loaded.previous).any(|own| own[..] == certificate[..])
    }
}

impl ResolvesServerCert for Served {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().key.clone())
    }
}

impl Loaded {
    fn read(files: &TlsFiles) -> Result<Loaded, TlsError> {
        let chain = read_certificates(&files.certificate)?;
        let validity = x509_parser::parse_x509_certificate(&chain[0])
            .map(|(_, leaf)| leaf.validity().clone())
            .map_err(|error| TlsError::new(&files.certificate, error))?;
        let key = rustls::crypto::ring::sign::any_supported_type(&read_key(&files.key)?).map_err(|_| {
            TlsError::new(
                &files.key,
                "unsupported key. Use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519",
            )
        })?;
        let key = CertifiedKey::new(chain, key);
        key.keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                let problem = format!(
                    "the key does not match the first certificate in {}",
                    files.certificate.display()
                );
                TlsError::new(&files.key, problem)
            }
            error => {
                TlsError::new(&files.certificate, format!("{error}. Use an X.509 version 3 certificate"))
            }
        })?;
        Ok(Loaded { key: Arc::new(key), validity, previous: None })
    }

    fn check_dates(&self, file: &Path) -> Result<(), TlsError> {
        let Validity { not_before, not_after } = self.validity;
        match ASN1Time::now() {
            now if now > not_after => {
                Err(TlsError::new(file, format!("the certificate expired on {not_after}")))
            }
            now if now < not_before => {
                Err(TlsError::new(file, format!("the certificate is not valid before {not_before}")))
            }
            _ => Ok(()),
        }
    }
}

impl Tls {
    /// Reads the files and checks that they belong together. See also [`Tls::check_dates`].
    pub fn load(files: TlsFiles, handshake_timeout: Duration) -> Result<Tls, TlsError> {
        let served = Arc::new(Served(ArcSwap::from_pointee(Loaded::read(&files)?)));
        let mut config = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::new(&files.certificate, error))?
            .with_no_client_auth()
            .with_cert_resolver(served.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Ok(Tls { files, served, acceptor: Arc::new(config).into(), handshake_timeout })
    }

    /// Fails if the certificate in use has expired or is not valid yet.
    pub fn check_dates(&self) -> Result<(), TlsError> {
        self.served.0.load().check_dates(&self.files.certificate)
    }

    /// When the certificate in use expires, in seconds since the Unix epoch.
    pub fn expires(&self) -> i64 {
        self.served.0.load().validity.not_after.timestamp()
    }

    /// Reads the files again. After an error, including invalid dates, the previous certificate stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let loaded = Loaded::read(&self.files)?;
        loaded.check_dates(&self.files.certificate)?;
        let previous = self.served.0.load().key.cert.first().cloned();
        self.served.0.store(Arc::new(Loaded { previous, ..loaded }));
        Ok(())
    }

    /// A client configuration for calls to this process's own listeners and to related servers.
    ///
    /// It accepts this server's certificate under any name, because a process calls itself by IP address. Any other
    /// certificate is verified against `authorities` and, if `system` is set, the system's trust store.
    pub fn client_config(&self, authorities: &[&Path], system: bool) -> Result<ClientConfig, TlsError> {
        let mut trust = crate::Trust::of_server(self.served.clone(), authorities)?;
        if system {
            trust.add_system();
        }
        trust.client_config().map_err(|error| TlsError::new(&self.files.certificate, error))
    }
}
