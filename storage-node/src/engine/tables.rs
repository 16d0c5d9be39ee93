//! The layout of RocksDB's table files, and the cache of their blocks.
//!
//! RocksDB splits the cache into shards, and drops a block that is larger than its shard after each use. A whole
//! table's Bloom filter can have megabytes, which every lookup would then read from the file.

use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DataBlockIndexType, LruCacheOptions};

/// Holds the unpartitioned filters of tables that release 54fd64a wrote, until compaction replaces those tables.
const MIN_SHARD_BYTES: usize = 16 << 20;
/// RocksDB's own limit when it chooses the shard count.
const MAX_SHARD_BITS: u8 = 6;

/// A block cache of `bytes`.
pub fn cache(bytes: usize) -> Cache {
    let shard_bits = (1..=MAX_SHARD_BITS).rfind(|bits| bytes >> bits >= MIN_SHARD_BYTES).unwrap_or(0);
    let mut options = LruCacheOptions::default();
    options.set_capacity(bytes);
    options.set_num_shard_bits(shard_bits.into());
    Cache::new_lru_cache_opts(&options)
}

/// Filters and block indexes are split into 4 KiB partitions, so a cache miss is one small read at any table size.
pub fn options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);
    table.set_format_version(5);
    table
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options, WriteBatch};

    use super::*;

    const LOOKUPS: u32 = 200;

    fn bytes_read_by_this_thread() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    }

    /// Stores `keys` even numbers below level 0, where nothing is pinned, and then looks up odd ones.
    fn bytes_read_per_lookup(table: &BlockBasedOptions, keys: u32) -> u64 {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_block_based_table_factory(table);
        let db = DB::open(&options, folder.path()).unwrap();
        let mut batch = WriteBatch::default();
        (0..keys).for_each(|number| batch.put((2 * number).to_be_bytes(), []));
        db.write(batch).unwrap();
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        drop(db);
        let db = DB::open(&options, folder.path()).unwrap();
        let before = bytes_read_by_this_thread();
        for number in 0..LOOKUPS {
            assert_eq!(db.get((2 * number * (keys / LOOKUPS) + 1).to_be_bytes()).unwrap(), None);
        }
        (bytes_read_by_this_thread() - before) / u64::from(LOOKUPS)
    }

    #[test]
    fn a_lookup_reads_little_when_the_filters_exceed_the_cache() {
        let read = bytes_read_per_lookup(&options(&cache(64 << 10)), 100_000);
        assert!(read < 16 << 10, "{read} bytes");
    }

    #[test]
    fn an_unpartitioned_filter_stays_in_the_cache() {
        // The filter has 625 kB. RocksDB would split this cache into shards of 512 KiB.
        let mut table = options(&cache(4 << 20));
        table.set_partition_filters(false);
        let read = bytes_read_per_lookup(&table, 500_000);
        assert!(read < 16 << 10, "{read} bytes");
    }
}
