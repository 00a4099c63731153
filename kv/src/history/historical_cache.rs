//! The historical-read cache. It speeds up repeated reads at one revision, such as the pages of a list.
//!
//! | cached | content | avoids |
//! |---|---|---|
//! | `RecordLocations` | for keys changed since the revision, the event with their record | following every change |
//! | `PageRemainder` | the number of keys after a page | counting them again for the next page |
//!
//! Entries never go stale, because later writes cannot alter which change of a key was the first after a given
//! revision. The cache is only an optimization: on a miss, the reader follows the events (`event_chain`).

#![allow(
    clippy::disallowed_types,
    reason = "readers share short locks; a range's lock is held during a scan whose result all waiters need. \
              The hash map is never iterated, so its order does not matter"
)]

use crate::{
    auth::KeyRanges,
    engine::{Family, Rows, Snapshot},
    format::{
        event::{Before, EventRef},
        layout,
        record::Revision,
    },
    history::revision_pointers::RevisionPointers,
    options::StoreOptions,
};
use bytes::Bytes;
use std::{
    collections::{HashMap, VecDeque},
    ops::ControlFlow,
    sync::{
        Arc, Mutex, MutexGuard, RwLock,
        atomic::{AtomicI64, AtomicUsize, Ordering},
    },
};

/// Cost of one point lookup, as the number of events that a scan reads in the same time. A lookup often reads a whole
/// block for a single event.
pub(crate) const EVENTS_PER_LOOKUP: i64 = 32;
/// Cost of caching one key, as the number of events that a scan reads in the same time.
const EVENTS_PER_INSERT: i64 = 4;
/// Approximate memory per cached key.
const LOCATION_BYTES: usize = 128;
/// Maximum number of cached ranges, and of cached page counts.
const ENTRIES_MAX: usize = 64;
/// Maximum combined length of the `from` and `to` keys of a cached `PageRemainder`.
const KEY_BYTES_MAX: usize = 4 << 10;

/// The historical-read cache and the previous-revision pointers, which all readers of a store share.
#[derive(Debug)]
pub struct HistoricalCache {
    /// Maximum number of cached keys over all ranges.
    keys_max: usize,
    entries: Mutex<Entries>,
    /// Previous-revision pointers. Only the writer adds to them.
    pub(crate) pointers: RevisionPointers,
}

/// The cache entries, least recently used first.
#[derive(Debug, Default)]
struct Entries {
    locations: VecDeque<Arc<RecordLocations>>,
    remainders: VecDeque<PageRemainder>,
}

/// The number of live keys that remain in a range after one page of a paginated read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PageRemainder {
    /// The revision at which the keys were counted.
    pub(crate) revision: i64,
    /// First key of the counted range. No live key lies between the page's last key and this key.
    pub(crate) from: Bytes,
    /// The end of the whole range.
    pub(crate) to: Option<Bytes>,
    pub(crate) keys: i64,
}

