//! Chunks that only whoever has their key can read.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kodiak_sql::error::Result;
use kodiak_sql::vault::{SEAL, Vault};
use zeroize::Zeroizing;

/// Of the derivation of keys: never used for anything else, and never changed.
const NAMES: &str = "kodiak 2026-12-20 names of sealed chunks v1";

/// Seals chunks, and names them so that nobody else can tell from a name what is in a chunk. Equal content is there once for
/// each key. Clones are the same one.
#[derive(Clone)]
pub struct Key(Arc<Parts>);

struct Parts {
    vault: Vault,
    names: Zeroizing<[u8; 32]>,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// That of a secret.
    pub fn new(secret: &[u8; 32]) -> Key {
        let names = Zeroizing::new(blake3::derive_key(NAMES, secret));
        Key(Arc::new(Parts { vault: Vault::new(secret), names }))
    }

    pub(super) fn digest(&self, bytes: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(&self.0.names, bytes)
    }

    pub(super) fn seal(&self, digest: &str, bytes: &[u8]) -> Result<Bytes> {
        Ok(self.0.vault.seal_bytes(digest, bytes)?.into())
    }

    pub(super) fn unseal(&self, digest: &str, object: &[u8]) -> Result<Bytes> {
        // They are secret no longer than the volume or image that they are read for.
        Ok(std::mem::take(&mut *self.0.vault.unseal_bytes(digest, object)?).into())
    }
}

/// Bytes that an object has more than what is sealed in it.
pub(super) const MORE: u64 = SEAL as u64;
