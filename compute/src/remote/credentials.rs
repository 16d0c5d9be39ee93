//! A host's credentials folder, and the join that fills it.
//!
//! | File | Content |
//! | --- | --- |
//! | `authority.pem` | The certificate that gateways are verified against |
//! | `identity.pem` | The host's certificate and key |
//! | `gateways.json` | The last known gateways |
//! | `joining.key` | The key of an unfinished join, which lets the same token be used again |

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kodiak_service::{Error, Result};
use rcgen::KeyPair;
use rustls::ClientConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use super::authority::{Subject, der, signing_request};
use super::dialer::Dialer;
use super::protocol::{self, GatewayEntry, Join, Joined};
use super::{HostToken, connection, tls};

const AUTHORITY: &str = "authority.pem";
const IDENTITY: &str = "identity.pem";
const GATEWAYS: &str = "gateways.json";
const JOINING_KEY: &str = "joining.key";

/// The host's certificate, ready for use.
#[derive(Clone)]
pub struct Credentials {
    pub subject: Subject,
    pub tls: Arc<ClientConfig>,
}

pub struct Folder(pub PathBuf);

impl Folder {
    pub fn credentials(&self) -> Result<Credentials> {
        let (authority, identity) = (self.read(AUTHORITY)?, self.read(IDENTITY)?);
        parse(&authority, &identity).map_err(|_| self.damaged(IDENTITY))
    }

    pub fn key(&self) -> Result<KeyPair> {
        let key = PrivateKeyDer::from_pem_slice(self.read(IDENTITY)?.as_bytes()).ok();
        key.and_then(|key| KeyPair::try_from(&key).ok()).ok_or_else(|| self.damaged(IDENTITY))
    }

    /// Replaces the certificate, if the new one fits the key.
    pub fn save_identity(&self, certificate: &str, key: &KeyPair) -> Result<Credentials> {
        let identity = format!("{certificate}{}", key.serialize_pem());
        let credentials = parse(&self.read(AUTHORITY)?, &identity)?;
        self.write(IDENTITY, identity.as_bytes()).map(|()| credentials)
    }

    pub fn gateways(&self) -> Result<Vec<GatewayEntry>> {
        serde_json::from_str(&self.read(GATEWAYS)?).map_err(|_| self.damaged(GATEWAYS))
    }

    pub fn save_gateways(&self, gateways: &[GatewayEntry]) -> Result<()> {
        self.write(GATEWAYS, &serde_json::to_vec_pretty(gateways).map_err(Error::internal)?)
    }

    fn damaged(&self, name: &str) -> Error {
        let path = self.0.join(name);
        Error::invalid(format!("{} is damaged. Restore it, or run `kodiak host join` again.", path.display()))
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = self.0.join(name);
        fs::read_to_string(&path).map_err(|error| {
            Error::invalid(format!("Cannot read {}: {error}. `kodiak host join` creates it.", path.display()))
        })
    }

    /// Atomic, durable and for the owner only.
    fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        let path = self.0.join(name);
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            kodiak_fs::replace(&path, content, kodiak_fs::PRIVATE)
        };
        write().map_err(|error| Error::Unavailable(format!("Cannot write {}: {error}.", path.display())))
    }

    /// Never the key of an earlier identity, which may have been revoked because it was stolen.
    fn joining_key(&self) -> Result<KeyPair> {
        if let Some(key) = self.read(JOINING_KEY).ok().and_then(|pem| KeyPair::from_pem(&pem).ok()) {
            return Ok(key);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(Error::internal)?;
        self.write(JOINING_KEY, key.serialize_pem().as_bytes()).map(|()| key)
    }
}

fn parse(authority: &str, identity: &str) -> Result<Credentials> {
    Ok(Credentials { subject: Subject::read(&der(identity)?)?, tls: tls::client(authority, identity)? })
}

/// Exchanges a token for a certificate, and stores it in `folder`. The key never leaves this machine. After a failure the
/// call can be repeated with the same token.
pub async fn join(token: &HostToken, folder: &Path) -> Result<()> {
    let folder = Folder(folder.to_owned());
    let key = folder.joining_key()?;
    let join = Join {
        name: token.name.clone(),
        secret: token.secret.clone(),
        signing_request: signing_request(&key)?,
    };
    let (join, dialer) = (&join, Dialer::default());
    let request = move |_: String, stream: connection::Stream| async move {
        connection::call::<Joined>(stream, connection::json_request(protocol::JOIN, join)?).await
    };
    let joined = dialer.first(token.gateways.clone(), tls::joining(&token.authority)?, request).await?;
    folder.write(AUTHORITY, joined.authority.as_bytes())?;
    folder.save_gateways(&joined.gateways)?;
    folder.save_identity(&joined.certificate, &key)?;
    fs::remove_file(folder.0.join(JOINING_KEY)).map_err(Error::internal)
}
