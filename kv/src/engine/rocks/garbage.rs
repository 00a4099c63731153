//! Finds the garbage that RocksDB's own compactions leave in SST files, and rewrites those files.
//!
//! RocksDB compacts a level when it grows. On a quiet store it therefore keeps tombstones in the last level, large rows
//! that small ones have replaced, versions that a snapshot once needed, and the events that `reclaim` could not drop.
//!
//! Garbage appears only with a new file or a reclaim. Each file is inspected once after that: a scan compares the live
//! rows in its key range with the bytes on disk. The inspection waits until no snapshot is older than the file, because
//! a rewrite would have to keep what that snapshot sees. RocksDB splits a rewrite into compactions of the usual size.

use std::cmp::Reverse;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, Range, ReadOptions};

use super::{
    Family, RocksEngine,
    collector::{Inspection, UNPOISONED},
    column, columns,
};
use crate::format::large_values::INLINE_BYTES_MAX;

/// Minimum garbage that is worth the fsyncs of a rewrite.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// Bytes of garbage that a tombstone counts as. It is small on disk, but every scan of its range has to skip it.
const TOMBSTONE_BYTES: u64 = 4 << 10;
/// Bytes that an SST file adds to a row: lengths, sequence number, filter and index.
const ROW_OVERHEAD_BYTES: usize = 16;

impl RocksEngine {
    /// Inspects one file, and rewrites its key range if at least `garbage_ratio_min` (above 0, up to 1) of that is
    /// garbage. With no file left, continues with [`Self::rewrite_values`]. Returns false if there is nothing to do now.
    /// Call it periodically from a thread that may block. Only flushed changes count.
    pub fn collect_garbage(&self, garbage_ratio_min: f64) -> bool {
        !self.has_pinned_files() && (self.collect_table(garbage_ratio_min) || self.rewrite_values(garbage_ratio_min))
    }

    /// Returns whether an iterator keeps files that a rewrite has replaced. Further rewrites would then only use up the free
    /// space.
    pub(super) fn has_pinned_files(&self) -> bool {
        columns(&self.db).any(|(family, _)| {
            self.property(family, "rocksdb.total-sst-files-size") > self.property(family, "rocksdb.live-sst-files-size")
        })
    }

    fn collect_table(&self, garbage_ratio_min: f64) -> bool {
        let mut known = self.collector.files.lock().expect(UNPOISONED);
        let reclaimed = self.collector.reclaimed.read().expect(UNPOISONED).clone();
        let key_of = |file: &LiveFile| {
            let has_obsolete = file.column_family_name == Family::Ev.name() && Span::of(file).first <= &reclaimed[..];
            (file.name.clone(), has_obsolete.then(|| reclaimed.clone()))
        };
        let files = self.live_files();
        let inspection = |garbage_ratio| Inspection {
            sequence: self.db.latest_sequence_number(),
            garbage_ratio,
        };
        let with_inspection = |key| known.remove_entry(&key).unwrap_or((key, inspection(1.0)));
        *known = files.iter().map(key_of).map(with_inspection).collect();

        let oldest_snapshot = self.oldest_snapshot();
        let due = files.iter().filter(|file| {
            let found = known[&key_of(file)];
            found.garbage_ratio >= garbage_ratio_min && found.sequence <= oldest_snapshot
        });
        let likeliest = due.max_by_key(|file| (file.num_deletions, key_of(file).1, Reverse(file.level)));
        let Some(file) = likeliest else { return false };

        // A rewrite includes the whole of each file below.
        let below = Span::of(file).files(&files).filter(|other| other.level >= file.level);
        let span = below.map(Span::of).fold(Span::of(file), Span::union);
        let garbage_ratio = self.garbage_ratio(file, span, &files, garbage_ratio_min);
        if garbage_ratio < garbage_ratio_min {
            known.insert(key_of(file), inspection(garbage_ratio));
            return true;
        }
        self.rewrite(span.family, Some(span.first), Some(span.last));
        known.insert(key_of(file), inspection(0.0));
        // If no snapshot can have kept anything, the output is clean. A wrong estimate thus causes only one rewrite.
        if self.db.latest_sequence_number() <= oldest_snapshot {
            for output in span.files(&self.live_files()) {
                known.entry(key_of(output)).or_insert(inspection(0.0));
            }
        }
        true
    }

