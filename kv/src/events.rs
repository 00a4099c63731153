//! What happened from a revision on: the one source of watches, whether they tail, catch up or come back.
//!
//! A page holds whole revisions. It ends when it is large, or when it has looked at much without finding
//! much; the next begins at `next_revision`. Recent events come from the ring; older ones
//! are read from `ev`, each page on its own.

use crate::{
    engine::{Cached, Engine, Family, Rows, Snapshot},
    history, layout, mutants,
    record::{Before, Event, EventRef, PrevKv, Revision},
    ring::{Change, Segment},
    view::View,
};
use bytes::Bytes;
use proto::KeyRange;
use std::{borrow::Borrow, convert::Infallible, sync::Arc};

/// Batches of the ring that one page takes: a watch far behind must not hold its lock for all that follow.
const PAGE_SEGMENTS_MAX: usize = 1024;
/// Events read for one page, matching or not, before it ends.
const PAGE_EVENTS_MAX: usize = 64 * 1024;

/// The events of some revisions.
#[derive(Clone, Debug, Default)]
pub struct EventsPage {
    /// In order; whole revisions.
    pub events: Vec<Event>,
    /// The first revision that the page does not speak of.
    pub next_revision: i64,
}

/// The revision asked for is forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The first revision that can be asked for.
    pub compact_revision: i64,
}

/// A page being filled.
struct Filling<'a> {
    page: EventsPage,
    range: &'a KeyRange,
    bytes: usize,
    bytes_max: usize,
    looked_at: usize,
    revision: i64,
}

/// What was asked for is in memory no more.
struct Missed;

impl<E: Engine> View<E> {
    /// The events of a range from a revision on, up to this View's. May read the disk.
    pub fn events(
        &self,
        range: &KeyRange,
        from_revision: i64,
        bytes_max: usize,
        prev_kv: PrevKv,
    ) -> Result<EventsPage, Compacted> {
        let filling = Filling::new(range, from_revision, bytes_max);
        let read = |key: &[u8]| Ok(self.snapshot.get(Family::Ev, key));
        if let Ok(page) = self.recent_events(filling, prev_kv, read) {
            return page;
        }
        let from = layout::revision_key(from_revision);
        let end = layout::revision_key(self.revision() + 1);
        let rows = self.snapshot.scan(Family::Ev, &from, Some(&end));
        let mut incomplete = None;
        let changes = rows.map(|(key, row)| Change {
            at: layout::revision_of(&key),
            row,
        });
        let filling = Filling::new(range, from_revision, bytes_max);
        let Ok(page) = filling.fill(changes, PAGE_EVENTS_MAX, self.revision(), |change| {
            let read = |then| Ok::<_, Infallible>(self.snapshot.get(Family::Ev, &layout::event_key(then)));
            self.event(change, prev_kv, read, &mut incomplete)
        });
        self.explain(from_revision, incomplete)?;
        Ok(page)
    }

    /// The last events of a key before a revision, the latest first: as many as asked for, or fewer if they are large. Whether
    /// there are more that are kept. May read the disk.
    pub fn last_events(&self, key: &[u8], before: i64, count: usize, bytes_max: usize) -> (Vec<Event>, bool) {
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut next = history::last_change(&self.snapshot, key);
        while let Some(at) = next.filter(|at| at.main >= self.compact_revision()) {
            // What is missing was compacted since.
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
            let event = if self.is_before_wanted(at, PrevKv::With) {
                history::event(&self.snapshot, at, &row)
            } else {
                Ok(Event::decode(at, &row, None))
            };
            let Ok(event) = event else { break };
            bytes += event.bytes();
            events.push(event);
        }
        (events, false)
    }

    /// As [`Self::events`], if memory alone can tell.
    pub fn events_in_memory(
        &self,
        range: &KeyRange,
        from_revision: i64,
        bytes_max: usize,
        prev_kv: PrevKv,
    ) -> Option<Result<EventsPage, Compacted>> {
        let filling = Filling::new(range, from_revision, bytes_max);
        let read = |key: &[u8]| match self.snapshot.get_cached(Family::Ev, key) {
            Cached::Hit(row) => Ok(row),
            Cached::Miss => Err(Missed),
        };
        self.recent_events(filling, prev_kv, read).ok()
    }

    /// Shows each key that changed from a revision on, and when; false if memory alone cannot tell.
    pub fn changed_keys(&self, from_revision: i64, mut see: impl FnMut(&[u8], i64)) -> bool {
        let segments = self.segments(from_revision, usize::MAX);
        for segment in segments.iter().flatten() {
            for change in segment.between(from_revision, self.revision()) {
                see(EventRef::read(&change.row).key, change.at.main);
            }
        }
        segments.is_some()
    }

