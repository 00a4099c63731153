//! Which events a later one may name instead of holding what it replaced.
//!
//! An event that held the record it replaced would double what a busy key writes. One that names the event which made
//! that record needs the other to stay, also when it is compacted. So names reach back only so far, in bytes, and each
//! event says how far those after it will reach at most: a compaction keeps the rows that the first event behind it may
//! ask for, and no other.
//!
//! A delete that held what it replaced would write as much as it deletes, just when somebody wants room. So deletes of much,
//! and all of them on a full disk, name what they replaced out of reach, too, unless a compaction may have dropped it. One
//! row says how far they reach ([`Far`]); until a compaction passes the last of them it keeps what they name. The first
//! release does not know that row, so they wait for a cluster of version [`FAR_FROM`].

use crate::{layout::number_at, state::State};
use bytes::Bytes;
use std::collections::VecDeque;

/// Deletes of one batch hold so much of what they replaced, and name the rest.
pub(crate) const HELD_BYTES_MAX: usize = 4 << 20;

/// Version of the cluster from which a delete may name what lies out of reach.
pub(crate) const FAR_FROM: u32 = 2;

/// The events within reach are counted in so many pieces.
const PIECES: usize = 64;

/// How far back events may name others.
#[derive(Debug)]
pub(crate) struct Reach {
    /// (first revision, bytes), in order.
    pieces: VecDeque<(i64, usize)>,
    bytes: usize,
    bytes_max: usize,
    /// The first revision that may be named; it never goes back.
    floor: i64,
}

impl Reach {
    /// Nothing before `start` can be named.
    pub(crate) fn new(start: i64, bytes_max: usize) -> Self {
        Self {
            pieces: VecDeque::new(),
            bytes: 0,
            bytes_max,
            floor: start,
        }
    }

    /// The first revision that may be named.
    pub(crate) fn floor(&self) -> i64 {
        self.floor
    }

    /// From now on names reach so far.
    pub(crate) fn resize(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Events of so many bytes were written, of the revisions from `first` to before `next`.
    pub(crate) fn add(&mut self, first: i64, next: i64, bytes: usize) {
        match self.pieces.back_mut() {
            Some((_, piece)) if bytes == 0 || *piece < self.bytes_max / PIECES => *piece += bytes,
            _ => self.pieces.push_back((first, bytes)),
        }
        self.bytes += bytes;
        while self.bytes > self.bytes_max {
            let (_, piece) = self.pieces.pop_front().expect("bytes are only held by pieces");
            self.bytes -= piece;
            self.floor = self.pieces.front().map_or(next, |(first, _)| *first);
        }
    }
}

/// What the changes of a batch may name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Names {
    /// The first revision that every event may name.
    pub(crate) floor: i64,
    /// Deletes that name earlier ones.
    pub(crate) far: Option<Far>,
    /// Whether there may be such deletes.
    pub(crate) may_be_far: bool,
    /// Live records as of this revision may be all that is left of their events.
    unnamed_until: i64,
    unnamed_bytes: i64,
}

impl Names {
    /// As of a compaction or of a start: whose event is there is not known one by one.
    pub(crate) fn new(floor: i64, far: Option<Far>, may_be_far: bool, state: &State) -> Self {
        let is_compacted = state.compact_revision > 0;
        Self {
            floor,
            far,
            may_be_far,
            unnamed_until: if is_compacted { state.revision } else { 0 },
            unnamed_bytes: if is_compacted { state.live_bytes } else { 0 },
        }
    }

    /// A record made at a revision is not live any more.
    pub(crate) fn replaced(&mut self, made: i64, live_bytes: i64) {
        if made <= self.unnamed_until {
            self.unnamed_bytes -= live_bytes;
        }
    }

    /// What deletes of everything would hold at most.
    pub(crate) fn unnamed_bytes(&self, live_bytes: i64) -> u64 {
        let held = if self.may_be_far {
            self.unnamed_bytes
        } else {
            live_bytes
        };
        held.max(0) as u64
    }
}

/// The deletes that name events out of reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Far {
    /// The last of them.
    last: i64,
    /// The earliest revision that one of them names.
    named: i64,
}

impl Far {
    /// Those of `before`, and one at `revision` that names `named`.
    pub(crate) fn with(before: Option<Self>, revision: i64, named: i64) -> Self {
        let named = before.map_or(named, |before| before.named.min(named));
        Self { last: revision, named }
    }

    /// The first revision that a compaction must keep for them.
    pub(crate) fn needed(self, compacted: i64) -> Option<i64> {
        (compacted < self.last).then_some(self.named)
    }

    pub(crate) fn encode(self) -> Bytes {
        [self.last.to_be_bytes(), self.named.to_be_bytes()].concat().into()
    }

    pub(crate) fn decode(row: &[u8]) -> Self {
        Self {
            last: number_at(row, 0),
            named: number_at(row, 8),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_reaches_back_as_far_as_its_bytes() {
        let mut reach = Reach::new(5, 1000);
        assert_eq!(reach.floor(), 5);
        reach.add(5, 7, 600);
        reach.add(7, 8, 400);
        assert_eq!(reach.floor(), 5);
        reach.add(8, 9, 1);
        assert_eq!(reach.floor(), 7);
        reach.add(9, 20, 2000);
        assert_eq!(reach.floor(), 20, "more than there is room for");
    }

    #[test]
    fn small_batches_share_a_piece() {
        let mut reach = Reach::new(1, 6400);
        for revision in 1..=10_000 {
            reach.add(revision, revision + 1, 1);
        }
        assert!(reach.pieces.len() <= PIECES + 1);
        assert!((3500..=3700).contains(&reach.floor()), "{}", reach.floor());
    }
}
