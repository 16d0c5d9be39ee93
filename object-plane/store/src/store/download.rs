//! Streaming an object's blocks within the memory that all downloads share.
//!
//! The budget buys speed only: large pieces and read-ahead. A download that is granted nothing continues
//! with one small piece at a time, so it never waits for another download.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, FuturesOrdered};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use kodiak_storage_api::{BLOCK_SIZE, CHECKSUM_CHUNK, DataId, Extent};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{ByteStream, StoreError};
use crate::memory::guarded;
use crate::observe::record::carry;

/// Bytes of one read of a block: large enough that the disk streams, small enough to begin at once.
const READ_PIECE: u64 = 16 * CHECKSUM_CHUNK as u64;
/// Bytes of one read without a grant: the least that can be verified.
const SMALL_PIECE: u64 = CHECKSUM_CHUNK as u64;
/// Pieces that are read before the client has taken the ones before.
pub(super) const READ_AHEAD: usize = 3;
/// The same while few downloads run, so that one of them keeps the disks and nodes of three blocks busy.
const FAR_AHEAD: usize = 12;
/// Total size of the granted pieces of all downloads.
const BUDGET: usize = 256 << 20;
/// A client is fast if it takes this many bytes within [`FAST_WINDOW`]. Socket buffers hold fewer, so a
/// client that reads nothing never qualifies.
const FAST_BYTES: usize = 8 << 20;
const FAST_WINDOW: Duration = Duration::from_secs(1);

/// The memory that all downloads share.
#[derive(Clone)]
pub(super) struct DownloadMemory {
    /// One permit for each byte.
    bytes: Arc<Semaphore>,
    total: usize,
}

impl Default for DownloadMemory {
    fn default() -> DownloadMemory {
        DownloadMemory::new(kodiak_storage_api::budget::for_transfers(BUDGET))
    }
}

impl DownloadMemory {
    fn new(total: usize) -> DownloadMemory {
        DownloadMemory { bytes: Arc::new(Semaphore::new(total)), total }
    }

    /// Reads the pieces in order. A grant lasts until the consumer drops the piece.
    pub(super) fn stream<R, F>(&self, mut pieces: Pieces, read: R) -> ByteStream
    where
        R: Fn(Piece) -> F + Send + 'static,
        F: Future<Output = Result<Bytes, StoreError>> + Send + 'static,
    {
        let (memory, mut rate, mut reads) = (self.clone(), Rate::new(), FuturesOrdered::new());
        let stream = stream::poll_fn(move |context| {
            while reads.len() < memory.depth(&pieces) && pieces.remaining() > 0 {
                let ahead = !reads.is_empty();
                // Devices round read buffers up to a power of two.
                let bytes = pieces.remaining().min(READ_PIECE).next_power_of_two();
                // A whole block takes its fragments and their concatenation.
                let wants_block = pieces.prefers_blocks && pieces.remaining() >= BLOCK_SIZE as u64;
                let block =
                    wants_block.then(|| memory.grant(2 * BLOCK_SIZE as u32, rate.is_fast(), true)).flatten();
                let granted_size = if block.is_some() { BLOCK_SIZE as u64 } else { READ_PIECE };
                let grant = block.or_else(|| memory.grant(bytes as u32, rate.is_fast(), ahead));
                if grant.is_none() && ahead {
                    break;
                }
                let size = if grant.is_some() { granted_size } else { SMALL_PIECE };
                let Some(piece) = pieces.cut(size) else { break };
                rate.count(piece.range.len());
                reads.push_back(unattended(read(piece).map_ok(|bytes| guarded(bytes, grant))));
                // Reading ahead of a cached piece gains nothing, and pushes that piece out of the CPU cache.
                if !ahead && let ready @ Poll::Ready(_) = reads.poll_next_unpin(context) {
                    return ready;
                }
            }
            reads.poll_next_unpin(context)
        });
        stream.boxed()
    }