    fn segments(&self, from_revision: i64, count_max: usize) -> Option<Vec<Arc<Segment>>> {
        let recent = self.shared.read();
        Some(recent.ring.since(from_revision)?.take(count_max).cloned().collect())
    }

    /// From the ring, if they are all there. What one of them only names is read.
    fn recent_events(
        &self,
        filling: Filling<'_>,
        prev_kv: PrevKv,
        read: impl Fn(&[u8]) -> Result<Option<Bytes>, Missed>,
    ) -> Result<Result<EventsPage, Compacted>, Missed> {
        let from_revision = filling.revision;
        if from_revision < self.compact_revision() {
            return Ok(Err(Compacted {
                compact_revision: self.compact_revision(),
            }));
        }
        if from_revision > self.revision() {
            return Ok(Ok(filling.page));
        }
        let segments = self.segments(from_revision, PAGE_SEGMENTS_MAX).ok_or(Missed)?;
        let cut = segments.get(PAGE_SEGMENTS_MAX - 1);
        let last = cut.map_or(i64::MAX, |segment| segment.last).min(self.revision());
        let changes = segments.iter().flat_map(|segment| segment.between(from_revision, last));
        let mut incomplete = None;
        let read = |then| {
            let kept = self.shared.read().ring.look_back(then);
            kept.map_or_else(|| read(&layout::event_key(then)), |row| Ok(Some(row)))
        };
        let event = |change: &Change| self.event(change, prev_kv, read, &mut incomplete);
        let page = filling.fill(changes, PAGE_EVENTS_MAX, last, event)?;
        if incomplete.is_some()
            && let Err(compacted) = self.explain(from_revision, incomplete)
        {
            return Ok(Err(compacted));
        }
        Ok(Ok(page))
    }

    /// Rows of a compacted revision may be gone even from a snapshot; nothing else explains that the event at `incomplete`
    /// names one which is not there.
    fn explain(&self, from_revision: i64, incomplete: Option<i64>) -> Result<(), Compacted> {
        let compact_revision = self.shared.read().compact_revision;
        if from_revision < compact_revision {
            return Err(Compacted { compact_revision });
        }
        assert!(
            incomplete.is_none_or(|revision| revision <= compact_revision),
            "what the event at {incomplete:?} replaced is missing, and nothing compacted it"
        );
        Ok(())
    }

    /// What an event at the compacted revision replaced is of a revision that nobody can read any more.
    fn is_before_wanted(&self, at: Revision, prev_kv: PrevKv) -> bool {
        prev_kv == PrevKv::With && at.main > self.compact_revision()
    }

    /// The event of a change. If it only names what it replaced, `read` finds that, or its revision is `incomplete`.
    fn event<M>(
        &self,
        change: &Change,
        prev_kv: PrevKv,
        read: impl Fn(Revision) -> Result<Option<Bytes>, M>,
        incomplete: &mut Option<i64>,
    ) -> Result<Event, M> {
        let mut named = None;
        if self.is_before_wanted(change.at, prev_kv)
            && let Before::Named(then) = EventRef::read(&change.row).before()
        {
            named = read(then)?.map(|row| history::record_of(then, &row));
            if named.is_none() {
                *incomplete = Some(change.at.main);
            }
        }
        let mut event = Event::decode(change.at, &change.row, named);
        // A row may hold what the compaction has forgotten.
        if event.revision <= self.compact_revision() {
            event.prev = None;
        }
        Ok(event)
    }
}

impl<'a> Filling<'a> {
    fn new(range: &'a KeyRange, from_revision: i64, bytes_max: usize) -> Self {
        let page = EventsPage {
            events: Vec::new(),
            next_revision: from_revision,
        };
        Self {
            page,
            range,
            bytes: 0,
            bytes_max,
            looked_at: 0,
            revision: from_revision,
        }
    }

    /// Takes changes, which end with revision `last`, and at least one revision. Only those of the range are made events.
    fn fill<M>(
        mut self,
        changes: impl Iterator<Item = impl Borrow<Change>>,
        looked_at_max: usize,
        last: i64,
        mut event: impl FnMut(&Change) -> Result<Event, M>,
    ) -> Result<EventsPage, M> {
        for change in changes {
            let change = change.borrow();
            let revision = change.at.main;
            let is_full = self.bytes >= self.bytes_max || self.looked_at >= looked_at_max;
            if revision != self.revision && is_full {
                self.page.next_revision = if mutants::is("watch-drops") { last + 1 } else { revision };
                return Ok(self.page);
            }
            self.revision = revision;
            self.looked_at += 1;
            if self.range.contains(EventRef::read(&change.row).key) {
                let event = event(change)?;
                self.bytes += event.bytes();
                self.page.events.push(event);
            }
        }
        self.page.next_revision = last + 1;
        Ok(self.page)
    }
}
