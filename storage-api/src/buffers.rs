//! Memory of blocks on their way to the devices: in pages, so that a device takes it without a copy, bounded
//! in all, and used again, so that the kernel need not clear new pages for each block.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::fair::{FairPermit, FairSemaphore, Flow};
use crate::{BLOCK_SIZE, NodeError};

/// Bytes of all uploads together that are held in memory while their blocks are hashed and written.
const ALL: usize = 256 << 20;
/// How long an upload waits for a buffer before it is told that there is too much at once.
const PATIENCE: Duration = Duration::from_secs(30);
/// A client that takes longer to fill a buffer gives it up when there is none left for others.
const SLOW: Duration = Duration::from_secs(60);
/// Buffers that stay when nobody needs them: what a few uploads keep busy.
const IDLE: usize = 8;
/// Alignment of memory that is written past the page cache.
pub(crate) const PAGE: usize = 4096;

/// Capacity of a buffer from [`Buffers::take_small`] before it grows. Fits 1 MiB of encrypted data.
const SMALL: usize = (1 << 20) + PAGE;

type Idle = Arc<Mutex<Spares>>;

/// Unused memory. Spare and used buffers together never exceed the budget.
#[derive(Default)]
struct Spares {
    /// The most recently used comes last.
    list: Vec<Vec<u8>>,
    in_use: usize,
}

impl Spares {
    /// Frees the oldest spares beyond the limit. Under load, buffers return in bursts and are needed again at once.
    fn trim(&mut self) {
        let limit = (IDLE + 4 * self.in_use).min(Buffers::count().saturating_sub(self.in_use));
        self.list.drain(..self.list.len().saturating_sub(limit));
    }
}

/// The buffers of a part of the program: of its uploads, or of the blocks that other machines send.
pub struct Buffers {
    room: FairSemaphore,
    idle: Idle,
}

/// Room for one block.
pub struct Buffer {
    memory: Vec<u8>,
    begin: usize,
    len: usize,
    idle: Idle,
    taken: Instant,
    room: FairPermit,
}

impl Default for Buffers {
    fn default() -> Buffers {
        Buffers { room: FairSemaphore::new(Buffers::count()), idle: Idle::default() }
    }
}

impl Buffers {
    /// The number of buffers under this process's memory limit.
    pub fn count() -> usize {
        crate::budget::for_transfers(ALL / BLOCK_SIZE).max(IDLE)
    }

    /// An empty buffer; waits while all are in use, and if that takes long: [`NodeError::Overloaded`].
    pub async fn take(&self) -> Result<Buffer, NodeError> {
        self.take_for(Flow::default()).await
    }

    /// Like [`Buffers::take`], for data that may be much shorter than a block. Growing past 1 MiB costs a copy.
    pub async fn take_small(&self) -> Result<Buffer, NodeError> {
        self.take_small_for(Flow::default()).await
    }

    /// Like [`Buffers::take`]. While all buffers are in use, the flows take turns.
    pub async fn take_for(&self, flow: Flow) -> Result<Buffer, NodeError> {
        self.take_with(flow, BLOCK_SIZE).await
    }

    /// Like [`Buffers::take_small`]. While all buffers are in use, the flows take turns.
    pub async fn take_small_for(&self, flow: Flow) -> Result<Buffer, NodeError> {
        self.take_with(flow, SMALL).await
    }

    #[cfg(feature = "remote")]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.room.available_permits() == 0
    }

    async fn take_with(&self, flow: Flow, capacity: usize) -> Result<Buffer, NodeError> {
        let room = tokio::time::timeout(PATIENCE, self.room.acquire(flow)).await;
        let Ok(room) = room else { return Err(NodeError::Overloaded) };
        let memory = memory_for(&self.idle, capacity);
        let begin = memory.as_ptr().align_offset(PAGE);
        Ok(Buffer { memory, begin, len: 0, idle: self.idle.clone(), taken: Instant::now(), room })
    }
}

