//! Keeps compacted history until the archive has it.
//!
//! ```text
//!   revisions   1 . . . . 40 . . . . . . 70 . . . . . 90
//!               deleted   ^ floor        ^ compacted  ^ latest
//!                         |---- held ----|
//! ```
//! A hold only delays the deletion of events, journal rows and blobs, so no result or hash depends on it. Its *floor*
//! takes the place of the compacted revision for those deletions: the changes after the floor are complete. The floor
//! follows the archive's position, but never passes the compacted revision. It also advances when the held rows exceed
//! their size limit, oldest first.
//!
//! # Persistence
//!
//! The floor is stored with the state, so it survives a crash and travels in a Raft snapshot. It is true only until the
//! state is used without a hold, possibly by an earlier release. Such a store invalidates it without knowing of it:
//!
//! | it deletes history by | which first | so the hold |
//! |---|---|---|
//! | a sweep | removes the oldest `g` rows | stores the floor in a `g` row at revision 0 |
//! | dropping files after a flush | rewrites the `r` row | appends [`FLUSH_MARK`] to that row |
//!
//! If either is missing, the floor starts at the compacted revision.

#![allow(
    clippy::disallowed_types,
    reason = "other threads set the limits of a hold, which affect no result"
)]

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::sweep::delete_blob;
use crate::{
    engine::{Batch, Family, Rows},
    format::{event::EventRef, large_values::value_bytes, layout, record::Revision},
    options::Portion,
};

/// Suffix of the `r` row that a store with a hold writes. All releases ignore it when they read the row.
pub(super) const FLUSH_MARK: &[u8] = b"h";
/// Number of buckets in which the held bytes are tracked. The size limit is met to within one bucket.
const BUCKETS: u64 = 64;

/// A shared handle that controls how much compacted history a store keeps for the archive. The default is inactive: it
/// keeps nothing and ignores all calls.
#[derive(Clone, Debug, Default)]
pub struct HistoryHold(Option<Arc<Limits>>);

#[derive(Debug)]
struct Limits {
    released: AtomicI64,
    bytes_max: AtomicU64,
}

impl HistoryHold {
    /// Creates an active hold. It keeps up to `bytes_max` bytes of the history that has not been released.
    pub fn new(bytes_max: u64) -> Self {
        Self(Some(Arc::new(Limits {
            released: AtomicI64::new(0),
            bytes_max: AtomicU64::new(bytes_max),
        })))
    }

    /// Releases the history up to and including `revision`. The journal rows at that revision stay readable. A revision
    /// below an earlier one has no effect.
    pub fn release_through(&self, revision: i64) {
        if let Some(limits) = &self.0 {
            limits.released.fetch_max(revision, Ordering::Relaxed);
        }
    }

    /// Changes the size limit, from the next [`Store::sweep`](crate::Store::sweep) on. A limit of 0 releases all
    /// compacted history.
    pub fn set_bytes_max(&self, bytes_max: u64) {
        if let Some(limits) = &self.0 {
            limits.bytes_max.store(bytes_max, Ordering::Relaxed);
        }
    }
}

/// A kind of row that a hold keeps.
#[derive(Clone, Copy)]
enum Kind {
    Event,
    ReplacedBlob,
    Journal,
}

impl Kind {
    const ALL: [Self; 3] = [Self::Event, Self::ReplacedBlob, Self::Journal];

    /// Returns the column family, the key prefix, and how far the floor must pass a row's revision to free the row.
    fn layout(self) -> (Family, &'static [u8], i64) {
        match self {
            Self::Event => (Family::Ev, &[], 0),
            Self::ReplacedBlob => (Family::Meta, &[layout::REPLACED_AT], 0),
            Self::Journal => (Family::Meta, &[layout::JOURNAL], 1),
        }
    }
}

/// The history that one store holds. It is measured only where a compaction has overtaken the archive.
pub(super) struct HeldHistory {
    limits: Arc<Limits>,
    floor: i64,
    /// The measured bytes, by the floor that frees them.
    buckets: BTreeMap<i64, u64>,
    bytes: u64,
    /// The first row of each [`Kind`] that is not measured yet.
    unmeasured: [Revision; 3],
    /// The rows of each kind that one step measures.
    step: Portion,
}

impl HeldHistory {
    /// Takes over the history that `rows` already hold, and adds the rows that record the hold to `batch`. Returns
    /// `None` if `hold` is inactive.
    pub(super) fn open(
        hold: &HistoryHold,
        step: Portion,
        rows: &impl Rows,
        compacted: i64,
        batch: &mut Batch,
    ) -> Option<Self> {
        let limits = hold.0.clone()?;
        let stored = rows
            .keys(Family::Meta, &[layout::TOMBSTONE_AT], Some(&first_tombstone()))
            .next();
        let unmarked = rows
            .get(Family::Meta, layout::COUNT_INDEX_REVISION)
            .filter(|row| row.len() <= size_of::<i64>());
        let floor = match (&stored, &unmarked) {
            (Some(key), None) => layout::revision_of(&key[1..]).sub,
            _ => compacted.max(0),
        };
        if let Some(key) = stored {
            batch.delete(Family::Meta, key);
        }
        batch.put(Family::Meta, floor_key(floor), Bytes::new());
        if let Some(row) = unmarked.filter(|row| row.len() == size_of::<i64>()) {
            let marked = [&row[..], FLUSH_MARK].concat().into();
            batch.put(Family::Meta, Bytes::from_static(layout::COUNT_INDEX_REVISION), marked);
        }
        Some(Self {
            limits,
            floor,
            buckets: BTreeMap::new(),
            bytes: 0,
            unmeasured: [Revision { main: 0, sub: 0 }; 3],
            step,
        })
    }

