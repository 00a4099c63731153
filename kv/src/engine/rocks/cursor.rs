//! Scans a range of a snapshot.
//!
//! An open RocksDB iterator keeps every file that compactions replace, so a long scan could double a column family's
//! size on disk. A cursor therefore replaces its iterator at intervals. The snapshot keeps the scan consistent.
//!
//! A reclaim drops events even from a snapshot, so a reader of events must check for a compaction after its scan.

use std::ops::ControlFlow;

use rocksdb::DBRawIteratorWithThreadMode;

use super::db::{DB, failed};
use crate::engine::Family;

pub(super) type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, DB>;

/// A cursor over the records of a range.
pub(super) struct Cursor<'a, F> {
    family: Family,
    open: F,
    /// The current iterator, or `None` after the last record.
    rows: Option<RawIterator<'a>>,
    /// The key to seek to on the first call.
    from: Option<&'a [u8]>,
    /// Number of bytes that `rows` has returned.
    read_bytes: usize,
    step_bytes: usize,
}

impl<'a, F: Fn() -> RawIterator<'a>> Cursor<'a, F> {
    /// Creates a cursor that starts at `from`, or an empty one for `None`. It calls `open` again every `step_bytes`.
    pub(super) fn new(family: Family, from: Option<&'a [u8]>, step_bytes: usize, open: F) -> Self {
        Self {
            family,
            rows: from.map(|_| open()),
            open,
            from,
            read_bytes: 0,
            step_bytes,
        }
    }

    pub(super) fn visit(mut self, mut see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        while self.next().is_some_and(|(key, row)| see(key, row).is_continue()) {}
    }

    pub(super) fn next(&mut self) -> Option<(&[u8], &[u8])> {
        let rows = self.rows.as_mut()?;
        match self.from.take() {
            Some(from) => rows.seek(from),
            None => rows.next(),
        }
        if self.read_bytes >= self.step_bytes
            && let Some(key) = rows.key()
        {
            let mut renewed = (self.open)();
            renewed.seek(key);
            (*rows, self.read_bytes) = (renewed, 0);
        }
        if !rows.valid() {
            rows.status()
                .unwrap_or_else(|error| failed(format_args!("reading {}", self.family.name()), &error));
            self.rows = None;
        }
        let (key, row) = self.rows.as_ref()?.item()?;
        self.read_bytes += key.len() + row.len();
        Some((key, row))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::engine::{
        Batch, Engine, Rows, Snapshot,
        rocks::{RocksEngine, RocksOptions, RocksSnapshot, column},
    };

    const FILE_BYTES: u64 = 128 << 10;
    const KEYS: u64 = 2_000;

    /// Returns 1,000 incompressible bytes.
    fn noise(seed: u64) -> bytes::Bytes {
        let word = |word| xxhash_rust::xxh3::xxh3_64_with_seed(&[word], seed).to_le_bytes();
        (0..125).flat_map(word).collect()
    }

    /// Returns an engine with 16 files of rows in `family`.
    fn engine_to_scan(path: &Path, family: Family) -> RocksEngine {
        let options = RocksOptions {
            file_bytes: FILE_BYTES,
            ..RocksOptions::default()
        };
        let engine = RocksEngine::open(path, &options).unwrap();
        let mut batch = Batch::default();
        for key in 0..KEYS {
            batch.put(family, key.to_be_bytes().to_vec().into(), noise(key));
        }
        engine.write(&batch);
        engine.purge(family, &[]);
        engine
    }

    fn has_pinned_files(engine: &RocksEngine, family: Family) -> bool {
        engine.property(family, "rocksdb.total-sst-files-size") > engine.property(family, "rocksdb.live-sst-files-size")
    }

    #[test]
    fn long_scan_releases_replaced_files_and_still_reads_its_snapshot() {
        type Scan = fn(&RocksSnapshot, &mut dyn FnMut(&[u8]) -> ControlFlow<()>);
        const END: &[u8] = &(KEYS - 100).to_be_bytes();
        let scans: [(u64, Scan); 4] = [
            (0, |rows, see| rows.visit_once(Family::Cur, &[], |key, _| see(key))),
            (100, |rows, see| {
                rows.visit(Family::Cur, &[], Some(END), |key, _| see(key));
            }),
            (100, |rows, see| {
                _ = rows.scan(Family::Cur, &[], Some(END)).try_for_each(|row| see(&row.0));
            }),
            (0, |rows, see| {
                _ = rows.keys(Family::Cur, &[], None).try_for_each(|key| see(&key));
            }),
        ];
        for (keys_after_end, scan) in scans {
            let directory = tempfile::tempdir().unwrap();
            let engine = engine_to_scan(directory.path(), Family::Cur);
            let (cur, mut seen, mut pinned_during) = (column(&engine.db, Family::Cur), 0_u64, 0);
            scan(&engine.snapshot(), &mut |key| {
                assert_eq!(key, seen.to_be_bytes());
                if seen == 0 {
                    for key in (0..KEYS).map(u64::to_be_bytes) {
                        engine.db.delete_cf(&cur, key).unwrap();
                        engine.db.put_cf(&cur, [&key[..], b"new"].concat(), "v").unwrap();
                    }
                    engine.purge(Family::Cur, &[]);
                }
                seen += 1;
                pinned_during += u64::from(has_pinned_files(&engine, Family::Cur));
                ControlFlow::Continue(())
            });
            assert_eq!(seen, KEYS - keys_after_end);
            assert!((1..50).contains(&pinned_during), "pinned during {pinned_during} rows");
        }
    }

    #[test]
    fn scan_releases_reclaimed_events_at_its_next_step_or_its_end() {
        for first in [0, KEYS - 1] {
            let directory = tempfile::tempdir().unwrap();
            let engine = engine_to_scan(directory.path(), Family::Ev);
            let (snapshot, from) = (engine.snapshot(), first.to_be_bytes());
            let mut events = snapshot.keys(Family::Ev, &from, None);
            assert!(events.next().is_some());
            let _files = engine.reclaim(Family::Ev, &(KEYS / 2).to_be_bytes());
            assert!(has_pinned_files(&engine, Family::Ev));
            events.nth(50);
            assert!(!has_pinned_files(&engine, Family::Ev));
        }
    }
}
