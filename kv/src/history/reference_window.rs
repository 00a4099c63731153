//! The back-reference window, which decides whether an event references its previous value or embeds a copy.
//!
//! Embedding the previous value would double the bytes written for a frequently updated key. A reference avoids that,
//! but the referenced event must then survive compaction. References are therefore limited to a window of recent
//! events, measured in bytes. Each event stores the window's start revision, called its *floor*. A compaction reads the
//! floor of the first event after the compacted revision, and keeps all events at or after that floor.
//!
//! A delete that embeds the previous value writes as much as it deletes, just when the user wants to free space. Large
//! deletes, and all deletes on a full disk, may therefore reference any event that is not compacted, even outside the
//! window. One row ([`FarReferences`]) records the oldest event that such deletes reference. That event and all later
//! events are kept until the last such delete is compacted. Dipper's first release does not know this row, so such
//! references require cluster version [`FAR_REFERENCES_FROM`].

use crate::format::{layout::number_at, state::State};
use bytes::Bytes;
use std::collections::VecDeque;

/// Maximum total size of the previous values that the deletes of one batch embed. Beyond this limit, deletes store
/// references where possible.
pub(crate) const EMBEDDED_BYTES_MAX: usize = 4 << 20;

/// First cluster version in which a delete may reference an event outside the window.
pub(crate) const FAR_REFERENCES_FROM: u32 = 2;

/// Number of buckets in which the window's bytes are tracked.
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
            self.floor = self.buckets.front().map_or(next, |(first, _)| *first);
        }
    }
}

/// The rules for which events the changes of a batch may reference.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReferenceRules {
    /// The oldest revision that any event may reference.
    pub(crate) floor: i64,
    /// Summary of the existing deletes that reference events older than `floor`.
    pub(crate) far: Option<FarReferences>,
    /// Whether the cluster version allows a delete to reference an event older than `floor`.
    pub(crate) allows_far_references: bool,
    /// The last revision whose events a compaction may have dropped. Deleting a record written at or before this
    /// revision may require an embedded copy.
    unreferenceable_until: i64,
    /// Total size of the live records that were written up to `unreferenceable_until`.
    unreferenceable_bytes: i64,
}

impl ReferenceRules {
    /// Creates the rules after a compaction or a restart. If the store was ever compacted, assumes that any live record
    /// may have lost its event.
    pub(crate) fn new(floor: i64, far: Option<FarReferences>, allows_far_references: bool, state: &State) -> Self {
        let is_compacted = state.compact_revision > 0;
        Self {
            floor,
            far,
            allows_far_references,
            unreferenceable_until: if is_compacted { state.revision } else { 0 },
            unreferenceable_bytes: if is_compacted { state.live_bytes } else { 0 },
        }
    }

    /// Records that a record written at revision `written_at` was overwritten or deleted.
    pub(crate) fn replaced(&mut self, written_at: i64, live_bytes: i64) {
        if written_at <= self.unreferenceable_until {
            self.unreferenceable_bytes -= live_bytes;
        }
    }

    /// Returns the maximum number of bytes of previous values that deleting all keys would copy into events.
    pub(crate) fn delete_rewrite_bytes(&self, live_bytes: i64) -> u64 {
        let embedded = if self.allows_far_references {
            self.unreferenceable_bytes
        } else {
            live_bytes
        };
        embedded.max(0) as u64
    }
}

/// A summary of the deletes that reference events outside the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FarReferences {
    /// The revision of the last delete that references an event outside the window.
    last: i64,
    /// The oldest revision that any of these deletes references.
    referenced: i64,
}

impl FarReferences {
    /// Adds a delete to the summary `before` and returns the result. The delete happened at `revision` and references
    /// the event at `referenced`.
    pub(crate) fn with(before: Option<Self>, revision: i64, referenced: i64) -> Self {
        let referenced = before.map_or(referenced, |before| before.referenced.min(referenced));
        Self {
            last: revision,
            referenced,
        }
    }

    /// Returns the oldest revision that must be kept for these deletes after a compaction at `compacted`. Returns
    /// `None` if the compaction has reached the last of the deletes.
    pub(crate) fn needed(self, compacted: i64) -> Option<i64> {
        (compacted < self.last).then_some(self.referenced)
    }

    pub(crate) fn encode(self) -> Bytes {
        [self.last.to_be_bytes(), self.referenced.to_be_bytes()].concat().into()
    }

    pub(crate) fn decode(row: &[u8]) -> Self {
        Self {
            last: number_at(row, 0),
            referenced: number_at(row, 8),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
