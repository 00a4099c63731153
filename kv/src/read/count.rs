//! Counts the keys of a range at any revision.
//!
//! The count index supplies the current count for the middle of the range, and the events since the requested revision
//! adjust it. Only the two ends of the range are scanned, unless scanning all of it is cheaper than reading the events.

use crate::{
    engine::{Engine, Family, Rows},
    format::{event::EventRef, layout},
    history::MissingEvent,
    read::{
        count_index::WholeGaps,
        range::{self, At},
        view::View,
    },
};
use proto::KeyRange;
use std::ops::ControlFlow;

/// Number of cached events that can be examined in the time of scanning one key.
const CACHED_EVENTS_PER_KEY: i64 = 8;
/// Number of keys whose scan is worth reading the stored events of one revision. An event costs about as much as a key
/// of its size, but the events of other ranges may be much larger.
const KEYS_PER_STORED_REVISION: i64 = 4;

impl<E: Engine> View<E> {
    /// Counts the keys of `range` that were live at `at`.
    pub(crate) fn count(&self, range: &KeyRange, at: At) -> Result<i64, MissingEvent> {
        let end = range.to();
        let parts = self.moved.keys().gaps_within(range.from(), end.as_deref());
        parts.map(|(from, to)| self.count_part(from, to, at)).sum()
    }

    /// Counts the keys of a range without moved keys.
    fn count_part(&self, from: &[u8], end: Option<&[u8]>, at: At) -> Result<i64, MissingEvent> {
        let revision = self.revision_at(at);
        let rows = self.rows();
        if let Some((next, keys)) = self.shared.historical_cache.remainder(revision, from, end)
            && range::scan(&rows, from, Some(&next), at).next().transpose()?.is_none()
        {
            return Ok(keys);
        }
        let Some(whole) = self.whole_gaps(from, end, revision) else {
            return range::walk(&rows, from, end, at);
        };
        let mut keys = whole.keys + range::walk(&rows, from, Some(&whole.from), at)?;
        if let Some(to) = &whole.to {
            keys += range::walk(&rows, to, end, at)?;
        }
        Ok(keys)
    }

    /// Returns the complete count-index gaps in `[from, to)`, with their key count at `revision`. Returns `None` if
    /// there are none, or if the later events are too many or out of reach.
    fn whole_gaps(&self, from: &[u8], to: Option<&[u8]>, revision: i64) -> Option<WholeGaps> {
        let recent = self.shared.read();
        let mut whole = recent.count_index.whole(from, to)?;
        let first_cached = recent.event_cache.start().clamp(revision + 1, self.revision() + 1);
        let stored_revisions = first_cached - 1 - revision;
        if recent.revision - revision > CACHED_EVENTS_PER_KEY * whole.keys
            || stored_revisions > whole.keys / KEYS_PER_STORED_REVISION
        {
            return None;
        }
        // A revision may have many events. Giving up wastes those already read, so continue until they have cost about
        // as much as a scan of the keys.
        let mut stored_left = whole.keys;
        let segments: Vec<_> = recent.event_cache.since(first_cached)?.cloned().collect();
        drop(recent);
        let mut undo = |row: &[u8]| {
            let event = EventRef::read(row);
            if whole.contains(event.key) {
                whole.keys -= event.keys_delta();
            }
        };
        if first_cached > revision + 1 {
            let [first, end] = [revision + 1, first_cached].map(layout::revision_key);
            self.snapshot.visit(Family::Ev, &first, Some(&end), |_, row| {
                undo(row);
                stored_left -= 1;
                if stored_left < 0 {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            });
            // A compaction removes events even from an open snapshot.
            if stored_left < 0 || self.is_compacted_by_now(revision) {
                return None;
            }
        }
        for change in segments
            .iter()
            .flat_map(|segment| segment.between(first_cached, i64::MAX))
        {
            undo(&change.row);
        }
        Some(whole)
    }
}
