//! Checks fragments, and what is decoded from them, against the checksums from their block's upload.
//!
//! A device verifies a fragment's bytes, and returns the digest that was stored with them. Comparing that digest takes
//! neither another request nor another pass over the data, and works for any range.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{BlockChecksums, Codec, FragmentRead, NodeError};

use super::Fragments;
use crate::boxed;
use crate::store::hedge;

/// Where the digest of a fragment comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Digests {
    /// From its device, unless that runs an earlier release.
    Stored,
    /// Also from its bytes. Only whole fragments can be read in this way.
    Computed,
}

impl Fragments {
    /// Returns the bytes of a read, unless they are from a wrong fragment.
    pub(super) async fn accept(&self, fragment: usize, read: FragmentRead) -> Result<Bytes, NodeError> {
        if let Some(stored) = read.stored {
            match stored.checksums {
                Some(checksums) if checksums.are_of(self.key) => drop(self.checksums.set(checksums)),
                Some(_) => {
                    self.suspect();
                    return Err(NodeError::Corrupt("the fragment belongs to another block".into()));
                }
                // An earlier release has repaired or received it.
                None if self.key.data.expects_checksums() => self.find_checksums().await,
                None => {}
            }
            self.check(fragment, stored.len as usize, &stored.digest).inspect_err(|_| self.suspect())?;
        }
        if self.digests == Digests::Computed {
            self.check_bytes(fragment, &read.data).inspect_err(|_| self.suspect())?;
        }
        Ok(read.data)
    }

    /// Has the block checked and repaired in the background.
    pub(super) fn suspect(&self) {
        // Another code fails every check, and says nothing about the fragments. The read is repeated with that code.
        if !self.has_other_code() {
            self.faults.suspects.add(&self.owner, self.key, self.len);
        }
    }

    /// Checks the bytes of a whole fragment.
    pub(in crate::store) fn check_bytes(&self, fragment: usize, data: &[u8]) -> Result<(), NodeError> {
        // Without checksums, nothing is compared with the digest.
        let digest = if self.has_checksums() { blake3::hash(data).into() } else { [0; 32] };
        self.check(fragment, data.len(), &digest)
    }

    fn check(&self, fragment: usize, len: usize, digest: &[u8; 32]) -> Result<(), NodeError> {
        let code = self.codec.code();
        let expected = code.fragment_len(self.len);
        let reason = match self.checksums.get() {
            Some(checksums) if checksums.code() != code => {
                format!("the block has the erasure code {}, but its policy has {code}", checksums.code())
            }
            Some(checksums) if !checksums.matches(self.key.of_fragment(fragment), digest) => {
                format!("fragment {fragment} does not match the checksums of its block")
            }
            _ if len != expected => format!(
                "a fragment has {len} bytes, but the erasure code {code} needs {expected}. If the policy's code was \
                 changed, change it back"
            ),
            _ => return Ok(()),
        };
        Err(NodeError::Corrupt(reason))
    }

    pub(in crate::store) fn has_checksums(&self) -> bool {
        self.checksums.get().is_some()
    }

    pub(super) fn has_other_code(&self) -> bool {
        self.checksums.get().is_some_and(|checksums| checksums.code() != self.codec.code())
    }

    /// Asks the primaries for the checksums, until one has them.
    #[boxed]
    async fn find_checksums(&self) {
        if self.has_checksums() {
            return;
        }
        let health = hedge::health_of(&self.replicas);
        let ask = |fragment: usize| async move {
            let replica = &self.replicas[fragment];
            let keys = vec![self.key.of_fragment(fragment)];
            let found = replica.node.block_checksums(replica.device, keys).await?.pop().flatten();
            found.filter(|checksums| checksums.are_of(self.key)).ok_or(NodeError::NoBlock)
        };
        let (mut answers, _) = hedge::ask(&health, 1, hedge::PIECE_SLACK, ask).await;
        if let Some((_, checksums)) = answers.pop() {
            drop(self.checksums.set(checksums));
        }
    }

    /// The same block with its checksums and the code that they name, if it has any. Its reads hash every fragment.
    pub(in crate::store) async fn as_written(&self) -> Fragments {
        self.find_checksums().await;
        let own = self.checksums.get().map(BlockChecksums::code).filter(|_| self.has_other_code());
        let codec = own.map_or_else(|| self.codec.clone(), |code| Arc::new(Codec::new(code)));
        Fragments { codec, digests: Digests::Computed, ..self.clone() }
    }

    /// The whole block, with every byte hashed and compared with the checksums. `None` if none are found.
    pub(in crate::store) async fn read_verified(&self) -> Result<Option<Bytes>, NodeError> {
        let written = self.as_written().await;
        if !written.has_checksums() {
            return Ok(None);
        }
        let block = written.read_whole(written.codec.code().fragment_len(self.len)).await?;
        Ok(Some(block.slice(..self.len)))
    }

    /// Whether the first of these whole fragments decode to the others, and to the checksums of the missing ones.
    pub(in crate::store) fn are_consistent(&self, found: &[Option<Bytes>]) -> bool {
        let mut sources = found.to_vec();
        sources.iter_mut().filter(|it| it.is_some()).skip(self.codec.code().data()).for_each(|it| *it = None);

        (0..found.len()).filter(|fragment| sources[*fragment].is_none()).all(|fragment| {
            self.codec.rebuild(&sources, fragment).is_ok_and(|rebuilt| match &found[fragment] {
                Some(stored) => *stored == rebuilt,
                None => self.check_bytes(fragment, &rebuilt).is_ok(),
            })
        })
    }
}
