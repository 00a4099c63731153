//! Incrementally deletes the rows that a compaction made obsolete.

use bytes::Bytes;

use crate::{
    engine::{Batch, Family, Row, Rows},
    format::layout,
};

/// Maximum number of obsolete rows that one sweep deletes. Deleting this many takes about as long as a few hundred
/// puts.
const SWEEP_ROWS_MAX: usize = 1024;

/// The progress of deleting obsolete tombstones, replaced blobs and journal rows.
pub(super) struct Sweeper {
    /// Whether all rows that compactions made obsolete are deleted.
    is_done: bool,
    /// The last deleted key among the rows for tombstones, replaced blobs and the journal. Resuming at these keys
    /// avoids scanning over deleted rows.
    swept: [Bytes; 3],
}

impl Sweeper {
    pub(super) fn new() -> Self {
        Self {
            is_done: false,
            swept: [layout::TOMBSTONE_AT, layout::REPLACED_AT, layout::JOURNAL]
                .map(|kind| Bytes::copy_from_slice(&[kind])),
        }
    }

    /// Leaves the tombstone rows before `first` alone.
    pub(super) fn skip_tombstones_before(&mut self, first: Bytes) {
        self.swept[0] = first;
    }

    /// Records that more rows may have become obsolete.
    pub(super) fn resume(&mut self) {
        self.is_done = false;
    }

    /// Adds the deletion of some obsolete rows to `batch`, and returns whether more are left. All changes after the
    /// revision `floor` are kept.
    pub(super) fn step(&mut self, rows: &impl Rows, compacted: i64, floor: i64, batch: &mut Batch) -> bool {
        if self.is_done || compacted <= 0 {
            return false;
        }
        let mut left = SWEEP_ROWS_MAX;
        // The values that the floor's revision wrote stay readable, but those that it replaced do not.
        let kinds = [
            (Some(Family::Gone), compacted),
            (Some(Family::Val), floor + 1),
            (None, floor),
        ];
        for (swept, (family, end)) in self.swept.iter_mut().zip(kinds) {
            let end = [&swept[..1], &layout::revision_key(end)].concat();
            let mut last = None;
            // Nested transactions can replace a value in the revision that set it. A watch still needs both events.
            let is_obsolete = |(_, key): &Row| family != Some(Family::Val) || layout::number_at(key, 0) < floor;
            let rows = rows.scan(Family::Meta, swept, Some(&end));
            for (row, key) in rows.take_while(is_obsolete).take(left) {
                left -= 1;
                match family {
                    Some(Family::Val) => delete_blob(batch, key),
                    Some(family) => batch.delete(family, key),
                    None => {}
                }
                batch.delete(Family::Meta, row.clone());
                last = Some(row);
            }
            if let Some(last) = last {
                *swept = Bytes::copy_from_slice(&last);
            }
        }
        self.is_done = left > 0;
        !self.is_done
    }
}

/// Deletes an out-of-line value and the event that set it, which an earlier release might otherwise still follow.
pub(super) fn delete_blob(batch: &mut Batch, value_key: Bytes) {
    batch.delete(Family::Ev, value_key.slice(..layout::REVISION_BYTES));
    batch.delete(Family::Val, value_key);
}
