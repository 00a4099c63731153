//! The event cache, a size-limited list of the most recent events. Watches that are up to date read from this cache.
//! Range counts also use it, to derive the key count at a recent revision from the current count.
//!
//! Events are added and evicted in segments, one per applied batch. A reader holds the lock only to clone one reference
//! per segment.
//!
//! The Kubernetes API server watches with `prev_kv`, and each node updates its lease every 10 s, so the previous value
//! is in an event that is 10 s old. Reading that event from the engine costs more than writing it did. The cache
//! therefore grows to cover the oldest events that readers request, and shrinks again when those requests stop. It does
//! not grow for large values, which are cheap to read for their size. 10,000 pods would take 150 MB.

use crate::format::{large_values::OUT_OF_LINE_BYTES_MIN, record::Revision};
use bytes::Bytes;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

/// Maximum size of the recent revisions, and of the events of one batch. It holds several batches of large values.
pub const RECENT_BYTES_MAX: usize = 16 << 20;
/// Decay rate of `EventCache::stretch`: the number of new revisions after which it decreases by 1.
const SHRINKS_EVERY: i64 = 8;

/// One encoded event and its revision.
#[derive(Clone, Debug)]
pub struct Change {
    pub at: Revision,
    /// The event, encoded as it is stored in the events column family (`ev`).
    pub row: Bytes,
}

impl Change {
    /// Returns the size in memory.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + self.row.len()
    }
}

/// The events of one applied batch, in order.
#[derive(Debug)]
pub struct Segment {
    changes: Vec<Change>,
    /// The revision of the last event.
    pub last: i64,
    bytes: usize,
    /// Number of events in this segment and all earlier ones.
    pushed: usize,
}

impl Segment {
    /// Returns the events of revisions `first` to `last`, inclusive.
    pub fn between(&self, first: i64, last: i64) -> &[Change] {
        let from_first = &self.changes[self.changes.partition_point(|change| change.at.main < first)..];
        &from_first[..from_first.partition_point(|change| change.at.main <= last)]
    }
}

/// A cache of all events at or after revision `start`.
#[derive(Debug)]
pub struct EventCache {
    segments: VecDeque<Arc<Segment>>,
    start: i64,
    bytes: usize,
    bytes_max: usize,
    /// Number of events that were ever added.
    pushed: usize,
    /// Age in revisions of the oldest event that a reader has requested since the last batch.
    looked_back: AtomicI64,
    /// Age in revisions up to which events are kept for readers. It is a decaying maximum of `looked_back`.
    stretch: i64,
}

impl EventCache {
    /// Creates an empty cache that begins at revision `start`.
    pub fn new(start: i64, bytes_max: usize) -> Self {
        Self {
            segments: VecDeque::new(),
            start,
            bytes: 0,
            bytes_max,
            pushed: 0,
            looked_back: AtomicI64::new(0),
            stretch: 0,
        }
    }

    /// Adds the events of one batch. Within its size limit, the cache keeps the last `revisions_max` revisions, and
    /// segments as old as the events that readers recently requested.
    pub fn push(&mut self, mut changes: Vec<Change>, revisions_max: i64) {
        let Some(last) = changes.last().map(|change| change.at.main) else {
            return;
        };
        let shrunk = self.stretch - (last / SHRINKS_EVERY - self.last() / SHRINKS_EVERY);
        let looked_back = std::mem::take(self.looked_back.get_mut());
        // Add a margin, because readers arrive one or more batches late.
        self.stretch = shrunk.max(looked_back + looked_back / SHRINKS_EVERY);
        changes.shrink_to_fit();
        let bytes = changes.iter().map(Change::bytes).sum();
        self.bytes += bytes;
        self.pushed += changes.len();
        let segment = Segment {
            changes,
            last,
            bytes,
            pushed: self.pushed,
        };
        self.segments.push_back(Arc::new(segment));
        while let Some(oldest) = self.segments.front() {
            let age = last - oldest.last;
            let is_recent = age < revisions_max && self.bytes <= RECENT_BYTES_MAX;
            if (is_recent || age < self.stretch) && self.bytes <= self.bytes_max {
                break;
            }
            self.bytes -= oldest.bytes;
            self.start = oldest.last + 1;
            self.segments.pop_front();
        }
    }

    /// Returns the first revision whose events are cached.
    pub fn start(&self) -> i64 {
        self.start
    }

    fn last(&self) -> i64 {
        self.segments.back().map_or(self.start - 1, |segment| segment.last)
    }

    /// Returns the event at `at` if it is cached.
    pub fn get(&self, at: Revision) -> Option<&Change> {
        let changes = &self.since(at.main)?.next()?.changes;
        changes.get(changes.binary_search_by_key(&at, |change| change.at).ok()?)
    }

