//! Reusable buffers for reads from devices and from other nodes.
//!
//! A new buffer has to be zeroed, and a large one is also faulted in page by page. Together that costs more than the
//! read. Pooled buffers are page-aligned, as direct I/O requires.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::BLOCK_SIZE;
use crate::buffers::PAGE;

/// The smallest size class. Reads of up to half of it use the allocator.
const SMALLEST: usize = 32 << 10;
/// Each class is twice as large as the previous one, up to a block.
const CLASSES: usize = (BLOCK_SIZE / SMALLEST).ilog2() as usize + 1;
/// The total size of the buffers that are kept while unused.
const MAX_IDLE_BYTES: usize = 24 << 20;

/// The pool of this process.
pub static POOL: Pool = Pool::new();

/// Unused buffers by size class.
#[non_exhaustive]
pub struct Pool(Mutex<Idle>);

struct Idle {
    /// Stacks, so that the next buffer is the one most likely to be in the CPU cache.
    classes: [Vec<Vec<u8>>; CLASSES],
    bytes: usize,
    /// For each class, the number of buffers that have been unused since the last [`Pool::trim`].
    unneeded: [usize; CLASSES],
}

/// Memory for one read. It holds old data until it is filled.
#[non_exhaustive]
pub struct ReadBuffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
    home: Option<Home>,
}

struct Home {
    pool: &'static Pool,
    class: usize,
}

impl Pool {
    const fn new() -> Pool {
        Pool(Mutex::new(Idle { classes: [const { Vec::new() }; CLASSES], bytes: 0, unneeded: [0; CLASSES] }))
    }

    /// A buffer of `len` bytes. It is page-aligned if `len` is above 16 KiB and at most a block.
    pub fn take(&'static self, len: usize) -> ReadBuffer {
        if len <= SMALLEST / 2 || len > BLOCK_SIZE {
            return ReadBuffer { memory: vec![0; len], start: 0, len, home: None };
        }
        // The spare page lets a record with 64 KiB of data and its header stay in the class of 64 KiB.
        let class = (len - PAGE).div_ceil(SMALLEST).next_power_of_two().ilog2() as usize;
        let reused = {
            let mut idle = self.0.lock();
            idle.unneeded[class] = idle.unneeded[class].min(idle.classes[class].len().saturating_sub(1));
            idle.classes[class].pop().inspect(|memory| idle.bytes -= memory.len())
        };
        let memory = reused.unwrap_or_else(|| vec![0; (SMALLEST << class) + 2 * PAGE]);
        let start = memory.as_ptr().align_offset(PAGE);
        ReadBuffer { memory, start, len, home: Some(Home { pool: self, class }) }
    }

    /// Frees the buffers that were not used since the previous call.
    pub fn trim(&self) {
        let mut freed = Vec::new();
        let mut idle = self.0.lock();
        for class in 0..CLASSES {
            let unneeded = idle.unneeded[class];
            freed.extend(idle.classes[class].drain(..unneeded));
            idle.unneeded[class] = idle.classes[class].len();
        }
        idle.bytes -= freed.iter().map(Vec::len).sum::<usize>();
    }
}

impl ReadBuffer {
    /// The contents. The memory returns to the pool when the last clone is dropped.
    pub fn freeze(mut self) -> Bytes {
        match self.home {
            Some(_) => Bytes::from_owner(self),
            None => std::mem::take(&mut self.memory).into(),
        }
    }
}

impl Deref for ReadBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for ReadBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let Some(Home { pool, class }) = self.home else { return };
        let mut idle = pool.0.lock();
        if idle.bytes + self.memory.len()
            <= crate::budget::for_transfers(MAX_IDLE_BYTES).max(MAX_IDLE_BYTES / 3)
        {
            idle.bytes += self.memory.len();
            idle.classes[class].push(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_have_the_requested_length_and_large_ones_are_aligned() {
        static POOL: Pool = Pool::new();
        let edges = (0..CLASSES).flat_map(|class| [0, PAGE, PAGE + 1].map(|more| (SMALLEST << class) + more));
        for len in edges.chain([0, 1, SMALLEST / 2, SMALLEST / 2 + 1]) {
            let bytes = POOL.take(len).freeze();
            assert_eq!(bytes.len(), len);
            if len > SMALLEST / 2 && len <= BLOCK_SIZE {
                assert!(bytes.as_ptr().addr().is_multiple_of(PAGE), "{len}");
            }
        }
    }

    #[test]
    fn a_buffer_is_reused_only_after_its_last_slice_is_dropped() {
        static POOL: Pool = Pool::new();
        let slice = POOL.take(1 << 20).freeze().slice(..10);
        let (address, other) = (slice.as_ptr(), POOL.take(1 << 20));
        assert_ne!(other.as_ptr(), address);
        drop(slice);
        assert_eq!(POOL.take(1 << 20).as_ptr(), address);
    }

    #[test]
    fn idle_memory_is_bounded_and_freed_when_reads_stop() {
        static POOL: Pool = Pool::new();
        drop((0..40).map(|_| POOL.take(1 << 20)).collect::<Vec<_>>());
        POOL.trim();
        assert!((MAX_IDLE_BYTES / 2..=MAX_IDLE_BYTES).contains(&POOL.0.lock().bytes));
        drop(POOL.take(1 << 20));
        POOL.trim();
        assert_eq!(POOL.0.lock().bytes, (1 << 20) + 2 * PAGE);
        POOL.trim();
        assert_eq!(POOL.0.lock().bytes, 0);
    }
}
