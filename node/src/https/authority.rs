//! The local certificate authority, which issues and renews the server's certificate.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kodiak_listener::{read_certificates, read_pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use crate::config::data;
use crate::config::settings::Settings;
use crate::config::tls_names;

const AUTHORITY_LIFE: Duration = Duration::days(3650);
const CERTIFICATE_LIFE: Duration = Duration::days(90);
const RENEW_BEFORE: Duration = Duration::days(30);
/// How far a client's clock may be behind.
const CLOCK_SKEW: Duration = Duration::days(1);
/// Marks the certificates that Kodiak has issued. No other certificate is ever overwritten.
const COMMON_NAME: &str = "Kodiak server";

/// The files of the authority and of the certificate that it maintains.
pub struct Authority {
    ca_file: PathBuf,
    ca_key: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    names: BTreeSet<String>,
}

impl Authority {
    /// Returns `None` unless `tls.ca_key` is set.
    pub fn configured(settings: &Settings) -> Option<Authority> {
        let tls = settings.tls.clone()?;
        let (ca_file, ca_key) = tls.ca_file.zip(tls.ca_key)?;
        Some(Authority {
            ca_file,
            ca_key,
            certificate: tls.certificate,
            key: tls.key,
            names: tls_names::wanted(settings)
                .into_iter()
                .chain(settings.proxy.website.hosts.keys().cloned())
                .collect(),
        })
    }

    /// Checks the files that exist, and writes nothing.
    pub fn check(&self) -> Result<()> {
        if self.ca_file.try_exists()? {
            self.is_current(&self.open()?)?;
        } else {
            self.is_replaceable()?;
        }
        Ok(())
    }

    /// Creates the authority if it is missing, and issues a certificate if one is due. Returns whether it issued one.
    pub fn renew(&self) -> Result<bool> {
        if !self.ca_file.try_exists()? {
            self.is_replaceable()?;
            self.create()?;
        }
        let signer = self.open()?;
        if self.is_current(&signer)? {
            return Ok(false);
        }
        let mut params = params(COMMON_NAME, self.names.iter().cloned().collect(), CERTIFICATE_LIFE)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        // The key is kept, so a renewal replaces one file and a crash cannot leave a mismatched pair.
        let certificate = params.signed_by(&read_or_create_key(&self.key)?, &signer.issuer)?;
        write(&self.certificate, &certificate.pem())?;
        tracing::info!(names = ?self.names, "issued a TLS certificate");
        Ok(true)
    }

    fn create(&self) -> Result<()> {
        let name = format!("Kodiak local authority {}", data::random_text(8));
        let mut params = params(&name, Vec::new(), AUTHORITY_LIFE)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        write(&self.ca_file, &params.self_signed(&read_or_create_key(&self.ca_key)?)?.pem())
    }

    fn open(&self) -> Result<Signer> {
        let (key, chain) = (read_key(&self.ca_key)?, read_certificates(&self.ca_file)?);
        let (_, authority) = parse_x509_certificate(&chain[0])?;
        let (ca_file, ca_key) = (self.ca_file.display(), self.ca_key.display());
        ensure!(authority.is_ca(), "{ca_file} is not the certificate of an authority");
        ensure!(
            authority.public_key().raw == key.subject_public_key_info(),
            "{ca_key} is not the key of {ca_file}"
        );
        let expires = authority.validity().not_after.to_datetime();
        ensure!(
            expires > OffsetDateTime::now_utc(),
            "{ca_file} expired on {}. Delete it and {ca_key} to create a new authority",
            expires.date()
        );
        Ok(Signer {
            subject: authority.subject().to_string(),
            issuer: Issuer::from_ca_cert_der(&chain[0], key)?,
        })
    }

    /// Whether the certificate exists. Fails if it is not one of Kodiak's.
    fn is_replaceable(&self) -> Result<bool> {
        if !self.certificate.try_exists()? {
            return Ok(false);
        }
        let chain = read_certificates(&self.certificate)?;
        let (_, leaf) = parse_x509_certificate(&chain[0])?;
        ensure!(
            leaf.subject().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name == COMMON_NAME)),
            "Kodiak did not issue {}. Remove tls.ca_key to use this certificate, or delete it to get a new one",
            self.certificate.display()
        );
        Ok(true)
    }

    fn is_current(&self, signer: &Signer) -> Result<bool> {
        if !self.is_replaceable()? || !self.key.try_exists()? {
            return Ok(false);
        }
        let chain = read_certificates(&self.certificate)?;
        let (_, leaf) = parse_x509_certificate(&chain[0])?;
        let (validity, now) = (leaf.validity(), OffsetDateTime::now_utc());
        Ok(validity.not_before.to_datetime() <= now
            && now + RENEW_BEFORE < validity.not_after.to_datetime()
            && leaf.issuer().to_string() == signer.subject
            && leaf.public_key().raw == read_key(&self.key)?.subject_public_key_info()
            && names_in(&leaf) == self.names)
    }
}

struct Signer {
    subject: String,
    issuer: Issuer<'static, KeyPair>,
}

fn params(common_name: &str, names: Vec<String>, life: Duration) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - CLOCK_SKEW, now + life);
    // The default is derived from the key, and browsers reject two certificates with one serial number.
    params.serial_number =
        Some(SerialNumber::from_slice(&(rand::random::<u128>() >> 2 | 1 << 126).to_be_bytes()));
    Ok(params)
}

fn names_in(certificate: &X509Certificate<'_>) -> BTreeSet<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    };
    names.filter_map(text).collect()
}

fn read_key(file: &Path) -> Result<KeyPair> {
    let key = KeyPair::from_pem(&read_pem(file)?).ok();
    key.with_context(|| format!("{} is not an unencrypted PKCS#8 key (BEGIN PRIVATE KEY)", file.display()))
}

fn read_or_create_key(file: &Path) -> Result<KeyPair> {
    if !file.try_exists()? {
        write(file, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())?;
    }
    read_key(file)
}

fn write(file: &Path, pem: &str) -> Result<()> {
    file.parent().map(data::make_folder).transpose()?;
    data::write_secret(file, pem.as_bytes())
}
