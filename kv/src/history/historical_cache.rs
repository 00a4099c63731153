//! The historical-read cache. It speeds up repeated reads at one revision, such as the pages of a list.
//!
//! | cached | content | avoids |
//! |---|---|---|
//! | `RecordLocations` | for keys changed since the revision, the event with their record | following every change |
//! | `PageRemainder` | the number of keys after a page | counting them again for the next page |
//!
//! Entries never go stale, because the first change after a revision stays the first. They are only an optimization: on
//! a miss, the reader follows the events.

#![allow(
    clippy::disallowed_types,
    reason = "readers share short locks; a range's lock is held during a scan whose result all waiters need. \
              The hash map is never iterated, so its order does not matter"
)]

use crate::{
    engine::{Family, Rows},
    format::{
        layout,
        record::{Before, EventRef, Revision},
    },
    history::revision_pointers::Links,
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

/// Number of events that can be scanned in the time of one lookup, which often reads a whole block for one event.
pub(crate) const EVENTS_PER_LOOKUP: i64 = 32;
/// Events scanned per step. Keys that change often also change soon, so the first few steps find them.
pub(crate) const STEP_EVENTS: i64 = 1 << 10;
/// Maximum cached keys over all ranges, about 30 MB.
const NOTES_MAX: usize = 1 << 18;
/// Maximum number of cached ranges, and of cached page counts.
const KEPT_MAX: usize = 64;
/// Maximum combined length of the bounds of a cached page count.
const KEY_BYTES_MAX: usize = 4 << 10;

/// The historical-read cache that all readers of a store share.
#[derive(Debug, Default)]
pub struct Notebook {
    kept: Mutex<Kept>,
    /// Previous-revision pointers. Only the writer adds to them.
    pub(crate) links: Links,
}

/// The cache entries, least recently used first.
#[derive(Debug, Default)]
struct Kept {
    notes: VecDeque<Arc<RecordLocations>>,
    rests: VecDeque<PageRemainder>,
}

/// The number of live keys after a page.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PageRemainder {
    /// The revision of the count.
    pub(crate) revision: i64,
    /// Start of the counted keys. No live key lies between the page's last key and this one.
    pub(crate) from: Bytes,
    /// The end of the whole range.
    pub(crate) to: Option<Bytes>,
    pub(crate) keys: i64,
}