    /// Estimates the share of garbage in `span`, the range around `file`. Reads no rows if the files' metadata shows on
    /// which side of `ratio_min` it is.
    fn garbage_ratio(&self, file: &LiveFile, span: Span<'_>, files: &[LiveFile], ratio_min: f64) -> f64 {
        // RocksDB loads the row counts of only 20 new files at a time, and reports 0 for the others.
        let is_uncounted = file.num_entries == 0;
        let reclaimed = self.collector.reclaimed.read().expect(UNPOISONED).clone();
        let (first_live, tombstone_bytes) = match span.family {
            // These files hold only keys, and each tombstone may free a large value.
            Family::Val => return f64::from(file.num_deletions > 0 || is_uncounted),
            // Scans of events start after the deleted ones.
            Family::Ev => (span.first.max(&reclaimed[..]), 0),
            _ => (span.first, file.num_deletions * TOMBSTONE_BYTES),
        };
        let end = [span.last, &[0]].concat();
        let range = [Range::new(span.first, &end)];
        let disk_bytes = self.db.get_approximate_sizes_cf(&column(&self.db, span.family), &range)[0];
        let ratio = |bytes: u64| bytes.saturating_sub(GARBAGE_BYTES_MIN) as f64 / disk_bytes.max(1) as f64;
        if ratio(tombstone_bytes) >= ratio_min {
            return 1.0;
        }
        // Each row replaces about one older row. Earlier releases also stored some large values inline.
        let row_bytes = span
            .files(files)
            .filter_map(|other| (other.size as u64).checked_div(other.num_entries));
        let row_bytes_max = row_bytes.fold(INLINE_BYTES_MAX as u64, u64::max);
        let upper = span.files(files).filter(|other| other.level <= file.level);
        let ratio_max = ratio(upper.map(|other| other.num_entries * row_bytes_max).sum());
        if ratio_max < ratio_min && !is_uncounted {
            return ratio_max;
        }
        // The scrub reports unreadable files.
        let live_bytes = self.live_bytes(span.family, first_live, &end).unwrap_or(disk_bytes);
        ratio(disk_bytes.saturating_sub(live_bytes))
    }

    /// Returns the uncompressed size of the rows with `from <= key < to`.
    fn live_bytes(&self, family: Family, from: &[u8], to: &[u8]) -> Result<u64, rocksdb::Error> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound(to);
        let mut rows = self.db.raw_iterator_cf_opt(&column(&self.db, family), options);
        rows.seek(from.min(to));
        let mut bytes = 0;
        while let Some((key, value)) = rows.item() {
            bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
            rows.next();
        }
        rows.status().map(|()| bytes as u64)
    }

    /// Compacts the keys from `first` to `last` through all levels, including the last one.
    pub(super) fn rewrite(&self, family: Family, first: Option<&[u8]>, last: Option<&[u8]>) {
        // The next write reports the error.
        if self.check_running().is_err() {
            return;
        }
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        // RocksDB may begin with a flush. The gate opens once the driver sees that the writes are durable, so that cached
        // reads do not miss for the whole compaction.
        let is_unflushed = |family| self.property(family, "rocksdb.num-entries-active-mem-table") > 0;
        if Family::ALL.into_iter().any(is_unflushed) {
            self.flush_gate.expect_automatic();
        }
        self.db
            .compact_range_cf_opt(&column(&self.db, family), first, last, &options);
        self.update_flush_gate();
    }

    /// Returns the sequence number of the oldest snapshot, or of the one that would be taken now.
    fn oldest_snapshot(&self) -> u64 {
        let _now = self.db.snapshot();
        self.property(Family::Cur, "rocksdb.oldest-snapshot-sequence")
    }
}

/// An inclusive range of keys in one column family.
#[derive(Clone, Copy)]
pub(super) struct Span<'a> {
    pub(super) family: Family,
    pub(super) first: &'a [u8],
    last: &'a [u8],
}

impl<'a> Span<'a> {
    pub(super) fn of(file: &'a LiveFile) -> Self {
        let family = Family::ALL
            .into_iter()
            .find(|family| family.name() == file.column_family_name);
        Self {
            family: family.expect("the default column family is empty"),
            first: file.start_key.as_deref().unwrap_or_default(),
            last: file.end_key.as_deref().unwrap_or_default(),
        }
    }

    fn union(self, other: Self) -> Self {
        let (first, last) = (self.first.min(other.first), self.last.max(other.last));
        Self { first, last, ..self }
    }

    /// Returns those of `files` that overlap this range.
    fn files(self, files: &'a [LiveFile]) -> impl Iterator<Item = &'a LiveFile> {
        files.iter().filter(move |file| {
            let other = Span::of(file);
            other.family == self.family && other.first <= self.last && self.first <= other.last
        })
    }
}
