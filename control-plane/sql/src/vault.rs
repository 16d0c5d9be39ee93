//! Secrets in the database are sealed with a key that is not in the database.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{Key, XChaCha20Poly1305, XNonce};
use rand::Rng;
use zeroize::Zeroizing;

use crate::error::{Error, Result};

const NONCE: usize = 24;
/// Bytes that sealing adds: the nonce and the tag.
pub const SEAL: usize = NONCE + 16;
/// Of the derivation of keys: never used for anything else, and never changed.
const CONTEXT: &str = "kodiak 2026-12-17 identity vault v1";

/// Seals and opens secrets. What a secret is for (`token key 7`, `credential ID`) is part of the seal: a row that is copied
/// to another place does not open there.
pub struct Vault(XChaCha20Poly1305);

impl Vault {
    /// With this master key.
    pub fn new(master: &[u8; 32]) -> Vault {
        let key = Zeroizing::new(blake3::derive_key(CONTEXT, master));
        Vault(XChaCha20Poly1305::new(&Key::from(*key)))
    }

    /// With the key in a file, which is made if `new` says that there are no secrets yet.
    pub fn open(path: &Path, new: bool) -> std::io::Result<Vault> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && new => make(path)?,
            text => text?,
        };
        if std::fs::metadata(path)?.mode() & 0o077 != 0 {
            tracing::warn!(path = %path.display(), "master key file is accessible to other users; run chmod 600");
        }
        let text = Zeroizing::new(text);
        let mut master = Zeroizing::new([0; 32]);
        hex::decode_to_slice(text.trim(), &mut *master).map_err(|_| {
            std::io::Error::new(ErrorKind::InvalidData, "the file must contain 64 hex digits")
        })?;
        Ok(Vault::new(&master))
    }

    /// Seals a secret, as text.
    pub fn seal(&self, purpose: &str, secret: &[u8]) -> Result<String> {
        Ok(URL_SAFE_NO_PAD.encode(self.seal_bytes(purpose, secret)?))
    }

    /// Seals bytes, which become [`SEAL`] longer.
    pub fn seal_bytes(&self, purpose: &str, secret: &[u8]) -> Result<Vec<u8>> {
        let mut sealed = vec![0; NONCE];
        rand::rng().fill_bytes(&mut sealed);
        let payload = Payload { msg: secret, aad: purpose.as_bytes() };
        let text =
            self.0.encrypt(&nonce(&sealed)?, payload).map_err(|_| Error::internal("cannot encrypt"))?;
        sealed.extend(text);
        Ok(sealed)
    }

    /// Opens what was sealed for this purpose.
    pub fn unseal(&self, purpose: &str, sealed: &str) -> Result<Zeroizing<Vec<u8>>> {
        // What is no such text is too short to be opened.
        self.unseal_bytes(purpose, &URL_SAFE_NO_PAD.decode(sealed).unwrap_or_default())
    }

    /// The same with bytes.
    pub fn unseal_bytes(&self, purpose: &str, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
        self.unseal_data(purpose, sealed).map(Zeroizing::new)
    }

    /// For large data that is no key. Its memory is not wiped, which unoptimised code would do one byte at a time.
    #[doc(hidden)]
    pub fn unseal_data(&self, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>> {
        let broken =
            || Error::internal(format!("cannot decrypt {purpose}: wrong master key or corrupt data"));
        let (head, text) = sealed.split_at_checked(NONCE).ok_or_else(broken)?;
        let payload = Payload { msg: text, aad: purpose.as_bytes() };
        self.0.decrypt(&nonce(head)?, payload).map_err(|_| broken())
    }
}

fn nonce(bytes: &[u8]) -> Result<XNonce> {
    <[u8; NONCE]>::try_from(bytes).map(XNonce::from).map_err(Error::internal)
}

/// Makes the key. Of two instances that start together on one machine, one makes it and both read it.
fn make(path: &Path) -> std::io::Result<String> {
    let mut key = Zeroizing::new([0; 32]);
    rand::rng().fill_bytes(&mut *key);
    let text = hex::encode(*key);
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let draft = folder.join(format!(".{}.new", uuid::Uuid::new_v4().simple()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    let linked = std::fs::hard_link(&draft, path);
    std::fs::remove_file(&draft)?;
    match linked {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => std::fs::File::open(folder)?.sync_all()?,
    }
    std::fs::read_to_string(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_opens_only_with_its_key_and_for_its_purpose() {
        let vault = Vault::new(&[1; 32]);
        let sealed = vault.seal("a", b"secret").unwrap();
        assert_eq!(*vault.unseal("a", &sealed).unwrap(), b"secret");
        assert!(vault.unseal("b", &sealed).is_err());
        assert!(Vault::new(&[2; 32]).unseal("a", &sealed).is_err());
        assert!(vault.unseal("a", &sealed[1..]).is_err() && vault.unseal("a", "").is_err());
    }

    #[test]
    fn the_key_is_made_once_for_its_owner_only_and_not_beside_secrets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("identity.key");
        assert!(Vault::open(&path, false).is_err());
        let sealed = Vault::open(&path, true).unwrap().seal("a", b"secret").unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(Vault::open(&path, true).unwrap().unseal("a", &sealed).is_ok());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