    /// How many pieces a download may have in flight.
    fn depth(&self, pieces: &Pieces) -> usize {
        match self.total - self.bytes.available_permits() {
            _ if pieces.prefers_blocks => 2,
            used if used < self.total / 12 => FAR_AHEAD,
            _ => READ_AHEAD,
        }
    }

    /// Half of the budget is reserved for fast clients, and read-ahead stops a quarter before the limit.
    fn grant(&self, bytes: u32, fast: bool, ahead: bool) -> Option<OwnedSemaphorePermit> {
        let reserved = if fast { 0 } else { self.total / 2 } + if ahead { self.total / 4 } else { 0 };
        if self.bytes.available_permits() < reserved + bytes as usize {
            return None;
        }
        self.bytes.clone().try_acquire_many_owned(bytes).ok()
    }
}

/// Starts a read. If it has to wait, it continues in a task, which is cancelled with the returned future.
///
/// Nothing polls a download while its client is slow. A suspended read would keep its turn at a device or a peer, and
/// hold up ring changes.
pub(super) fn unattended(
    read: impl Future<Output = Result<Bytes, StoreError>> + Send + 'static,
) -> impl Future<Output = Result<Bytes, StoreError>> {
    let mut read = Box::pin(read);
    let started = read.as_mut().now_or_never().ok_or_else(|| JoinSet::from_iter([carry(read)]));
    async move {
        let result = match started {
            Ok(cached) => Some(cached),
            Err(mut task) => task.join_next().await.and_then(Result::ok),
        };
        result.ok_or_else(|| StoreError::Unavailable("a block read was aborted".into()))?
    }
}

/// Measures whether a client is fast.
struct Rate {
    window_start: Instant,
    window_bytes: usize,
    previous_window_was_fast: bool,
}

impl Rate {
    fn new() -> Rate {
        Rate { window_start: Instant::now(), window_bytes: 0, previous_window_was_fast: false }
    }

    fn count(&mut self, bytes: usize) {
        self.window_bytes += bytes;
        if self.window_bytes >= FAST_BYTES {
            let previous_window_was_fast = self.window_start.elapsed() <= FAST_WINDOW;
            *self = Rate { previous_window_was_fast, ..Rate::new() };
        }
    }

    fn is_fast(&self) -> bool {
        self.previous_window_was_fast && self.window_start.elapsed() <= FAST_WINDOW
    }
}

/// Part of one block.
#[derive(Clone)]
pub(super) struct Piece {
    pub(super) data: DataId,
    pub(super) block: u32,
    pub(super) block_len: usize,
    pub(super) range: Range<u32>,
}

/// Cuts a range of an object into pieces of blocks, one at a time: a range may have millions.
pub(super) struct Pieces {
    extents: std::vec::IntoIter<Extent>,
    extent: Option<Extent>,
    /// Where the current extent begins in the object.
    begins: u64,
    range: Range<u64>,
    prefers_blocks: bool,
}

impl Pieces {
    pub(super) fn new(extents: Vec<Extent>, range: Range<u64>) -> Pieces {
        let mut extents = extents.into_iter();
        Pieces { extent: extents.next(), extents, begins: 0, range, prefers_blocks: false }
    }

    /// Adapts a download to an erasure code. While fragments are missing, whole blocks avoid reading the others twice.
    pub(super) fn of_fragments(self, is_degraded: bool) -> Pieces {
        Pieces { prefers_blocks: is_degraded, ..self }
    }

    fn remaining(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }

