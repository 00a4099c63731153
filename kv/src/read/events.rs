//! Reads pages of events, starting at a given revision. All watches use this module, whether they are up to date,
//! catching up or resuming.
//!
//! A page holds whole revisions. It ends when it reaches its size limit or has scanned many events, and the next page
//! starts at `next_revision`. Recent events come from the event cache. Older ones are read from `ev`, with a new scan
//! for each page. A page leaves out the events of keys that have moved to another cluster.

use crate::{
    auth::KeyRanges,
    engine::{Cached, Engine, Family, Rows, Snapshot},
    format::{
        event::{Before, Event, EventRef, PrevKv},
        layout,
        record::{Record, RecordRef, Revision, StoredRecord},
    },
    history::{
        self,
        event_cache::{Change, Segment},
        values,
    },
    mutants,
    read::view::View,
};
use bytes::Bytes;
use proto::{Error, KeyRange};
use std::{borrow::Borrow, ops::ControlFlow, sync::Arc};

/// Maximum bytes by which the last revision takes a page from [`View::events_in_memory`] over its size. The largest put
/// fits with its previous value.
const IN_MEMORY_EXCESS_BYTES_MAX: usize = 4 << 20;

/// Number of cached events that can be scanned in the time of looking one up, or of visiting a key.
const EVENTS_PER_STEP: usize = 8;
/// Time of reading a range's keys on another thread, as a multiple of the time of reading one cached key.
const RANGE_READ_FACTOR: usize = 32;
/// Number of other keys' events per own event, from which a watch may cost less by following its keys.
const QUIET_RATIO: usize = 16;

/// The events that a reader wants, and their content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventFilter {
    /// Whether to include puts.
    pub puts: bool,
    /// Whether to include deletes.
    pub deletes: bool,
    /// Whether events include the previous value.
    pub prev_kv: PrevKv,
}

impl From<PrevKv> for EventFilter {
    fn from(prev_kv: PrevKv) -> Self {
        Self {
            puts: true,
            deletes: true,
            prev_kv,
        }
    }
}

/// The events of consecutive revisions.
#[derive(Clone, Debug, Default)]
pub struct EventsPage {
    /// The events of whole revisions, in order.
    pub events: Vec<Event>,
    /// The first revision that the page does not cover.
    pub next_revision: i64,
}

/// The error for a requested revision that is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest revision that is still available.
    pub compact_revision: i64,
}

/// A function that takes the events of a page in order. An error ends the read.
type Visit<'a> = &'a mut dyn FnMut(Event) -> Result<(), Error>;

/// A page being read.
struct PageBuilder<'a> {
    range: &'a KeyRange,
    left_out: &'a KeyRanges,
    filter: EventFilter,
    bytes: usize,
    bytes_max: usize,
    scanned: usize,
    scanned_max: usize,
    /// Number of scanned events outside `range`.
    skipped: usize,
    revision: i64,
    visit: Visit<'a>,
}

/// Where a page may get the previous values of its events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Memory,
    /// The event cache, which grows for the values that it lacks, and otherwise the disk.
    CacheOrDisk,
    Disk,
}

/// The reason why a page was not filled.
enum Unfilled {
    /// The request needs a disk read.
    CacheMiss,
    /// The visitor has refused an event.
    Refused(Error),
}

impl<E: Engine> View<E> {
    /// Returns a page of the events in `range`, starting at `from_revision` and ending no later than this view's
    /// revision. May read the disk.
    pub fn events(
        &self,
        range: &KeyRange,
        from_revision: i64,
        bytes_max: usize,
        filter: impl Into<EventFilter>,
    ) -> Result<EventsPage, Compacted> {
        let mut events = Vec::new();
        let next = self.visit_events(range, from_revision, bytes_max, filter.into(), &mut |event| {
            events.push(event);
            Ok(())
        });
        let next_revision = next.expect("the visitor takes every event")?;
        Ok(EventsPage { events, next_revision })
    }

