//! Reads certificates and keys from PEM files.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

/// Large enough for a system's whole CA bundle.
const MAX_FILE: u64 = 4 << 20;

/// A certificate or key file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {}: {problem}", file.display())]
pub struct TlsError {
    file: PathBuf,
    problem: String,
}

impl TlsError {
    pub(crate) fn new(file: &Path, problem: impl Display) -> TlsError {
        TlsError { file: file.to_owned(), problem: problem.to_string() }
    }
}

/// Reads a PEM file, removing byte-order marks, carriage returns and indentation.
pub fn read_pem(file: &Path) -> Result<Zeroizing<String>, TlsError> {
    let mut bytes = Zeroizing::new(Vec::new());
    let read = File::open(file).and_then(|opened| opened.take(MAX_FILE + 1).read_to_end(&mut bytes));
    if read.map_err(|error| TlsError::new(file, error))? as u64 > MAX_FILE {
        return Err(TlsError::new(file, "the file is larger than 4 MiB"));
    }
    let mut text = Zeroizing::new(String::with_capacity(bytes.len() + 1));
    // Files that were concatenated can have a byte-order mark in the middle, or no newline between them.
    for line in String::from_utf8_lossy(&bytes).split(['\n', '\r', '\u{feff}']).map(str::trim) {
        match line.split_once("----------BEGIN") {
            Some((end, begin)) => text.extend([end, "-----\n-----BEGIN", begin, "\n"]),
            None if line.is_empty() => {}
            None => text.extend([line, "\n"]),
        }
    }
    Ok(text)
}

/// Reads the certificates in a PEM file. There is at least one, and each is valid X.509.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(read_pem(file)?.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| TlsError::new(file, "a PEM section is truncated or damaged"))?;
    if certificates.is_empty() {
        return Err(TlsError::new(file, "it has no certificate in PEM format (BEGIN CERTIFICATE)"));
    }
    for (number, certificate) in (1..).zip(&certificates) {
        x509_parser::parse_x509_certificate(certificate)
            .map_err(|_| TlsError::new(file, format!("certificate {number} is not valid X.509")))?;
    }
    Ok(certificates)
}

pub(crate) fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_pem(file)?;
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(TlsError::new(file, "the key is encrypted. Remove the passphrase with `openssl pkey`"));
    }
    // The parser's error can quote the file, so it is not passed on.
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        TlsError::new(file, "it has no intact private key in PEM format (PKCS#8, PKCS#1 or SEC1)")
    })
}