    /// Returns the number of events after the cached event `at`, without visiting their segments.
    pub fn events_after(&self, at: Revision) -> Option<usize> {
        let segment = self.since(at.main)?.next()?;
        let later = segment.changes.len() - segment.changes.partition_point(|change| change.at <= at);
        Some(later + self.pushed - segment.pushed)
    }

    /// Returns the encoded event at `at` if it is cached, and records the read.
    pub fn look_back(&self, at: Revision) -> Option<Bytes> {
        let row = &self.get(at)?.row;
        self.record_read(at, row);
        Some(row.clone())
    }

    /// Records that a reader needed the event `row` at `at`, so that the cache grows to keep events of that age.
    pub fn record_read(&self, at: Revision, row: &[u8]) {
        if row.len() < OUT_OF_LINE_BYTES_MIN {
            self.looked_back.fetch_max(self.last() - at.main, Ordering::Relaxed);
        }
    }

    /// Clears the cache and continues at `start`, after a batch that was too large to cache.
    pub fn restart(&mut self, start: i64) {
        *self = Self::new(start, self.bytes_max);
    }

    /// Returns the segments that hold all events at or after `revision`, or `None` if some of those events were
    /// evicted. The first segment may begin before `revision`.
    pub fn since(&self, revision: i64) -> Option<impl Iterator<Item = &Arc<Segment>>> {
        let first = self.segments.partition_point(|segment| segment.last < revision);
        (revision >= self.start).then(|| self.segments.range(first..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        arena::Arena,
        format::event::{Before, encode_event},
    };

    fn change(key: &'static str, revision: i64, sub: i64) -> Change {
        let at = Revision { main: revision, sub };
        let (row, _) = encode_event(key.as_bytes(), None, Before::Nothing, 0, &mut Arena::default());
        Change { at, row }
    }

    fn any(revision: i64) -> Change {
        change("k", revision, 0)
    }

    #[test]
    fn cached_segment_returns_all_events_in_the_requested_revision_range() {
        let mut cache = EventCache::new(2, 64 << 10);
        cache.push(vec![any(2), change("a", 3, 0), change("b", 3, 1), any(4)], 1);
        let segments: Vec<_> = cache.since(2).expect("the last batch is kept").collect();
        let changes = segments[0].between(3, 3).iter();
        let seen: Vec<_> = changes.map(|change| (change.at.main, change.at.sub)).collect();
        assert_eq!(seen, [(3, 0), (3, 1)]);
        assert!(segments[0].between(4, 2).is_empty());
    }

    #[test]
    fn old_segments_are_evicted_even_below_size_limit() {
        let mut cache = EventCache::new(2, 64 << 10);
        for revision in 2..=5 {
            cache.push(vec![any(revision)], 2);
        }
        assert!(cache.since(3).is_none() && cache.since(4).is_some());
    }

    #[test]
    fn cache_grows_up_to_a_limit_while_readers_request_old_events() {
        for (capacity, is_found) in [(200, true), (50, false)] {
            let mut cache = EventCache::new(100, capacity * any(0).bytes());
            for revision in 100..400 {
                cache.push(vec![any(revision)], 4);
                let found = cache.look_back(any(revision - 80).at);
                cache.record_read(any(revision - 80).at, &any(0).row);
                assert_eq!(found.is_some(), is_found && revision >= 180, "{revision}");
                assert!(cache.segments.len() <= 90.min(capacity));
            }
            for revision in 400..1200 {
                cache.push(vec![any(revision)], 4);
            }
            assert_eq!(cache.segments.len(), 4);
        }
    }

    #[test]
    fn cache_grows_only_for_inline_values() {
        for (bytes, is_kept) in [(OUT_OF_LINE_BYTES_MIN - 1, true), (OUT_OF_LINE_BYTES_MIN, false)] {
            let mut cache = EventCache::new(100, usize::MAX);
            for revision in 100..400 {
                let row = Bytes::from(vec![0; bytes]);
                cache.record_read(any(revision - 80).at, &row);
                cache.push(vec![Change { row, ..any(revision) }], 50);
            }
            assert_eq!(cache.since(320).is_some(), is_kept);
        }
    }

    #[test]
    fn full_cache_evicts_oldest_segment_and_reports_a_miss() {
        let mut cache = EventCache::new(2, 3 * any(0).bytes());
        assert!(cache.since(1).is_none());
        assert!(cache.since(2).is_some_and(|segments| segments.count() == 0));
        for revision in 2..=5 {
            cache.push(vec![any(revision)], i64::MAX);
        }
        assert!(cache.since(2).is_none());
        assert_eq!(cache.since(3).expect("it is kept").count(), 3);
        assert_eq!(cache.since(6).expect("nothing happened since").count(), 0);
    }
}