    /// Reads a page like [`Self::events`], and returns its `next_revision`. The events go to `visit` instead of a list,
    /// because one revision can be of any size. They are invalid if the result is [`Compacted`].
    pub fn visit_events(
        &self,
        range: &KeyRange,
        from_revision: i64,
        bytes_max: usize,
        filter: EventFilter,
        visit: Visit<'_>,
    ) -> Result<Result<i64, Compacted>, Error> {
        let builder = self.page_builder(range, from_revision, bytes_max, filter, &mut *visit);
        let page = match self.recent_events(builder, Source::CacheOrDisk) {
            // The disk never misses, so no event has been visited yet.
            Err(Unfilled::CacheMiss) => {
                self.stored_events(self.page_builder(range, from_revision, bytes_max, filter, visit))
            }
            page => page,
        };
        match page {
            Ok(page) => Ok(page),
            Err(Unfilled::Refused(error)) => match self.check_not_compacted(from_revision, None) {
                Ok(()) => Err(error),
                Err(compacted) => Ok(Err(compacted)),
            },
            Err(Unfilled::CacheMiss) => unreachable!("a scan needs no cache"),
        }
    }

    fn page_builder<'a>(
        &'a self,
        range: &'a KeyRange,
        from_revision: i64,
        bytes_max: usize,
        filter: EventFilter,
        visit: Visit<'a>,
    ) -> PageBuilder<'a> {
        PageBuilder {
            range,
            left_out: self.moved.keys(),
            filter,
            bytes: 0,
            bytes_max,
            scanned: 0,
            scanned_max: self.shared.options.page_events_max,
            skipped: 0,
            revision: from_revision,
            visit,
        }
    }

    /// Fills a page from `ev`.
    fn stored_events(&self, builder: PageBuilder<'_>) -> Result<Result<i64, Compacted>, Unfilled> {
        let from_revision = builder.revision;
        let prev_kv = builder.filter.prev_kv;
        let from = layout::revision_key(from_revision);
        let skipped_max = self.shared.options.skipped_events_max;
        let changes = history::events_in(
            &self.snapshot,
            builder.range,
            &from,
            self.compact_revision(),
            skipped_max,
        );
        let mut incomplete = None;
        let page = builder.fill(changes, self.revision(), |change| {
            self.event(change, prev_kv, Source::Disk, &mut incomplete)
        })?;
        Ok(self.check_not_compacted(from_revision, incomplete).map(|()| page))
    }

    /// Returns up to `count` of the latest events of `key` that are older than revision `before`, newest first. The
    /// flag in the result is true if even older events exist. Stops early once the events total `bytes_max` bytes. May
    /// read the disk.
    pub fn last_events(&self, key: &[u8], before: i64, count: usize, bytes_max: usize) -> (Vec<Event>, bool) {
        let (mut events, mut bytes) = (Vec::new(), 0);
        // A later page continues at the last change of the previous one.
        let mut next = self
            .change_at(key, before)
            .or_else(|| history::last_change(&self.snapshot, key));
        let mut newer = i64::MAX;
        while let Some(at) = next.or_else(|| self.delete_at_compaction(key, newer))
            && at.main >= self.compact_revision()
        {
            newer = at.main;
            // A missing event was compacted concurrently.
            let Some(row) = self.snapshot.get(Family::Ev, &layout::event_key(at)) else {
                break;
            };
            next = history::change_before(&row);
            if at.main >= before {
                continue;
            }
            if events.len() == count || bytes >= bytes_max {
                return (events, true);
            }
            let mut incomplete = None;
            let event = self.event(&Change { at, row }, PrevKv::With, Source::Disk, &mut incomplete);
            let (Ok(event), None) = (event, incomplete) else { break };
            bytes += event.bytes();
            events.push(event);
        }
        (events, false)
    }

    /// Finds a delete of `key` at the compacted revision, if that precedes `newer`. Its tombstone may be swept already.
    fn delete_at_compaction(&self, key: &[u8], newer: i64) -> Option<Revision> {
        let compacted = Some(self.compact_revision()).filter(|compacted| (1..newer).contains(compacted))?;
        self.change_at(key, compacted)
    }

    /// Finds the last change of `key` in `revision`, if that has one and is not compacted.
    fn change_at(&self, key: &[u8], revision: i64) -> Option<Revision> {
        if !(self.compact_revision().max(1)..=self.revision()).contains(&revision) {
            return None;
        }
        let [first, end] = [revision, revision + 1].map(layout::revision_key);
        let events = self.snapshot.scan(Family::Ev, &first, Some(&end));
        let (at, _) = events.filter(|(_, row)| EventRef::read(row).key == key).last()?;
        Some(layout::revision_of(&at))
    }

    /// Returns a page like [`Self::events`] using only data in memory. Returns `None` if a disk read would be needed,
    /// or if the page is very large.
    pub fn events_in_memory(
        &self,
        range: &KeyRange,
        from_revision: i64,
        bytes_max: usize,
        filter: impl Into<EventFilter>,
    ) -> Option<Result<EventsPage, Compacted>> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut collect = |event: Event| {
            bytes += event.bytes();
            events.push(event);
            match bytes.saturating_sub(bytes_max) {
                ..=IN_MEMORY_EXCESS_BYTES_MAX => Ok(()),
                _ => Err(Error::RequestTooManyRequests),
            }
        };
        let builder = self.page_builder(range, from_revision, bytes_max, filter.into(), &mut collect);
        let next = self.recent_events(builder, Source::Memory).ok()?;
        Some(next.map(|next_revision| EventsPage { events, next_revision }))
    }

    /// Calls `see` with the key and revision of each change at or after `from_revision`. Returns false without calling
    /// `see` if the event cache does not hold all of those changes.
    pub fn changed_keys(&self, from_revision: i64, mut see: impl FnMut(&[u8], i64)) -> bool {
        let segments = self.segments(from_revision, usize::MAX);
        for segment in segments.iter().flatten() {
            for change in segment.between(from_revision, self.revision()) {
                see(EventRef::read(&change.row).key, change.at.main);
            }
        }
        segments.is_some()
    }

    /// Returns the events of the keys that `is_wanted` from `from_revision` on, without previous values, if the event cache
    /// holds them all. It may do so even after a compaction.
    pub fn cached_events(&self, from_revision: i64, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Vec<Event>> {
        let segments = self.segments(from_revision, usize::MAX)?;
        let changes = segments
            .iter()
            .flat_map(|segment| segment.between(from_revision, self.revision()));
        changes
            .filter(|change| is_wanted(EventRef::read(&change.row).key))
            .map(|change| self.event(change, PrevKv::Without, Source::Memory, &mut None).ok())
            .collect()
    }

    fn segments(&self, from_revision: i64, count_max: usize) -> Option<Vec<Arc<Segment>>> {
        let recent = self.shared.read();
        Some(
            recent
                .event_cache
                .since(from_revision)?
                .take(count_max)
                .cloned()
                .collect(),
        )
    }

    /// Fills a page from the event cache, or returns `CacheMiss` if the requested events were evicted.
    fn recent_events(&self, builder: PageBuilder<'_>, source: Source) -> Result<Result<i64, Compacted>, Unfilled> {
        let from_revision = builder.revision;
        // A fill has not loaded all events of the current revision yet.
        let is_partial = from_revision == self.revision() && self.membership.recorded_custody().is_partial();
        if from_revision < self.compact_revision() || is_partial {
            return Ok(Err(Compacted {
                compact_revision: self.compact_revision(),
            }));
        }
        if from_revision > self.revision() {
            return Ok(Ok(from_revision));
        }
        let prev_kv = builder.filter.prev_kv;
        let mut incomplete = None;
        let page = self.fill_from_cache(builder, source, |change| {
            self.event(change, prev_kv, source, &mut incomplete)
        })?;
        if incomplete.is_some()
            && let Err(compacted) = self.check_not_compacted(from_revision, incomplete)
        {
            return Ok(Err(compacted));
        }
        Ok(Ok(page))
    }

    /// Scans the event cache, and returns the next revision. Like [`history::events_in`], it changes to following the
    /// range's keys if that is cheaper, so that many narrow watches do not all scan the same events.
    fn fill_from_cache(
        &self,
        mut builder: PageBuilder<'_>,
        source: Source,
        mut event: impl FnMut(&Change) -> Result<Event, Unfilled>,
    ) -> Result<i64, Unfilled> {
        let options = &self.shared.options;
        let from_revision = builder.revision;
        let mut skipped_max = options.skipped_events_max;
        let mut next = from_revision;
        while next <= self.revision() {
            // A lagging watch holds the cache's lock only briefly.
            let count_max = skipped_max.min(options.step.rows);
            let segments = match self.segments(next, count_max) {
                Some(segments) => segments,
                None if next == from_revision => return Err(Unfilled::CacheMiss),
                None => break,
            };
            let cut = segments.get(count_max - 1);
            let last = cut.map_or(i64::MAX, |segment| segment.last).min(self.revision());
            for change in segments.iter().flat_map(|segment| segment.between(next, last)) {
                if let ControlFlow::Break(next) = builder.add(change, self.revision(), &mut event)? {
                    return Ok(next);
                }
                if builder.skipped >= skipped_max {
                    if let Some(later) = self.cached_changes_after(&builder, change.at, source)? {
                        return builder.fill(later.iter(), self.revision(), event);
                    }
                    skipped_max *= 4;
                }
            }
            next = last + 1;
        }
        Ok(next)
    }

    /// Finds the cached changes of the page's range that follow `after`, by following its keys. Returns `None` if a scan
    /// may be cheaper.
    fn cached_changes_after(
        &self,
        builder: &PageBuilder<'_>,
        after: Revision,
        source: Source,
    ) -> Result<Option<Vec<Change>>, Unfilled> {
        let unscanned = self.shared.read().event_cache.events_after(after).unwrap_or(0);
        let is_quiet = builder.skipped >= QUIET_RATIO * (builder.scanned - builder.skipped);
        // The events of the compacted revision are not all linked to their keys.
        if !is_quiet || unscanned < builder.skipped || after.main <= self.compact_revision() {
            return Ok(None);
        }
        let steps_max = builder.skipped.div_ceil(EVENTS_PER_STEP);
        let last_changes = match self.cached_last_change(builder.range) {
            Cached::Hit(last) => Some(last.into_iter().collect()),
            Cached::Miss if unscanned < RANGE_READ_FACTOR * self.shared.options.skipped_events_max => None,
            Cached::Miss if source == Source::Memory => return Err(Unfilled::CacheMiss),
            Cached::Miss => history::last_changes(&self.snapshot, builder.range, after, steps_max),
        };
        let mut changes = Vec::new();
        let look_up = |at| {
            let change = self.shared.read().event_cache.get(at)?.clone();
            changes.push(change.clone());
            Some(change.row)
        };
        let found = last_changes.and_then(|last| history::changes_after(last, after, steps_max, look_up));
        changes.sort_unstable_by_key(|change| change.at);
        Ok(found.map(|_| changes))
    }

    /// Returns the last change of a range of one key, if that needs no disk read.
    fn cached_last_change(&self, range: &KeyRange) -> Cached<Revision> {
        let KeyRange::Key(key) = range else { return Cached::Miss };
        match self.snapshot.get_cached(Family::Cur, key) {
            Cached::Hit(Some(row)) => Cached::Hit(Some(RecordRef::read(&row).modified)),
            Cached::Hit(None) => match self.snapshot.get_cached(Family::Gone, key) {
                Cached::Hit(row) => Cached::Hit(row.map(|row| layout::revision_of(&row))),
                Cached::Miss => Cached::Miss,
            },
            Cached::Miss => Cached::Miss,
        }
    }

    /// Returns an error if `from_revision` was compacted during the read. A compaction can remove rows even from an
    /// open snapshot.
    ///
    /// `incomplete` is the revision of an event whose previous value was missing, if any. Panics if no compaction
    /// explains the missing value.
    fn check_not_compacted(&self, from_revision: i64, incomplete: Option<i64>) -> Result<(), Compacted> {
        let compact_revision = self.shared.read().compact_revision;
        if from_revision < compact_revision {
            return Err(Compacted { compact_revision });
        }
        assert!(
            incomplete.is_none_or(|revision| revision <= compact_revision),
            "the previous value of the event at {incomplete:?} is missing but was not compacted"
        );
        Ok(())
    }

    /// Decodes `change` into an event, and loads its values. If the earlier event with the previous value is missing,
    /// sets `incomplete` to the revision of `change`.
    fn event(
        &self,
        Change { at, row }: &Change,
        prev_kv: PrevKv,
        source: Source,
        incomplete: &mut Option<i64>,
    ) -> Result<Event, Unfilled> {
        let (event, mut prev) = (EventRef::read(row), None);
        // An event at the compacted revision has no readable previous value.
        if prev_kv == PrevKv::With && at.main > self.compact_revision() && event.keys_delta() < 1 {
            prev = self.previous(row, event.before(), source)?;
            if prev.is_none() {
                *incomplete = Some(at.main);
            }
        }
        Ok(Event {
            revision: at.main,
            sub: at.sub,
            key: row.slice_ref(event.key),
            record: event
                .record()
                .map(|record| values::load(&self.snapshot, record.within(row))),
            prev,
        })
    }

    /// Returns the record that the event `row` replaced, preferably from the event cache.
    fn previous(&self, row: &Bytes, before: Before<'_>, source: Source) -> Result<Option<Record>, Unfilled> {
        let (then, mut stored) = match before {
            Before::Nothing | Before::Deleted(_) => return Ok(None),
            Before::Referenced(then) => (then, None),
            Before::Embedded(embedded) => match RecordRef::read(embedded).within(row) {
                record if record.value.is_blob() => (record.modified, Some(record)),
                record => return Ok(Some(record.loaded())),
            },
        };
        if source != Source::Disk
            && let Some(cached) = self.shared.read().event_cache.look_back(then)
        {
            return Ok(Some(history::record_of(then, &cached).loaded()));
        }
        if stored.is_none() {
            stored = self.stored_record(then, source)?;
        }
        let Some(mut stored) = stored else { return Ok(None) };
        if source == Source::Memory {
            stored = values::load_cached(&self.snapshot, stored).ok_or(Unfilled::CacheMiss)?;
        }
        let record = values::load(&self.snapshot, stored);
        // A replaced value can be of any age, but the cache grows only for those in the back-reference window.
        if source != Source::Disk && EventRef::read(row).floor() <= Some(then.main) {
            self.shared.read().event_cache.record_read(then, &record.value);
        }
        Ok(Some(record))
    }

    fn stored_record(&self, then: Revision, source: Source) -> Result<Option<StoredRecord>, Unfilled> {
        let key = layout::event_key(then);
        let row = match source {
            Source::CacheOrDisk | Source::Disk => self.snapshot.get(Family::Ev, &key),
            Source::Memory => match self.snapshot.get_cached(Family::Ev, &key) {
                Cached::Hit(row) => row,
                Cached::Miss => return Err(Unfilled::CacheMiss),
            },
        };
        Ok(row.map(|row| history::record_of(then, &row)))
    }
}

