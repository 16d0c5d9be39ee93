//! The stored form of encrypted content: chunks of 64 KiB, each with its own tag.
//!
//! A stored chunk is as long as the unit that devices checksum. No chunk crosses a block or a download piece.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kodiak_storage_api::{BLOCK_SIZE, CHECKSUM_CHUNK, Extent};
use ring::aead::{Aad, LessSafeKey};

use super::key::{self, Key, TAG_LEN};
use crate::store::StoreError;

/// Bytes of a full chunk as it is stored.
const STORED: usize = 64 << 10;
/// Bytes of content in a full chunk.
pub(super) const CONTENT: usize = STORED - TAG_LEN;
/// The fewest chunks whose content is a whole number of MD5's 64-byte blocks.
const HASHED_AT_ONCE: usize = 4 * STORED;

const _: () = assert!(CHECKSUM_CHUNK.is_multiple_of(STORED) && BLOCK_SIZE.is_multiple_of(HASHED_AT_ONCE));

/// Bytes of content in `stored` bytes of chunks.
pub(in crate::store) fn content_len(stored: u64) -> u64 {
    stored.saturating_sub(stored.div_ceil(STORED as u64) * TAG_LEN as u64)
}

/// Bytes of the chunks that hold `content` bytes.
pub(in crate::store) fn stored_len(content: u64) -> u64 {
    content + content.div_ceil(CONTENT as u64) * TAG_LEN as u64
}

/// The whole chunks that cover a range of an object's content.
pub(in crate::store) struct Cover {
    /// Their position in the concatenated extents.
    pub(in crate::store) stored: Range<u64>,
    /// Bytes of the first chunk's content that precede the range.
    pub(in crate::store) skip: usize,
}

impl Cover {
    pub(in crate::store) fn of(extents: &[Extent], range: &Range<u64>) -> Cover {
        let locate = |mut offset: u64| {
            let mut base = 0;
            for extent in extents {
                if offset < content_len(extent.len) {
                    let start = offset / CONTENT as u64 * STORED as u64;
                    let end = extent.len.min(start + STORED as u64);
                    return Cover {
                        stored: base + start..base + end,
                        skip: (offset % CONTENT as u64) as usize,
                    };
                }
                offset -= content_len(extent.len);
                base += extent.len;
            }
            Cover { stored: base..base, skip: 0 }
        };
        if range.is_empty() {
            return Cover { stored: 0..0, skip: 0 };
        }
        let (first, last) = (locate(range.start), locate(range.end - 1));
        Cover { stored: first.stored.start..last.stored.end, skip: first.skip }
    }
}

/// The key of one extent.
pub(in crate::store) struct Cipher(LessSafeKey);

impl Cipher {
    pub(super) fn new(key: &Key) -> Cipher {
        Cipher(key.aes())
    }

    /// Decrypts whole chunks that begin `offset` bytes into the extent.
    pub(in crate::store) fn decrypt(&self, offset: u64, stored: Bytes) -> Result<Bytes, StoreError> {
        let mut buffer = BytesMut::with_capacity(stored.len());
        for (index, chunk) in (offset / STORED as u64..).zip(stored.chunks(STORED)) {
            // Each chunk is decrypted while its copy is in the CPU cache.
            let start = buffer.len();
            buffer.extend_from_slice(chunk);
            let content = self.0.open_in_place(key::nonce(index), Aad::empty(), &mut buffer[start..]);
            let damaged = |_| StoreError::Corrupt(format!("encrypted chunk {index} failed authentication"));
            let end = start + content.map_err(damaged)?.len();
            buffer.truncate(end);
        }
        Ok(buffer.freeze())
    }

    /// The content of a block, in pieces for MD5. It ends early if a chunk fails authentication.
    pub(in crate::store) fn content_of_block(
        self: Arc<Self>,
        block: u32,
        stored: Bytes,
    ) -> impl Iterator<Item = Bytes> + Send {
        let base = u64::from(block) * BLOCK_SIZE as u64;
        (0..stored.len()).step_by(HASHED_AT_ONCE).map_while(move |start| {
            let chunks = stored.slice(start..stored.len().min(start + HASHED_AT_ONCE));
            self.decrypt(base + start as u64, chunks).ok()
        })
    }
}

/// Encrypts one extent from its beginning. A second encryptor for the same cipher would reuse nonces.
pub(in crate::store) struct Encryptor {
    cipher: Arc<Cipher>,
    /// The content of the incomplete chunk, or the last chunk that was returned.
    buffer: Vec<u8>,
    pending: usize,
    index: u64,
}

impl Encryptor {
    pub(in crate::store) fn new(cipher: Arc<Cipher>) -> Encryptor {
        Encryptor { cipher, buffer: Vec::with_capacity(STORED), pending: 0, index: 0 }
    }

    /// Takes bytes from the front of `content`. Returns a chunk if they complete one.
    pub(in crate::store) fn push(&mut self, content: &mut &[u8]) -> Option<&[u8]> {
        let (now, later) = content.split_at(content.len().min(CONTENT - self.pending));
        *content = later;
        self.buffer.truncate(self.pending);
        self.buffer.extend_from_slice(now);
        self.pending = self.buffer.len();
        (self.pending == CONTENT).then(|| self.finish())
    }

    /// Returns the last chunk, or nothing if the content ended with a full one.
    pub(in crate::store) fn finish(&mut self) -> &[u8] {
        if self.pending == 0 {
            return &[];
        }
        self.buffer.extend_from_slice(&[0; TAG_LEN]);
        key::seal(&self.cipher.0, self.index, &[], &mut self.buffer);
        self.pending = 0;
        self.index += 1;
        &self.buffer
    }
}
