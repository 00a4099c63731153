//! Bounds the size of the live keys and their inline values from RocksDB's statistics, without a scan.

use super::{RocksEngine, db::column};
use crate::engine::Family;

/// Size of the sequence number and type that RocksDB appends to each key.
const KEY_SUFFIX_BYTES: u64 = 8;

impl RocksEngine {
    /// Returns upper bounds for the uncompressed bytes of the keys and of the rows in `cur`. Both include obsolete
    /// versions and the whole memtables. Takes time in proportion to the number of files.
    pub fn latest_row_bytes(&self) -> Option<(u64, u64)> {
        let cur = column(&self.db, Family::Cur);
        let property = |name: &str| self.db.property_value_cf(&cur, name).ok().flatten();
        // The memtables come first, so that a concurrent flush cannot hide rows.
        let unflushed: u64 = property("rocksdb.cur-size-all-mem-tables")?.parse().ok()?;
        let tables = property("rocksdb.aggregated-table-properties")?;
        let sum =
            |name: &str| -> Option<u64> { tables.split("; ").find_map(|sum| sum.strip_prefix(name)?.parse().ok()) };
        let keys = sum("raw key size=")?.saturating_sub(KEY_SUFFIX_BYTES * sum("# entries=")?);
        Some((keys + unflushed, sum("raw value size=")? + unflushed))
    }
}
