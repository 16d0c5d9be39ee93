//! The incomplete block of an upload, and the memory that it occupies.
//!
//! Only a full block can be written, so its bytes must be kept for as long as the client takes to send them.
//! They are in one of three places:
//!
//! 1. A block buffer, from which devices write without another copy. Only some of the buffers may wait for
//!    clients, and an upload loses its buffer when its client is slow.
//! 2. Pages, which are granted as bytes arrive.
//! 3. Scratch blocks on the devices, when the client is slow and another upload needs the pages.
//!
//! An upload that waits for memory therefore waits only for devices or for a fast client.

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use kodiak_storage_api::fair::{FairPermit, FairSemaphore, Flow};
use kodiak_storage_api::{BLOCK_SIZE, Buffer, Buffers, Extent, ObjectPath, PolicyIndex, budget};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use super::download::Pieces;
use super::upload::Blocks;
use super::{SharedStore, StoreError};
use crate::boxed;
use crate::memory::Pool;

/// The unit in which memory is granted. It divides the block size.
const PAGE: usize = 64 << 10;
/// Total size of the pages of all uploads.
const PAGE_BUDGET: usize = 128 << 20;
/// A client is slow if it pauses for this long.
const SLOW_PAUSE: Duration = Duration::from_millis(100);
/// A client is also slow if its pauses within one block add up to this.
const SLOW_BLOCK: Duration = Duration::from_secs(1);

/// The memory that all uploads share.
pub(super) struct UploadMemory {
    buffers: Buffers,
    /// One permit for each buffer that may wait for a client.
    direct: FairSemaphore,
    /// One permit for each page.
    pages: Pool,
}

impl Default for UploadMemory {
    fn default() -> UploadMemory {
        // Half of the block buffers may wait for clients. The others are always available for writes.
        UploadMemory::new(Buffers::count() / 2, budget::for_transfers(PAGE_BUDGET / PAGE))
    }
}

impl UploadMemory {
    fn new(direct: usize, pages: usize) -> UploadMemory {
        let direct = FairSemaphore::new(direct);
        UploadMemory { buffers: Buffers::default(), direct, pages: Pool::new(pages) }
    }
}

/// A block's position in its upload. The first is often the only one, and short.
#[derive(Clone, Copy)]
pub(super) enum Position {
    First,
    Later,
}

/// A block buffer and the digest of its contents.
pub(super) struct Gathered {
    buffer: Buffer,
    /// Absent under an erasure code, where each fragment gets its own digest.
    blake3: Option<blake3::Hasher>,
}

impl Gathered {
    /// Copies what fits and returns the rest. Hashing here, while the bytes are in the CPU cache, costs
    /// less than handing them to another thread.
    fn push<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let later = self.buffer.push(bytes);
        if let Some(hasher) = &mut self.blake3 {
            hasher.update(&bytes[..bytes.len() - later.len()]);
        }
        later
    }

    /// The digest and the contents.
    pub(super) fn freeze(self) -> ([u8; 32], Bytes) {
        (self.blake3.map_or([0; 32], |hasher| hasher.finalize().into()), self.buffer.freeze())
    }
}

/// A block buffer that receives bytes straight from the client.
struct Direct {
    block: Gathered,
    _permit: FairPermit,
}

/// One or more full pages.
struct Pages {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

/// Bytes on the devices. No record refers to them, so after a crash they are collected like the blocks of
/// any unfinished upload.
struct Scratch {
    extent: Extent,
    /// Deletes the block when dropped.
    _blocks: Blocks,
}

/// An incomplete block. Its bytes are either all in `direct`, or in `scratch`, `pages` and `tail`, in that
/// order.
pub(super) struct Partial {
    store: SharedStore,
    policy: PolicyIndex,
    owner: ObjectPath,
    position: Position,
    direct: Option<Direct>,
    scratch: Vec<Scratch>,
    pages: Vec<Pages>,
    /// The page being filled. It is outside the budget, so a scratch block is never smaller than a page.
    tail: Vec<u8>,
    len: usize,
    /// Time spent waiting for the client, up to [`SLOW_BLOCK`].
    waited: Duration,
}

impl Partial {
    /// Starts a block, in a block buffer if one is free to wait for the client.
    pub(super) async fn begin(
        store: &SharedStore,
        policy: PolicyIndex,
        owner: &ObjectPath,
        position: Position,
    ) -> Result<Partial, StoreError> {
        let mut partial = Partial {
            store: store.clone(),
            policy,
            owner: owner.clone(),
            position,
            direct: None,
            scratch: Vec::new(),
            pages: Vec::new(),
            tail: Vec::new(),
            len: 0,
            waited: Duration::ZERO,
        };
        if let Some(permit) = store.upload_memory.direct.try_acquire() {
            partial.enter_buffer(permit).await?;
        }
        Ok(partial)
    }

    pub(super) fn is_full(&self) -> bool {
        self.len == BLOCK_SIZE
    }

    fn flow(&self) -> Flow {
        Flow::of_bucket(self.owner.account(), self.owner.container(), ())
    }

    fn is_slow(&self) -> bool {
        self.waited >= SLOW_BLOCK
    }