/// The most recently used memory of this capacity, or new memory.
fn memory_for(idle: &Idle, capacity: usize) -> Vec<u8> {
    let reused = {
        let mut spares = idle.lock();
        let found = spares.list.iter().rposition(|memory| memory.len() == capacity + PAGE);
        let reused = found.map(|index| spares.list.remove(index));
        spares.in_use += 1;
        spares.trim();
        reused
    };
    reused.unwrap_or_else(|| vec![0; capacity + PAGE])
}

impl Buffer {
    /// Copies what fits; the rest comes back.
    pub fn push<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let (now, later) = bytes.split_at(bytes.len().min(BLOCK_SIZE - self.len));
        if self.len + now.len() > self.memory.len() - PAGE {
            self.grow();
        }
        let at = self.begin + self.len;
        self.memory[at..at + now.len()].copy_from_slice(now);
        self.len += now.len();
        later
    }

    fn grow(&mut self) {
        let mut memory = memory_for(&self.idle, BLOCK_SIZE);
        let begin = memory.as_ptr().align_offset(PAGE);
        memory[begin..begin + self.len].copy_from_slice(self.as_ref());
        self.release();
        (self.memory, self.begin) = (memory, begin);
    }

    fn release(&mut self) {
        let mut spares = self.idle.lock();
        spares.list.push(std::mem::take(&mut self.memory));
        spares.in_use -= 1;
        spares.trim();
    }

    /// Whether nothing more fits.
    pub fn is_full(&self) -> bool {
        self.len == BLOCK_SIZE
    }

    /// Whether it has been filling for too long while others wait.
    pub fn is_overdue(&self) -> bool {
        self.room.is_semaphore_exhausted() && self.taken.elapsed() > SLOW
    }

    /// Its content; the memory comes back when the last clone is dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[self.begin..self.begin + self.len]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_buffer_is_page_aligned_holds_a_block_and_is_used_again() {
        let buffers = Buffers::default();
        let mut buffer = buffers.take().await.expect("room");
        let bytes = vec![7; BLOCK_SIZE - 1];
        assert!(buffer.push(&bytes).is_empty() && !buffer.is_full());
        assert_eq!(buffer.push(&[1, 2, 3]), [2, 3]);
        assert!(buffer.is_full());
        let content = buffer.freeze();
        assert!(content.as_ptr().addr().is_multiple_of(PAGE));
        assert_eq!((content.len(), content[BLOCK_SIZE - 1]), (BLOCK_SIZE, 1));
        drop(content);
        assert_eq!(buffers.idle.lock().list.len(), 1);
        assert_eq!(buffers.room.available_permits(), ALL / BLOCK_SIZE);
    }

    #[tokio::test]
    async fn spare_buffers_are_kept_during_a_burst_and_freed_after_it() {
        let buffers = Buffers::default();
        let mut taken = Vec::new();
        for _ in 0..24 {
            taken.push(buffers.take().await.expect("room"));
        }
        taken.truncate(4);
        assert_eq!(buffers.idle.lock().list.len(), 20);
        taken.clear();
        assert_eq!(buffers.idle.lock().list.len(), IDLE);
    }

    #[tokio::test]
    async fn a_small_buffer_grows_to_a_block_and_keeps_its_contents() {
        let buffers = Buffers::default();
        let bytes: Vec<u8> = (0..BLOCK_SIZE + 1).map(|at| (at % 251) as u8).collect();
        let mut buffer = buffers.take_small().await.expect("room");
        assert!(buffer.push(&bytes[..SMALL]).is_empty());
        assert_eq!(buffer.memory.len(), SMALL + PAGE);
        assert_eq!(buffer.push(&bytes[SMALL..]), &bytes[BLOCK_SIZE..]);
        let content = buffer.freeze();
        assert!(content.as_ptr().addr().is_multiple_of(PAGE));
        assert!(content == bytes[..BLOCK_SIZE]);
    }
}
