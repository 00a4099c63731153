//! The back-reference window, which decides whether an event references its previous value or embeds a copy.
//!
//! Embedding the previous value would double the bytes written for a frequently updated key. A reference avoids that,
//! but the referenced event must then survive compaction. References are therefore limited to a window of recent
//! events, measured in bytes. Each event stores the window's start revision, called its *floor*. A compaction reads the
//! floor of the first event after the compacted revision, and keeps all events at or after that floor.
//!
//! A delete that embeds the previous value writes as much as it deletes, just when the user wants to free space. Large
//! deletes, and all deletes on a full disk, may therefore reference any event that is not compacted, even outside the
//! window. One row ([`FarReferences`]) records the oldest event that each such delete references. That event and all
//! later events are kept until the delete is compacted. Dipper's first release does not know this row, so such
//! references require cluster version [`FAR_REFERENCES_FROM`].
//!
//! None of this applies to out-of-line values from cluster version [`proto::BLOB_REFERENCES_FROM`] on. An event embeds
//! only their record, which refers to the blob.

use crate::format::layout::number_at;
use bytes::Bytes;
use std::collections::VecDeque;

/// First cluster version in which a delete may reference an event outside the window.
pub(crate) const FAR_REFERENCES_FROM: u32 = 2;

/// Number of buckets in which the window's bytes are tracked, and maximum number of far references.
const BUCKETS: usize = 64;

/// The window of recent events that a new event may reference.
#[derive(Debug)]
pub(crate) struct ReferenceWindow {
    /// The first revision and the event bytes of each bucket, oldest first.
    buckets: VecDeque<(i64, usize)>,
    bytes: usize,
    bytes_max: usize,
    /// The oldest revision that may be referenced. It never decreases.
    floor: i64,
}

impl ReferenceWindow {
    /// Creates an empty window that starts at revision `start`.
    pub(crate) fn new(start: i64, bytes_max: usize) -> Self {
        Self {
            buckets: VecDeque::new(),
            bytes: 0,
            bytes_max,
            floor: start,
        }
    }

    /// Returns the oldest revision that may be referenced.
    pub(crate) fn floor(&self) -> i64 {
        self.floor
    }

    /// Forbids references to the revisions before `floor`.
    pub(crate) fn advance(&mut self, floor: i64) {
        self.floor = self.floor.max(floor);
    }

    /// Sets the window's size, which takes effect with the next `add`.
    pub(crate) fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Records `bytes` of events for the revisions `[first, next)`, and advances the window.
    pub(crate) fn add(&mut self, first: i64, next: i64, bytes: usize) {
        match self.buckets.back_mut() {
            Some((_, bucket)) if bytes == 0 || *bucket < self.bytes_max / BUCKETS => *bucket += bytes,
            _ => self.buckets.push_back((first, bytes)),
        }
        self.bytes += bytes;
        while self.bytes > self.bytes_max {
            let (_, bucket) = self.buckets.pop_front().expect("a window with bytes has a bucket");
            self.bytes -= bucket;
            self.advance(self.buckets.front().map_or(next, |(first, _)| *first));
        }
    }
}

/// The rules for which events the changes of a batch may reference.
#[derive(Debug)]
pub(crate) struct ReferenceRules {
    /// The oldest revision that any event may reference.
    pub(crate) floor: i64,
    /// The existing deletes that reference events older than `floor`.
    pub(crate) far: FarReferences,
    /// The cluster version whose storage features are in use.
    pub(crate) version: u32,
}

/// The uncompacted deletes that reference events outside the window. Each pair holds a delete's revision and the oldest
/// revision that it references. Both increase from pair to pair.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FarReferences(Vec<(i64, i64)>);

impl FarReferences {
    /// Adds a delete that happened at `revision` and references the event at `referenced`.
    pub(crate) fn add(&mut self, revision: i64, mut referenced: i64) {
        while let Some(&(last, oldest)) = self.0.last()
            && (last == revision || oldest >= referenced || self.0.len() >= BUCKETS)
        {
            referenced = referenced.min(oldest);
            self.0.pop();
        }
        self.0.push((revision, referenced));
    }

    /// Forgets the deletes up to the revision `compacted`.
    pub(crate) fn compact(&mut self, compacted: i64) {
        self.0.retain(|(last, _)| *last > compacted);
    }

    /// Returns the oldest revision that must be kept for these deletes.
    pub(crate) fn needed(&self) -> Option<i64> {
        self.0.first().map(|(_, referenced)| *referenced)
    }

    /// Encodes the pairs, if there are any. They follow one pair that covers them all, which is all that releases up to
    /// 0.4.0 read and write.
    pub(crate) fn encode(&self) -> Option<Bytes> {
        let all = (self.0.last()?.0, self.needed()?);
        let numbers = [&all].into_iter().chain(&self.0).flat_map(|pair| [pair.0, pair.1]);
        Some(numbers.flat_map(i64::to_be_bytes).collect())
    }

    pub(crate) fn decode(row: &[u8]) -> Self {
        let pairs = row.chunks(16).map(|pair| (number_at(pair, 0), number_at(pair, 8)));
        let has_details = pairs.len() > 1;
        Self(pairs.skip(usize::from(has_details)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn far_references_expire_with_their_deletes_and_stay_readable_by_earlier_releases() {
        let summary = [30_i64.to_be_bytes(), 2_i64.to_be_bytes()].concat();
        let mut far = FarReferences::decode(&summary);
        for revision in 40..400 {
            far.add(revision, revision - 20);
        }
        let row = far.encode().unwrap();
        assert_eq!(
            (number_at(&row, 0), number_at(&row, 8), row.len()),
            (399, 2, 16 * (1 + BUCKETS))
        );
        assert_eq!(FarReferences::decode(&row), far);
        for (compact_revision, needed) in [
            (29, Some(2)),
            (30, Some(20)),
            (50, Some(31)),
            (398, Some(82)),
            (399, None),
        ] {
            far.compact(compact_revision);
            assert_eq!(far.needed(), needed);
        }
    }

    #[test]
    fn oldest_revisions_leave_the_window_when_its_byte_limit_is_exceeded() {
        let mut window = ReferenceWindow::new(5, 1000);
        assert_eq!(window.floor(), 5);
        window.add(5, 7, 600);
        window.add(7, 8, 400);
        assert_eq!(window.floor(), 5);
        window.add(8, 9, 1);
        assert_eq!(window.floor(), 7);
        window.add(9, 20, 2000);
        assert_eq!(window.floor(), 20, "the batch is larger than the window");
    }

    #[test]
    fn window_bucket_count_stays_bounded_with_many_small_batches() {
        let mut window = ReferenceWindow::new(1, 6400);
        for revision in 1..=10_000 {
            window.add(revision, revision + 1, 1);
        }
        assert!(window.buckets.len() <= BUCKETS + 1);
        assert!((3500..=3700).contains(&window.floor()), "{}", window.floor());
    }
}
