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
use std::{borrow::Borrow, sync::Arc};

/// Maximum bytes by which the last revision takes a page from [`View::events_in_memory`] over its size. The largest put
/// fits with its previous value.
const IN_MEMORY_EXCESS_BYTES_MAX: usize = 4 << 20;

/// Number of cached events that can be scanned in the time of looking one up.
const SCANNED_EVENTS_PER_LOOKUP: usize = 8;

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
    bytes: usize,
    bytes_max: usize,
    scanned: usize,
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
        prev_kv: PrevKv,
    ) -> Result<EventsPage, Compacted> {
        let mut events = Vec::new();
        let next = self.visit_events(range, from_revision, (bytes_max, prev_kv), &mut |event| {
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
        (bytes_max, prev_kv): (usize, PrevKv),
        visit: Visit<'_>,
    ) -> Result<Result<i64, Compacted>, Error> {
        let builder = self.page_builder(range, from_revision, bytes_max, &mut *visit);
        let page = match self.recent_events(builder, prev_kv, Source::CacheOrDisk) {
            // The disk never misses, so no event has been visited yet.
            Err(Unfilled::CacheMiss) => {
                self.stored_events(self.page_builder(range, from_revision, bytes_max, visit), prev_kv)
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
        visit: Visit<'a>,
    ) -> PageBuilder<'a> {
        PageBuilder {
            range,
            left_out: self.moved.keys(),
            bytes: 0,
            bytes_max,
            scanned: 0,
            revision: from_revision,
            visit,
        }
    }

    /// Fills a page from `ev`.
    fn stored_events(&self, builder: PageBuilder<'_>, prev_kv: PrevKv) -> Result<Result<i64, Compacted>, Unfilled> {
        let from_revision = builder.revision;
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
        let page = builder.fill(
            changes,
            self.shared.options.page_events_max,
            self.revision(),
            |change| self.event(change, prev_kv, Source::Disk, &mut incomplete),
        )?;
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
        prev_kv: PrevKv,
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
        let builder = self.page_builder(range, from_revision, bytes_max, &mut collect);
        let next = self.recent_events(builder, prev_kv, Source::Memory).ok()?;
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
    fn recent_events(
        &self,
        builder: PageBuilder<'_>,
        prev_kv: PrevKv,
        source: Source,
    ) -> Result<Result<i64, Compacted>, Unfilled> {
        let from_revision = builder.revision;
        // A fill has not loaded all events of the current revision yet.
        let is_partial = from_revision == self.revision() && self.membership.is_cleared();
        if from_revision < self.compact_revision() || is_partial {
            return Ok(Err(Compacted {
                compact_revision: self.compact_revision(),
            }));
        }
        if from_revision > self.revision() {
            return Ok(Ok(from_revision));
        }
        let scanned_max = self.shared.options.page_events_max;
        let mut incomplete = None;
        let event = |change: &Change| self.event(change, prev_kv, source, &mut incomplete);
        let page = if let Some(changes) = self.cached_changes_of_key(builder.range, from_revision, source) {
            builder.fill(changes.iter().rev(), scanned_max, self.revision(), event)?
        } else {
            // A lagging watch holds the cache's lock only briefly.
            let count_max = self.shared.options.step.rows;
            let segments = self.segments(from_revision, count_max).ok_or(Unfilled::CacheMiss)?;
            let cut = segments.get(count_max - 1);
            let last = cut.map_or(i64::MAX, |segment| segment.last).min(self.revision());
            let changes = segments.iter().flat_map(|segment| segment.between(from_revision, last));
            builder.fill(changes, scanned_max, last, event)?
        };
        if incomplete.is_some()
            && let Err(compacted) = self.check_not_compacted(from_revision, incomplete)
        {
            return Ok(Err(compacted));
        }
        Ok(Ok(page))
    }

    /// Follows the changes of a single key back to `from_revision`, so that many watches of one key each do not all scan the
    /// same events. Returns them newest first, or `None` if a scan is cheaper or they are not in memory.
    fn cached_changes_of_key(&self, range: &KeyRange, from_revision: i64, source: Source) -> Option<Vec<Change>> {
        let KeyRange::Key(key) = range else { return None };
        let scanned = self.shared.read().event_cache.events_since(from_revision)?;
        // The events of the compacted revision are not all linked to their keys.
        if scanned < self.shared.options.skipped_events_max || from_revision <= self.compact_revision() {
            return None;
        }
        let row_of = |family| match self.snapshot.get_cached(family, key) {
            Cached::Hit(row) => Some(row),
            Cached::Miss if source == Source::Memory => None,
            Cached::Miss => Some(self.snapshot.get(family, key)),
        };
        let mut next = match row_of(Family::Cur)? {
            Some(row) => Some(RecordRef::read(&row).modified),
            None => row_of(Family::Gone)?.map(|row| layout::revision_of(&row)),
        };
        let changes_max = scanned.min(self.shared.options.page_events_max) / SCANNED_EVENTS_PER_LOOKUP;
        let mut changes = Vec::new();
        while let Some(at) = next.filter(|at| at.main >= from_revision) {
            if changes.len() > changes_max {
                return None;
            }
            let change = self.shared.read().event_cache.get(at)?.clone();
            next = history::change_before(&change.row);
            changes.push(change);
        }
        (!self.is_compacted_by_now(from_revision - 1)).then_some(changes)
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
        let Some(stored) = stored else { return Ok(None) };
        if stored.value.is_blob() && source == Source::Memory {
            return Err(Unfilled::CacheMiss);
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
    /// Fills the page from `changes`, which end at revision `last`, and returns the next revision. The page always covers
    /// at least one revision. Only changes to keys in the range are decoded.
    fn fill(
        mut self,
        changes: impl Iterator<Item = impl Borrow<Change>>,
        scanned_max: usize,
        last: i64,
        mut event: impl FnMut(&Change) -> Result<Event, Unfilled>,
    ) -> Result<i64, Unfilled> {
        for change in changes {
            let change = change.borrow();
            let revision = change.at.main;
            let is_full = self.bytes >= self.bytes_max || self.scanned >= scanned_max;
            if revision != self.revision && is_full {
                return Ok(if mutants::is("watch-drops") { last + 1 } else { revision });
            }
            self.revision = revision;
            self.scanned += 1;
            let key = EventRef::read(&change.row).key;
            if self.range.contains(key) && !self.left_out.contains(key) {
                let event = event(change)?;
                self.bytes += event.bytes();
                (self.visit)(event).map_err(Unfilled::Refused)?;
            }
        }
        Ok(last + 1)
    }
}