    pub(super) fn floor(&self) -> i64 {
        self.floor
    }

    /// Makes the next [`Self::advance`] give up the history through `revision`, even if the archive lacks it.
    pub(super) fn release_through(&self, revision: i64) {
        self.limits.released.fetch_max(revision, Ordering::Relaxed);
    }

    /// Advances the floor, and measures some more rows. Adds the resulting changes to `batch`. Returns whether
    /// unmeasured rows are left.
    pub(super) fn advance(&mut self, rows: &impl Rows, compacted: i64, batch: &mut Batch) -> bool {
        let before = self.floor;
        let bytes_max = self.limits.bytes_max.load(Ordering::Relaxed);
        let released = match bytes_max {
            0 => compacted,
            _ => self.limits.released.load(Ordering::Relaxed).min(compacted),
        };
        self.floor = self.floor.max(released);
        self.trim(bytes_max);
        let mut has_more = false;
        for kind in Kind::ALL {
            has_more |= self.measure(kind, rows, compacted, bytes_max / BUCKETS, batch);
        }
        self.trim(bytes_max);
        if self.floor != before {
            batch.delete(Family::Meta, floor_key(before));
            batch.put(Family::Meta, floor_key(self.floor), Bytes::new());
        }
        has_more
    }

    /// Drops the buckets that the floor has passed, then advances the floor until the rest fit in `bytes_max`.
    fn trim(&mut self, bytes_max: u64) {
        while let Some(oldest) = self.buckets.first_entry()
            && (*oldest.key() <= self.floor || self.bytes > bytes_max)
        {
            self.floor = self.floor.max(*oldest.key());
            self.bytes -= oldest.remove();
        }
    }

    /// Measures the next rows of one kind, and returns whether more are left. A blob counts both with the event that
    /// set it and with the change that replaced it, because either can keep it on disk.
    fn measure(&mut self, kind: Kind, rows: &impl Rows, compacted: i64, bucket_bytes: u64, batch: &mut Batch) -> bool {
        let (family, prefix, offset) = kind.layout();
        let [first, end] = [self.floor, compacted].map(|floor| Revision {
            main: floor + 1 - offset,
            sub: 0,
        });
        let first = first.max(self.unmeasured[kind as usize]);
        if first >= end {
            return false;
        }
        let [from, to] = [first, end].map(|at| [prefix, &layout::revision_bytes(at)].concat());
        let (mut next, mut left) = (end, self.step);
        rows.visit(family, &from, Some(&to), |key, row| {
            let at = layout::revision_of(&key[prefix.len()..]);
            if !left.take(row.len()) {
                next = at;
                return ControlFlow::Break(());
            }
            let bytes = key.len() + row.len();
            match kind {
                // The archive already has this value. Keeping it would charge a delete for all that it frees.
                Kind::ReplacedBlob if layout::number_at(row, 0) < self.floor => {
                    delete_blob(batch, Bytes::copy_from_slice(row));
                    batch.delete(family, Bytes::copy_from_slice(key));
                }
                Kind::ReplacedBlob => self.add(at.main, bytes + value_bytes(row), bucket_bytes),
                Kind::Event => self.add(
                    at.main,
                    bytes + EventRef::read(row).blob_bytes.unwrap_or(0),
                    bucket_bytes,
                ),
                Kind::Journal => self.add(at.main + offset, bytes, bucket_bytes),
            }
            ControlFlow::Continue(())
        });
        self.unmeasured[kind as usize] = next;
        next < end
    }

    /// Counts bytes that stay until the floor reaches `freed_at`. Takes over the preceding bucket unless it is full.
    fn add(&mut self, freed_at: i64, bytes: usize, bucket_bytes: u64) {
        let mut bucket = bytes as u64;
        self.bytes += bucket;
        if let Some((&before, &size)) = self.buckets.range(..freed_at).next_back()
            && size < bucket_bytes
        {
            self.buckets.remove(&before);
            bucket += size;
        }
        *self.buckets.entry(freed_at).or_default() += bucket;
    }
}

/// Returns the key of the row that stores `floor`. Its value is empty, because a sweep deletes the value from `gone`,
/// and no client's key is empty.
fn floor_key(floor: i64) -> Bytes {
    layout::tombstone_at(Revision { main: 0, sub: floor })
}

/// Returns the first key after those of [`floor_key`]. A store with a hold starts its sweeps there, to keep that row.
pub(super) fn first_tombstone() -> Bytes {
    layout::tombstone_at(Revision { main: 1, sub: 0 })
}
