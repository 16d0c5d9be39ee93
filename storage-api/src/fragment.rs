//! What a device stores with a fragment, so that the fragment can be checked against its block.
//!
//! A fragment's own checksums show that its bytes are those that were written. They do not show that the right bytes were
//! written, or that the reader uses the writer's code. See `docs/design/erasure-coding.md`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{BlockKey, DataId, ErasureCode};

/// Bytes that are kept of each digest. They detect mistakes, not forgery.
const KEPT: usize = 8;

/// A block's code and the digests of all its fragments, from the time of its upload. Every fragment carries a copy.
///
/// The data fragments are the block itself, so their digests do not depend on the encoder.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlockChecksums {
    data: DataId,
    number: u32,
    code: ErasureCode,
    digests: Vec<[u8; KEPT]>,
}

impl BlockChecksums {
    /// From the BLAKE3 digest of each fragment, in order.
    pub fn new(block: BlockKey, code: ErasureCode, digests: impl IntoIterator<Item = [u8; 32]>) -> Self {
        let digests = digests.into_iter().map(|digest| std::array::from_fn(|index| digest[index])).collect();
        BlockChecksums { data: block.data, number: block.number(), code, digests }
    }

    /// The code with which the block was written.
    pub fn code(&self) -> ErasureCode {
        self.code
    }

    /// Whether they belong to this block, or to the block of this fragment.
    pub fn are_of(&self, key: BlockKey) -> bool {
        self.data == key.data && self.number == key.number()
    }

    /// Whether content with this BLAKE3 digest is the fragment that `key` names.
    pub fn matches(&self, key: BlockKey, digest: &[u8; 32]) -> bool {
        let expected = key.fragment().and_then(|fragment| self.digests.get(fragment));
        self.are_of(key) && expected.is_some_and(|expected| digest.starts_with(expected))
    }
}

/// What a device knows of a whole fragment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredFragment {
    /// Bytes of the fragment.
    pub len: u32,
    /// BLAKE3 of the fragment, as its writer computed it.
    pub digest: [u8; 32],
    /// `None` if release 0.4.0 or earlier has written, repaired or received the fragment.
    pub checksums: Option<BlockChecksums>,
}

impl StoredFragment {
    /// From its fields.
    pub fn new(len: u32, digest: [u8; 32], checksums: Option<BlockChecksums>) -> StoredFragment {
        StoredFragment { len, digest, checksums }
    }
}

/// The result of [`crate::StorageNode::read_fragment`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FragmentRead {
    /// The requested range, verified by the device's own checksums.
    pub data: Bytes,
    /// `None` from a node of release 0.4.0 or earlier.
    pub stored: Option<StoredFragment>,
}

impl FragmentRead {
    /// From its fields.
    pub fn new(data: Bytes, stored: Option<StoredFragment>) -> FragmentRead {
        FragmentRead { data, stored }
    }
}
