//! Chooses the kind of block cache.
//!
//! RocksDB's clock cache needs no locks, but it gives up an eviction after it has seen 30 pinned entries, and then
//! exceeds its size. The C API cannot change that limit. Every file of `cur` pins an index and a filter, and small
//! memtables make many files. A scan of large rows can then add tens of megabytes, which a small memory budget cannot
//! spare. A small cache is therefore an LRU cache, which always evicts.

use rocksdb::{Cache, LruCacheOptions};

/// Size from which RocksDB divides a clock cache into shards.
const CLOCK_BYTES_MIN: usize = 64 << 20;

/// Returns a cache of `bytes` for column families that pin blocks in it.
pub(super) fn with_pinned_blocks(bytes: usize) -> Cache {
    if bytes >= CLOCK_BYTES_MIN {
        return Cache::new_hyper_clock_cache(bytes, 0);
    }
    let mut options = LruCacheOptions::default();
    options.set_capacity(bytes);
    // One shard, because a large filter or row would exceed the share of one of several.
    options.set_num_shard_bits(0);
    Cache::new_lru_cache_opts(&options)
}

#[cfg(test)]
mod tests {
    use crate::engine::{
        Batch, Engine, Family, Rows,
        rocks::{RocksEngine, RocksOptions},
    };

    /// Rows are this large if they have a large key, or a value that was written before values were stored out of line.
    #[test]
    fn large_rows_among_many_files_do_not_overfill_a_small_cache() {
        const CACHE_BYTES: usize = 4 << 20;
        const FILES: u16 = 400;
        let directory = tempfile::tempdir().unwrap();
        let options = RocksOptions {
            block_cache_bytes: CACHE_BYTES,
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        // Files that do not overlap are never merged.
        for file in 0..FILES {
            let bytes = if file >= FILES - 40 { 1 << 20 } else { 10 };
            let mut batch = Batch::default();
            batch.put(Family::Cur, file.to_be_bytes().to_vec().into(), vec![7; bytes].into());
            engine.write(&batch);
            engine.flush();
        }

        assert_eq!(
            engine.snapshot().keys(Family::Cur, &[], None).count(),
            usize::from(FILES)
        );
        let used = engine.property(Family::Cur, "rocksdb.block-cache-usage");
        assert!(used <= CACHE_BYTES as u64, "the cache holds {used} bytes");
    }
}
