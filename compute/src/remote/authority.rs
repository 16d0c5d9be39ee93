//! The hosts' certificate authority. It is not the storage cluster's, so a host cannot speak the node protocol.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use time::OffsetDateTime;

use super::store::{self, StoredAuthority};

/// The DNS name in every gateway's certificate. Hosts verify it instead of the address that they dial.
pub const GATEWAY_NAME: &str = "gateway.kodiak";
const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_LIFE: Duration = DAY.saturating_mul(20 * 365);
pub const CERTIFICATE_LIFE: Duration = DAY.saturating_mul(90);
/// A host renews this long before its certificate expires, so it can be switched off for as long.
const RENEWAL_MARGIN: Duration = DAY.saturating_mul(80);
/// Certificates are backdated for hosts whose clocks are behind.
const CLOCK_SKEW: Duration = DAY;
/// The purpose under which the vault encrypts the key.
const KEY_PURPOSE: &str = "compute host authority";

/// What a certificate is for. It is the subject's organizational unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The only kind that is valid for a TLS server.
    Gateway,
    Host,
    /// A control node, which issues the certificate itself. It may only open tunnels and ask for revocations.
    Node,
}

impl Kind {
    fn unit(self) -> &'static str {
        match self {
            Kind::Gateway => "gateway",
            Kind::Host => "host",
            Kind::Node => "node",
        }
    }
}

/// Identifies a key, a certificate or a token's secret.
pub fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}

pub struct Authority {
    /// Its certificate.
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn generate() -> Result<Authority> {
        let mut params = params("Kodiak hosts", Timestamp::now(), AUTHORITY_LIFE)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
        let pem = params.self_signed(&key).map_err(Error::internal)?.pem();
        Ok(Authority { pem, issuer: Issuer::new(params, key) })
    }

    /// The cloud's authority. The first caller creates it.
    pub async fn open(db: &Database, vault: &Vault) -> Result<Authority> {
        let known = store::authority(&mut *db.read().await?).await?;
        if let Some(stored) = known {
            return Authority::decrypt(stored, vault);
        }
        let mut db = db.write().await?;
        if let Some(stored) = store::authority(&mut db).await? {
            return Authority::decrypt(stored, vault);
        }
        let authority = Authority::generate()?;
        let encrypted_key = vault.seal(KEY_PURPOSE, authority.issuer.key().serialize_pem().as_bytes())?;
        let stored = StoredAuthority { certificate: authority.pem.clone(), encrypted_key };
        store::insert_authority(&mut db, &stored).await?;
        db.commit().await?;
        Ok(authority)
    }

    fn decrypt(stored: StoredAuthority, vault: &Vault) -> Result<Authority> {
        let key = vault.unseal(KEY_PURPOSE, &stored.encrypted_key)?;
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&key)).map_err(Error::internal)?;
        let issuer = Issuer::from_ca_cert_der(&der(&stored.certificate)?, key).map_err(Error::internal)?;
        Ok(Authority { pem: stored.certificate, issuer })
    }

    /// A certificate in PEM that is valid from `now`.
    pub fn sign(&self, kind: Kind, name: &str, key: &impl PublicKeyData, now: Timestamp) -> Result<String> {
        let mut params = params(name, now, CERTIFICATE_LIFE)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, kind.unit());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        if kind == Kind::Gateway {
            let name = GATEWAY_NAME.try_into().map_err(Error::internal)?;
            params.subject_alt_names = vec![rcgen::SanType::DnsName(name)];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        }
        Ok(params.signed_by(key, &self.issuer).map_err(Error::internal)?.pem())
    }

    /// A new key and its certificate in one PEM text, for use in this process.
    pub fn issue(&self, kind: Kind, name: &str) -> Result<String> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
        Ok(self.sign(kind, name, &key, Timestamp::now())? + &key.serialize_pem())
    }
}

fn params(name: &str, now: Timestamp, life: Duration) -> Result<CertificateParams> {
    let time = |at: Timestamp| OffsetDateTime::from_unix_timestamp(at.0 / 1_000_000).map_err(Error::internal);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (time(now.before(CLOCK_SKEW))?, time(now.after(life))?);
    let mut serial: [u8; 16] = rand::random();
    // X.509 requires a positive number without leading zeros.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

/// The first certificate of a PEM text.
pub fn der(pem: &str) -> Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(Error::internal)
}

/// A certificate signing request for the key, in PEM.
pub fn signing_request(key: &KeyPair) -> Result<String> {
    let request = CertificateParams::default().serialize_request(key).map_err(Error::internal)?;
    request.pem().map_err(Error::internal)
}

/// The key of a signing request, whose signature proves that the sender has it. All else in the request is disregarded.
pub fn requested_key(pem: &str) -> Result<rcgen::PublicKey> {
    let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes()).ok();
    let request = der.and_then(|der| CertificateSigningRequestParams::from_der(&der).ok());
    Ok(request.ok_or_else(|| Error::invalid("The certificate signing request is invalid."))?.public_key)
}

/// What a client's certificate says. TLS verifies who signed it.
#[derive(Clone, Debug)]
pub struct Subject {
    pub kind: Kind,
    pub name: String,
    pub key_digest: String,
    pub expires_at: Timestamp,
}

impl Subject {
    pub fn read(der: &[u8]) -> Result<Subject> {
        let invalid = || Error::invalid("The certificate does not identify a host.");
        let (_, x509) = x509_parser::parse_x509_certificate(der).map_err(|_| invalid())?;
        let unit = x509.subject().iter_organizational_unit().next().and_then(|unit| unit.as_str().ok());
        let name = x509.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let kind = [Kind::Host, Kind::Node].into_iter().find(|kind| Some(kind.unit()) == unit);
        Ok(Subject {
            kind: kind.ok_or_else(invalid)?,
            name: name.ok_or_else(invalid)?.to_owned(),
            key_digest: digest(x509.public_key().raw),
            expires_at: Timestamp(x509.validity().not_after.timestamp().saturating_mul(1_000_000)),
        })
    }

    pub fn needs_renewal(&self) -> bool {
        self.expires_at.since(Timestamp::now()) < RENEWAL_MARGIN
    }
}