    /// Takes some of the bytes and returns the rest. The block must not be full.
    pub(super) async fn push<'b>(&mut self, bytes: &'b [u8]) -> Result<&'b [u8], StoreError> {
        if self.tail.len() == PAGE {
            Box::pin(self.make_room()).await?;
        }
        let later = match &mut self.direct {
            Some(direct) => direct.block.push(bytes),
            None => {
                let room = PAGE - self.tail.len();
                let (now, later) = bytes.split_at(bytes.len().min(room));
                self.tail.reserve_exact(room);
                self.tail.extend_from_slice(now);
                later
            }
        };
        self.len += bytes.len() - later.len();
        Ok(later)
    }

    /// Waits for the client, and gives memory back if that takes long.
    pub(super) async fn wait_for<T>(&mut self, next: impl Future<Output = T>) -> Result<T, StoreError> {
        let mut next = pin!(next);
        if !self.is_slow() {
            let began = Instant::now();
            if let Ok(arrived) = timeout(SLOW_PAUSE.min(SLOW_BLOCK - self.waited), &mut next).await {
                self.waited += began.elapsed();
                return Ok(arrived);
            }
            self.waited = SLOW_BLOCK;
        }
        // The rare steps are boxed to keep the future of every PUT small.
        Box::pin(self.leave_buffer()).await?;
        if !self.pages.is_empty() {
            tokio::select! {
                biased;
                arrived = &mut next => return Ok(arrived),
                () = self.store.upload_memory.pages.contended() => {}
            }
            Box::pin(self.spill()).await?;
        }
        Ok(next.await)
    }

    /// The bytes in a block buffer, ready to be written.
    pub(super) async fn finish(mut self) -> Result<Gathered, StoreError> {
        match self.direct.take() {
            Some(direct) => Ok(direct.block),
            None => self.assemble().await,
        }
    }

    /// Empties a full `tail`.
    ///
    /// Uploads that all hold pages and all need more must not deadlock. A slow one spills its pages while it
    /// waits. A fast one also queues for a block buffer, with which it needs nothing more.
    async fn make_room(&mut self) -> Result<(), StoreError> {
        let store = self.store.clone();
        let UploadMemory { pages, direct, .. } = &store.upload_memory;
        loop {
            tokio::select! {
                biased;
                permit = pages.acquire(1) => {
                    self.pages.push(Pages { bytes: std::mem::take(&mut self.tail), _permit: permit });
                    return Ok(());
                }
                permit = direct.acquire(self.flow()), if !self.is_slow() => {
                    return self.enter_buffer(permit).await;
                }
                () = pages.contended(), if self.is_slow() && !self.pages.is_empty() => {}
            }
            Box::pin(self.spill()).await?;
        }
    }

    async fn buffer(&self) -> Result<Gathered, StoreError> {
        let buffers = &self.store.upload_memory.buffers;
        let buffer = match self.position {
            Position::First => buffers.take_small_for(self.flow()).await?,
            Position::Later => buffers.take_for(self.flow()).await?,
        };
        let is_replicated = self.store.map().codec(self.policy)?.is_none();
        Ok(Gathered { buffer, blake3: is_replicated.then(blake3::Hasher::new) })
    }

    async fn enter_buffer(&mut self, permit: FairPermit) -> Result<(), StoreError> {
        self.direct = Some(Direct { block: self.assemble().await?, _permit: permit });
        Ok(())
    }

    /// Moves the bytes out of the block buffer: to pages if they are free, otherwise to the devices.
    async fn leave_buffer(&mut self) -> Result<(), StoreError> {
        let Some(Direct { block, _permit }) = self.direct.take() else { return Ok(()) };
        let mut bytes = block.buffer.freeze();
        let pages = bytes.len() / PAGE;
        self.tail = bytes.split_off(pages * PAGE).to_vec();
        if pages == 0 {
            return Ok(());
        }
        match self.store.upload_memory.pages.try_acquire(pages) {
            Some(permit) => self.pages.push(Pages { bytes: bytes.to_vec(), _permit: permit }),
            None => self.write_scratch(*blake3::hash(&bytes).as_bytes(), bytes).await?,
        }
        Ok(())
    }

    /// Moves the pages to the devices.
    async fn spill(&mut self) -> Result<(), StoreError> {
        let mut block = self.buffer().await?;
        for pages in self.pages.drain(..) {
            block.push(&pages.bytes);
        }
        let (digest, bytes) = block.freeze();
        self.write_scratch(digest, bytes).await
    }

    #[boxed]
    async fn write_scratch(&mut self, digest: [u8; 32], bytes: Bytes) -> Result<(), StoreError> {
        let mut blocks = Blocks::new(&self.store, self.policy);
        let extent = blocks.write_only(self.owner.clone(), digest, bytes).await?;
        metrics::counter!("kodiak_upload_spilled_bytes_total").increment(extent.len);
        self.scratch.push(Scratch { extent, _blocks: blocks });
        Ok(())
    }

    /// Moves the scratch blocks, the pages and the tail into a block buffer.
    #[boxed]
    async fn assemble(&mut self) -> Result<Gathered, StoreError> {
        let mut block = self.buffer().await?;
        for scratch in std::mem::take(&mut self.scratch) {
            for piece in Pieces::new(vec![scratch.extent], 0..scratch.extent.len) {
                block.push(&self.store.read_piece(&self.owner, self.policy, piece).await?);
            }
        }
        for pages in self.pages.drain(..) {
            block.push(&pages.bytes);
        }
        block.push(&std::mem::take(&mut self.tail));
        Ok(block)
    }
}