impl HistoricalCache {
    /// Creates a cache whose record locations use about `bytes_max` bytes at most.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            keys_max: bytes_max / LOCATION_BYTES,
            entries: Mutex::default(),
            pointers: RevisionPointers::default(),
        }
    }

    /// Returns the cache entry that covers a range at a revision, and creates it if necessary.
    pub(crate) fn locations(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Arc<RecordLocations> {
        let mut entries = self.lock();
        let existing = entries
            .locations
            .iter()
            .position(|locations| locations.covers(revision, from, to));
        let locations = existing.and_then(|existing| entries.locations.remove(existing));
        let locations = locations.unwrap_or_else(|| Arc::new(RecordLocations::new(revision, from, to, self.keys_max)));
        let mut key_count: usize = entries.locations.iter().map(|locations| locations.key_count()).sum();
        while entries.locations.len() >= ENTRIES_MAX || key_count + locations.key_count() > self.keys_max {
            let Some(oldest) = entries.locations.pop_front() else {
                break;
            };
            key_count -= oldest.key_count();
        }
        entries.locations.push_back(locations.clone());
        locations
    }

    /// Looks up the number of keys that remain after a page at `revision`. Considers the cached counts whose range ends
    /// at `to` and starts at or after `from`. Returns the start key and count of the range that starts first.
    pub(crate) fn remainder(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Option<(Bytes, i64)> {
        let entries = self.lock();
        let matches = |remainder: &&PageRemainder| {
            remainder.revision == revision && remainder.to.as_deref() == to && remainder.from >= from
        };
        let next = entries
            .remainders
            .iter()
            .filter(matches)
            .min_by(|a, b| a.from.cmp(&b.from))?;
        Some((next.from.clone(), next.keys))
    }

    /// Caches the number of keys after a page.
    pub(crate) fn cache_remainder(&self, remainder: PageRemainder) {
        if remainder.from.len() + remainder.to.as_ref().map_or(0, Bytes::len) > KEY_BYTES_MAX {
            return;
        }
        let mut entries = self.lock();
        entries.remainders.retain(|existing| existing != &remainder);
        if entries.remainders.len() == ENTRIES_MAX {
            entries.remainders.pop_front();
        }
        entries.remainders.push_back(remainder);
    }

    /// Drops the entries below a compacted revision.
    pub(crate) fn compact(&self, revision: i64) {
        self.pointers.compact(revision);
        let mut entries = self.lock();
        entries.locations.retain(|locations| locations.revision >= revision);
        entries.remainders.retain(|remainder| remainder.revision >= revision);
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.entries
            .lock()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }
}

/// For one range and revision, an index of the events that hold the old records of keys that have changed since.
#[derive(Debug)]
pub(crate) struct RecordLocations {
    revision: i64,
    from: Bytes,
    to: Option<Bytes>,
    /// Maps each key to the event that holds its record as of `revision`. If the key's first later change stores a
    /// reference, this is the referenced event. Otherwise it is the later change itself.
    by_key: RwLock<HashMap<Bytes, Revision>>,
    /// The length of `by_key`, readable without the lock.
    key_count: AtomicUsize,
    keys_max: usize,
    /// The last revision whose events were scanned.
    read: AtomicI64,
    /// Cache misses since the last scan step, less what its inserts have cost.
    lookups: AtomicI64,
}

impl RecordLocations {
    /// Creates an empty entry.
    pub(crate) fn new(revision: i64, from: &[u8], to: Option<&[u8]>, keys_max: usize) -> Self {
        Self {
            keys_max,
            revision,
            from: Bytes::copy_from_slice(from),
            to: to.map(Bytes::copy_from_slice),
            by_key: RwLock::default(),
            key_count: AtomicUsize::new(0),
            read: AtomicI64::new(revision),
            lookups: AtomicI64::new(0),
        }
    }

    /// Returns the event at which to start looking for the record of `key`, or `None` on a cache miss. `newest` is the
    /// newest revision that the reader has seen.
    ///
    /// Once the lookups caused by misses have cost as much as a scan step, scans more events to extend the index. A
    /// frequently updated key is likely to change soon after the requested revision, so the first steps usually find it.
    pub(crate) fn locate<R: HistoricalRows>(&self, rows: &R, key: &[u8], newest: i64) -> Option<Revision> {
        let cached = self.cached(key);
        if cached.is_some() {
            return cached;
        }
        let unread = newest - self.read.load(Ordering::Relaxed);
        let lookups = self.lookups.fetch_add(1, Ordering::Relaxed);
        let step = unread.min(rows.options().step.rows as i64);
        if unread <= 0 || lookups * EVENTS_PER_LOOKUP < step || self.key_count() == self.keys_max {
            return None;
        }
        self.scan_step(rows);
        self.cached(key)
    }

    fn cached(&self, key: &[u8]) -> Option<Revision> {
        let by_key = self.by_key.read();
        let by_key = by_key.expect("nothing that holds this lock panics: a panic ends the process");
        by_key.get(key).copied()
    }

    fn scan_step<R: HistoricalRows>(&self, rows: &R) {
        let by_key = self.by_key.write();
        let mut by_key = by_key.expect("nothing that holds this lock panics: a panic ends the process");
        let (mut last, mut left) = (self.read.load(Ordering::Relaxed), rows.options().step.rows);
        rows.visit(Family::Ev, &layout::revision_key(last + 1), None, |at, row| {
            let at = layout::revision_of(at);
            // Stop only between revisions, because the next step starts at the next revision.
            if left == 0 && at.main != last {
                return ControlFlow::Break(());
            }
            last = at.main;
            left = left.saturating_sub(1);
            let event = EventRef::read(row);
            let is_in_range = event.key >= &self.from[..] && self.to.as_ref().is_none_or(|to| event.key < &to[..]);
            if is_in_range && by_key.len() < self.keys_max && !by_key.contains_key(event.key) {
                let location = match event.before() {
                    Before::Referenced(then) if then.main <= self.revision => then,
                    _ => at,
                };
                by_key.insert(Bytes::copy_from_slice(event.key), location);
            }
            ControlFlow::Continue(())
        });
        let inserted = by_key.len() - self.key_count.swap(by_key.len(), Ordering::Relaxed);
        self.read.store(last, Ordering::Relaxed);
        self.lookups.store(
            -(inserted as i64) * EVENTS_PER_INSERT / EVENTS_PER_LOOKUP,
            Ordering::Relaxed,
        );
    }

    fn covers(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> bool {
        let covers_end = match (&self.to, to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(to)) => to <= &own[..],
        };
        self.revision == revision && &self.from[..] <= from && covers_end
    }

    fn key_count(&self) -> usize {
        self.key_count.load(Ordering::Relaxed)
    }
}

/// Rows that can be read at an earlier revision.
pub(crate) trait HistoricalRows: Rows {
    /// Returns the historical-read cache that readers share, or `None` if these rows do not come from a `View`.
    fn historical_cache(&self) -> Option<&HistoricalCache> {
        None
    }

    /// Returns the options of the store that the rows belong to.
    fn options(&self) -> StoreOptions {
        StoreOptions::default()
    }

    /// Returns the keys that the range of a request leaves out, because another cluster serves them.
    fn left_out(&self) -> &KeyRanges {
        static NONE: KeyRanges = KeyRanges::NONE;
        &NONE
    }
}

impl<S: Snapshot> HistoricalRows for S {}

/// A [`Rows`] wrapper that gives historical reads access to the shared historical-read cache.
pub(crate) struct CachedRows<'a, R> {
    pub(crate) rows: &'a R,
    pub(crate) historical_cache: &'a HistoricalCache,
    pub(crate) options: &'a StoreOptions,
    pub(crate) left_out: &'a KeyRanges,
}

impl<R: Rows> Rows for CachedRows<'_, R> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.rows.get(family, key)
    }

    fn get_all(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.rows.get_all(family, keys)
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = crate::engine::Row> + 'a {
        self.rows.scan(family, from, to)
    }

    fn visit(&self, family: Family, from: &[u8], to: Option<&[u8]>, see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        self.rows.visit(family, from, to, see);
    }
}

impl<R: Rows> HistoricalRows for CachedRows<'_, R> {
    fn historical_cache(&self) -> Option<&HistoricalCache> {
        Some(self.historical_cache)
    }

    fn options(&self) -> StoreOptions {
        *self.options
    }

    fn left_out(&self) -> &KeyRanges {
        self.left_out
    }
}
