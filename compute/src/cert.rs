//! The cert role: each project has an X.509 authority that signs certificates for its users.
//!
//! The API generates the user's key and sends only a signing request, so no private key passes through the queue.

use std::sync::Arc;
use std::time::Duration;

use kodiak_service::db::{Record, Write};
use kodiak_service::queue::{Event, Task, Worker};
use kodiak_service::{Error, Result};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tokio::sync::watch;

use crate::Compute;
use crate::manager::workflow::OneStep;
use crate::store::credentials::Authority;

pub const TOPIC: &str = "compute.cert";
const TIMEOUT: Duration = Duration::from_secs(30);
const AUTHORITY_DAYS: i64 = 7300;
const USER_DAYS: i64 = 365;

pub fn worker(compute: &Compute, stop: watch::Receiver<bool>) -> Worker<Compute> {
    Worker::new(&compute.queue, TOPIC, Arc::new(compute.clone()), stop).does::<Sign>()
}

/// A certificate and its key, in PEM.
pub struct Credentials {
    pub certificate: String,
    pub private_key: String,
}

/// The certificate of the project's authority, which is created at first use.
pub async fn root(compute: &Compute, project: &str) -> Result<String> {
    sign(compute, project, None).await
}

/// A new client certificate for a user of the project.
pub async fn issue(compute: &Compute, project: &str, user: &str) -> Result<Credentials> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
    let request = subject(project, user, USER_DAYS).serialize_request(&key).and_then(|request| request.pem());
    let certificate = sign(compute, project, Some(request.map_err(Error::internal)?)).await?;
    Ok(Credentials { certificate, private_key: key.serialize_pem() })
}

/// A self-signed certificate for a key pair of type `x509`.
pub fn self_signed(user: &str) -> Result<Credentials> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
    let certificate = subject("Kodiak", user, AUTHORITY_DAYS).self_signed(&key).map_err(Error::internal)?;
    Ok(Credentials { certificate: certificate.pem(), private_key: key.serialize_pem() })
}

async fn sign(compute: &Compute, project: &str, request: Option<String>) -> Result<String> {
    let task = Sign { project: project.into(), request, certificate: String::new() };
    Ok(compute.queue.call(TOPIC, &task, TIMEOUT).await?.certificate)
}

fn subject(project: &str, name: &str, days: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, project);
    params.distinguished_name.push(DnType::CommonName, name);
    // An hour of slack for verifiers whose clock is behind.
    params.not_before = OffsetDateTime::now_utc() - time::Duration::HOUR;
    params.not_after = params.not_before + time::Duration::days(days);
    params
}

fn purpose(project: &str) -> String {
    format!("compute authority {project}")
}

async fn authority(compute: &Compute, project: &str) -> Result<Authority> {
    let mut db = compute.db.write().await?;
    if let Some(authority) = Authority::get(&mut db, project).await? {
        return Ok(authority);
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
    let mut params = subject(project, "Kodiak project authority", AUTHORITY_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority = Authority {
        id: project.into(),
        certificate: params.self_signed(&key).map_err(Error::internal)?.pem(),
        encrypted_key: compute.vault.seal(&purpose(project), key.serialize_pem().as_bytes())?,
    };
    authority.insert(&mut db).await?;
    db.commit().await?;
    Ok(authority)
}

#[derive(Serialize, Deserialize)]
pub struct Sign {
    project: String,
    /// A signing request in PEM. Without one, the result is the authority's own certificate.
    request: Option<String>,
    certificate: String,
}

fn sign_request(request: &str, authority: &str, key: &str) -> Result<String, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(authority, KeyPair::from_pem(key)?)?;
    let mut request = CertificateSigningRequestParams::from_pem(request)?;
    let distinguished_name = request.params.distinguished_name;
    request.params = subject("", "", USER_DAYS);
    request.params.distinguished_name = distinguished_name;
    request.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(request.signed_by(&issuer)?.pem())
}

impl Task for Sign {
    const NAME: &'static str = "compute.sign";
    const STEPS: &'static [OneStep] = &[OneStep::Run];

    type Step = OneStep;
    type Service = Compute;

    async fn act(&mut self, _: OneStep, compute: &Compute) -> Result<()> {
        let Authority { certificate, encrypted_key, .. } = authority(compute, &self.project).await?;
        self.certificate = match &self.request {
            Some(request) => {
                let key = compute.vault.unseal(&purpose(&self.project), &encrypted_key)?;
                sign_request(request, &certificate, &String::from_utf8_lossy(&key))
                    .map_err(Error::internal)?
            }
            None => certificate,
        };
        Ok(())
    }

    /// The authority stays: another request may have used it.
    async fn undo(&mut self, _: OneStep, _: &Compute) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}
