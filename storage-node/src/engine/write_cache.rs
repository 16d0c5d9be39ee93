//! Decides whether a device writes a block through the page cache.
//!
//! The copy slows an upload, and pays only if the block is read soon. Cached writes therefore spend a credit, which
//! first reads of recent blocks earn. A pipeline keeps its credit, and a backup runs out of it.

use std::collections::VecDeque;

use kodiak_storage_api::budget;

/// A block is recent until this much has been written after it. It is also the largest credit.
const WINDOW: usize = 2 << 30;
/// The credit for each byte read. A read reaches only one of three replicas.
const REWARD: usize = 3;

/// The segment and the offset of a block's data.
type Position = (u32, u64);

struct Block {
    position: Position,
    len: usize,
    unread: usize,
}

/// The recent blocks of one device, and its credit in bytes.
pub struct WriteCache {
    window: usize,
    credit: usize,
    /// In the order of the log. Only blocks of 64 KiB or more are listed.
    recent: VecDeque<Block>,
    recent_bytes: usize,
}

impl Default for WriteCache {
    fn default() -> WriteCache {
        WriteCache::new(budget::scaled(WINDOW))
    }
}

impl WriteCache {
    fn new(window: usize) -> WriteCache {
        WriteCache { window, credit: 0, recent: VecDeque::new(), recent_bytes: 0 }
    }

    /// Records a new block, and returns whether to cache it.
    pub fn admit(&mut self, position: Position, len: usize) -> bool {
        self.recent.push_back(Block { position, len, unread: len });
        self.recent_bytes += len;
        while self.recent_bytes > self.window
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.len;
        }

        let is_cached = self.credit >= len;
        self.credit = self.credit.saturating_sub(len);
        is_cached
    }

    /// Records a read of `len` bytes of a block, whether or not they were cached.
    pub fn record_read(&mut self, position: Position, len: usize) {
        let Ok(index) = self.recent.binary_search_by_key(&position, |block| block.position) else { return };
        let block = &mut self.recent[index];
        let first_read = len.min(block.unread);
        block.unread -= first_read;
        self.credit = (self.credit + REWARD * first_read).min(self.window);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes blocks of ten bytes to a segment, and counts the cached ones.
    fn write(cache: &mut WriteCache, segment: u32, blocks: u64) -> usize {
        (0..blocks).filter(|block| cache.admit((segment, *block), 10)).count()
    }

    #[test]
    fn writes_are_cached_only_while_recent_blocks_are_read() {
        let mut cache = WriteCache::new(100);
        assert_eq!(write(&mut cache, 1, 8), 0);
        for segment in 1..5 {
            (0..8).for_each(|block| cache.record_read((segment, block), 10));
            assert_eq!(write(&mut cache, segment + 1, 8), 8);
        }
        assert_eq!(write(&mut cache, 6, 1000), 2);
        assert_eq!(cache.recent.len(), 10);
    }

    #[test]
    fn old_blocks_and_repeated_reads_earn_nothing() {
        let mut cache = WriteCache::new(100);
        write(&mut cache, 1, 20);
        cache.record_read((1, 9), 10);
        (0..50).for_each(|_| cache.record_read((1, 19), 4));
        assert_eq!(write(&mut cache, 2, 20), REWARD);
    }
}
