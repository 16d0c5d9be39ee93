//! Checks a copy against its object's own digest, if it was decoded from blocks without checksums.
//!
//! The copy gets checksums of its own and the source is deleted, so wrong bytes would become permanent.

use futures_util::TryStreamExt;
use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex};

use super::Moves;
use crate::store::encryption::is_encrypted;
use crate::store::transfer::own_digest;
use crate::store::{KeyError, StoreError};

impl Moves {
    /// Reads the blocks that `copy` names, and fails if the content is wrong. An object without a usable digest passes.
    pub(super) async fn check_digest(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        copy: ObjectRecord,
    ) -> Result<(), StoreError> {
        let size = copy.size;
        // Decryption authenticates every chunk, and the ETag of an encrypted object may come from another store.
        let is_encrypted = is_encrypted(&copy);
        let mut digest = if is_encrypted { None } else { own_digest(path, &copy) };
        if digest.is_none() && !is_encrypted {
            return Ok(());
        }

        let mut object = self.store.opened(path, policy, copy, None);
        match object.unlock(None).await {
            // Only the client has the key of SSE-C.
            Err(KeyError::CustomerKeyMissing) => return Ok(()),
            unlocked => unlocked?,
        }
        let mut pieces = object.read(0..size);
        while let Some(piece) = pieces.try_next().await? {
            if let Some((_, digest)) = &mut digest {
                digest.update(&piece);
            }
        }

        let Some((name, digest)) = digest else { return Ok(()) };
        if digest.matches() {
            return Ok(());
        }
        Err(StoreError::Corrupt(format!(
            "the content does not match its {name}, so the object stays where it is. Upload it again, or delete it"
        )))
    }
}
