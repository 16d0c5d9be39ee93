//! Checks that the fragments of a block decode to what was uploaded.

use bytes::Bytes;
use kodiak_storage_api::{BlockKey, NodeError, Note, Replica};

use crate::store::erasure::Fragments;

/// Collects the fragments of one block that a deep check or the repair of a suspect reads.
pub(super) struct Decoding {
    block: Fragments,
    /// By fragment.
    found: Vec<Option<Bytes>>,
    /// Fragments that pass their device's checks, but are not what the block needs.
    wrong: Vec<(Replica, BlockKey)>,
}

impl Decoding {
    pub(super) async fn new(block: &Fragments) -> Decoding {
        let block = block.as_written().await;
        Decoding { found: vec![None; block.codec.code().fragments()], block, wrong: Vec::new() }
    }

    pub(super) fn needed(&self) -> usize {
        self.block.codec.code().data()
    }

    /// Fails if the fragment is wrong.
    pub(super) fn add(&mut self, holder: &Replica, key: BlockKey, data: Bytes) -> Result<(), NodeError> {
        let fragment = key.fragment().filter(|fragment| *fragment < self.found.len());
        let fragment = fragment.ok_or(NodeError::NoBlock)?;
        self.block.check_bytes(fragment, &data).inspect_err(|_| self.wrong.push((holder.clone(), key)))?;
        self.found[fragment] = Some(data);
        Ok(())
    }

    pub(super) fn has_wrong(&self) -> bool {
        !self.wrong.is_empty()
    }

    pub(super) fn is_consistent(&self) -> bool {
        self.block.are_consistent(&self.found)
    }

    /// Makes repair compute the wrong fragments again. Call it only if the others are consistent. Without checksums,
    /// nothing proves that those are the right ones, so it deletes nothing and returns false.
    pub(super) async fn delete_wrong(&self) -> Result<bool, NodeError> {
        if !self.block.has_checksums() {
            return Ok(false);
        }
        let mut result = Ok(true);
        for (holder, key) in &self.wrong {
            match holder.node.delete_blocks(holder.device, vec![*key]).await {
                // If the note is lost, the device's next repair pass finds the gap.
                Ok(()) => drop(holder.node.note(holder.device, Note::CatchUp).await),
                Err(error) => {
                    tracing::warn!(?key, %error, "failed to delete a wrong fragment");
                    result = Err(error);
                }
            }
        }
        result
    }
}