impl Notebook {
    /// Returns the cache entry that covers a range at a revision, and creates it if necessary.
    pub(crate) fn notes(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Arc<RecordLocations> {
        let mut kept = self.lock();
        let known = kept.notes.iter().position(|notes| notes.cover(revision, from, to));
        let notes = known.and_then(|known| kept.notes.remove(known));
        let notes = notes.unwrap_or_else(|| Arc::new(RecordLocations::new(revision, from, to)));
        let mut held: usize = kept.notes.iter().map(|notes| notes.held()).sum();
        while kept.notes.len() >= KEPT_MAX || held + notes.held() > NOTES_MAX {
            let Some(oldest) = kept.notes.pop_front() else { break };
            held -= oldest.held();
        }
        kept.notes.push_back(notes.clone());
        notes
    }

    /// Returns the start and key count of the nearest cached remainder that starts at or after `from` and ends at `to`.
    pub(crate) fn rest(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> Option<(Bytes, i64)> {
        let kept = self.lock();
        let is_of = |rest: &&PageRemainder| rest.revision == revision && rest.to.as_deref() == to && rest.from >= from;
        let next = kept.rests.iter().filter(is_of).min_by(|a, b| a.from.cmp(&b.from))?;
        Some((next.from.clone(), next.keys))
    }

    /// Caches the number of keys after a page.
    pub(crate) fn cache_remainder(&self, rest: PageRemainder) {
        if rest.from.len() + rest.to.as_ref().map_or(0, Bytes::len) > KEY_BYTES_MAX {
            return;
        }
        let mut kept = self.lock();
        kept.rests.retain(|known| known != &rest);
        if kept.rests.len() == KEPT_MAX {
            kept.rests.pop_front();
        }
        kept.rests.push_back(rest);
    }

    /// Drops the entries below a compacted revision.
    pub(crate) fn compact(&self, revision: i64) {
        self.links.compact(revision);
        let mut kept = self.lock();
        kept.notes.retain(|notes| notes.revision >= revision);
        kept.rests.retain(|rest| rest.revision >= revision);
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept
            .lock()
            .expect("nothing that holds this lock panics: a panic ends the process")
    }
}

/// The locations of a range's records at one revision, for keys that have changed since.
#[derive(Debug)]
pub(crate) struct RecordLocations {
    revision: i64,
    from: Bytes,
    to: Option<Bytes>,
    /// For each key, the event that wrote its record if that event is referenced, or else its first later change.
    places: RwLock<HashMap<Bytes, Revision>>,
    /// The length of `places`, readable without the lock.
    held: AtomicUsize,
    /// The last revision whose events were scanned.
    read: AtomicI64,
    /// Cache misses since the last scan step.
    lookups: AtomicI64,
}

impl RecordLocations {
    /// Creates an empty entry.
    pub(crate) fn new(revision: i64, from: &[u8], to: Option<&[u8]>) -> Self {
        Self {
            revision,
            from: Bytes::copy_from_slice(from),
            to: to.map(Bytes::copy_from_slice),
            places: RwLock::default(),
            held: AtomicUsize::new(0),
            read: AtomicI64::new(revision),
            lookups: AtomicI64::new(0),
        }
    }

    /// Returns the event at which to start looking for a key's record, or `None` on a miss. `newest` is the newest
    /// revision that the reader has seen. Scans more events once the misses have cost as much as a scan step.
    pub(crate) fn place<R: Rows>(&self, rows: &R, key: &[u8], newest: i64) -> Option<Revision> {
        let noted = self.noted(key);
        if noted.is_some() {
            return noted;
        }
        let unread = newest - self.read.load(Ordering::Relaxed);
        let lookups = self.lookups.fetch_add(1, Ordering::Relaxed);
        if unread <= 0 || lookups * EVENTS_PER_LOOKUP < unread.min(STEP_EVENTS) || self.held() == NOTES_MAX {
            return None;
        }
        self.scan_step(rows);
        self.noted(key)
    }

    fn noted(&self, key: &[u8]) -> Option<Revision> {
        let places = self.places.read();
        let places = places.expect("nothing that holds this lock panics: a panic ends the process");
        places.get(key).copied()
    }

    fn scan_step<R: Rows>(&self, rows: &R) {
        let places = self.places.write();
        let mut places = places.expect("nothing that holds this lock panics: a panic ends the process");
        let (mut last, mut left) = (self.read.load(Ordering::Relaxed), STEP_EVENTS as usize);
        rows.measure(Family::Ev, &layout::revision_key(last + 1), None, |at, row| {
            let at = layout::revision_of(at);
            // Stop only between revisions, because the next step starts at the next revision.
            if left == 0 && at.main != last {
                return ControlFlow::Break(());
            }
            last = at.main;
            left = left.saturating_sub(1);
            let event = EventRef::read(row);
            let is_asked_for = event.key >= &self.from[..] && self.to.as_ref().is_none_or(|to| event.key < &to[..]);
            if is_asked_for && places.len() < NOTES_MAX && !places.contains_key(event.key) {
                let place = match event.before() {
                    Before::Named(then) if then.main <= self.revision => then,
                    _ => at,
                };
                places.insert(Bytes::copy_from_slice(event.key), place);
            }
            ControlFlow::Continue(())
        });
        self.held.store(places.len(), Ordering::Relaxed);
        self.read.store(last, Ordering::Relaxed);
        self.lookups.store(0, Ordering::Relaxed);
    }

    fn cover(&self, revision: i64, from: &[u8], to: Option<&[u8]>) -> bool {
        let reaches = match (&self.to, to) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(to)) => to <= &own[..],
        };
        self.revision == revision && &self.from[..] <= from && reaches
    }

    fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }
}

/// Rows combined with the historical-read cache.
pub(crate) struct CachedRows<'a, R> {
    pub(crate) rows: &'a R,
    pub(crate) notebook: &'a Notebook,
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

    fn measure(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        self.rows.measure(family, from, to, see);
    }

    fn count(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> usize {
        self.rows.count(family, from, to)
    }

    fn notebook(&self) -> Option<&Notebook> {
        Some(self.notebook)
    }
}