    /// The next piece, of at most `size` bytes. `size` is a multiple of the checksum chunk.
    fn cut(&mut self, size: u64) -> Option<Piece> {
        let at = self.range.start;
        if at >= self.range.end {
            return None;
        }
        let mut extent = self.extent?;
        while at >= self.begins + extent.len {
            self.begins += extent.len;
            self.extent = self.extents.next();
            extent = self.extent?;
        }
        let within = at - self.begins;
        let block = within / BLOCK_SIZE as u64;
        let offset = within % BLOCK_SIZE as u64;
        // Pieces end where a checksum chunk does, so that no chunk is read twice; and with their block.
        let piece_end = at - offset % size + size;
        let block_end = self.begins + (block + 1) * BLOCK_SIZE as u64;
        let end = piece_end.min(block_end).min(self.begins + extent.len).min(self.range.end);
        self.range.start = end;
        let range = offset as u32..(offset + (end - at)) as u32;
        let block = block as u32;
        Some(Piece { data: extent.data, block, block_len: extent.block_len(block), range })
    }
}

impl Iterator for Pieces {
    type Item = Piece;

    fn next(&mut self) -> Option<Piece> {
        self.cut(READ_PIECE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_a_range_exactly_across_blocks_and_extents() {
        let block = BLOCK_SIZE as u64;
        let extents = [
            Extent { data: DataId([1; 16]), len: block + 10 },
            Extent { data: DataId([2; 16]), len: 5 },
            Extent { data: DataId([3; 16]), len: 3 * block },
        ];
        let total: u64 = extents.iter().map(|e| e.len).sum();
        for (start, end) in [(0, total), (7, 8), (block - 1, block + 12), (block + 10, block + 15)] {
            let cut: Vec<Piece> = Pieces::new(extents.to_vec(), start..end).collect();
            let covered: u64 = cut.iter().map(|p| u64::from(p.range.end - p.range.start)).sum();
            assert_eq!(covered, end - start);
            assert!(cut.iter().all(|p| p.range.end <= BLOCK_SIZE as u32 && p.range.start < p.range.end));
        }
    }

    const MIB: usize = 1 << 20;

    /// A download of zeros.
    fn download(memory: &DownloadMemory, len: usize) -> ByteStream {
        let extent = Extent { data: DataId([1; 16]), len: len as u64 };
        let read = |piece: Piece| async move { Ok(vec![0; piece.range.len()].into()) };
        memory.stream(Pieces::new(vec![extent], 0..extent.len), read)
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_downloads_leave_half_of_the_budget_to_fast_ones() {
        let memory = DownloadMemory::new(16 * MIB);
        let mut stalled = Vec::new();
        for _ in 0..100 {
            let mut stream = download(&memory, 64 * MIB);
            stalled.push((stream.next().await.unwrap().unwrap(), stream));
        }
        assert_eq!(memory.bytes.available_permits(), 8 * MIB);
        assert_eq!(stalled[99].0.len() as u64, SMALL_PIECE);

        let sizes: Vec<usize> = download(&memory, 12 * MIB).map(|piece| piece.unwrap().len()).collect().await;
        let small = vec![SMALL_PIECE as usize; FAST_BYTES / SMALL_PIECE as usize];
        assert_eq!(sizes, [small, vec![MIB; 4]].concat());

        let mut slow = download(&memory, 12 * MIB);
        while let Some(piece) = slow.next().await {
            assert_eq!(piece.unwrap().len() as u64, SMALL_PIECE);
            tokio::time::advance(FAST_WINDOW / 10).await;
        }
        drop(stalled);
        assert_eq!(memory.bytes.available_permits(), 16 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn only_reads_that_wait_cause_read_ahead() {
        for (delay, expected) in [(None, 1), (Some(Duration::from_millis(5)), FAR_AHEAD)] {
            let memory = DownloadMemory::default();
            let extent = Extent { data: DataId([1; 16]), len: 32 * MIB as u64 };
            let read = move |piece: Piece| async move {
                if let Some(delay) = delay {
                    tokio::time::sleep(delay).await;
                }
                Ok(vec![0; piece.range.len()].into())
            };
            let mut stream = memory.stream(Pieces::new(vec![extent], 0..extent.len), read);
            for _ in 0..8 {
                let _piece = stream.next().await.unwrap().unwrap();
                assert_eq!(BUDGET - memory.bytes.available_permits(), expected * MIB);
            }
        }
    }
}