impl PageBuilder<'_> {
    /// Fills the page from `changes`, which end at revision `last`, and returns the next revision.
    fn fill(
        mut self,
        changes: impl Iterator<Item = impl Borrow<Change>>,
        last: i64,
        mut event: impl FnMut(&Change) -> Result<Event, Unfilled>,
    ) -> Result<i64, Unfilled> {
        for change in changes {
            if let ControlFlow::Break(next) = self.add(change.borrow(), last, &mut event)? {
                return Ok(next);
            }
        }
        Ok(last + 1)
    }

    /// Adds `change` if it is wanted, or breaks with the next revision if the page is full. A page covers at least one
    /// revision. Only wanted changes are decoded.
    fn add(
        &mut self,
        change: &Change,
        last: i64,
        event: &mut impl FnMut(&Change) -> Result<Event, Unfilled>,
    ) -> Result<ControlFlow<i64>, Unfilled> {
        let revision = change.at.main;
        let is_full = self.bytes >= self.bytes_max || self.scanned >= self.scanned_max;
        if revision != self.revision && is_full {
            return Ok(ControlFlow::Break(if mutants::is("watch-drops") {
                last + 1
            } else {
                revision
            }));
        }
        self.revision = revision;
        self.scanned += 1;
        let stored = EventRef::read(&change.row);
        let is_wanted = if stored.is_put() {
            self.filter.puts
        } else {
            self.filter.deletes
        };
        if !self.range.contains(stored.key) {
            self.skipped += 1;
        } else if is_wanted && !self.left_out.contains(stored.key) {
            let event = event(change)?;
            self.bytes += event.bytes();
            (self.visit)(event).map_err(Unfilled::Refused)?;
        }
        Ok(ControlFlow::Continue(()))
    }
}
