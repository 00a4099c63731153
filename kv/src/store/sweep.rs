//! Incrementally deletes the rows that a compaction made obsolete.

use bytes::Bytes;

use super::Store;
use crate::{
    engine::{Batch, Engine, Family, Row, Rows},
    format::layout,
};

/// Maximum number of obsolete rows that one sweep deletes. Deleting this many takes about as long as a few hundred
/// puts.
const SWEEP_ROWS_MAX: usize = 1024;

impl<E: Engine> Store<E> {
    /// Deletes some of the tombstones, replaced blobs and journal rows that a compaction made obsolete. Returns false
    /// when none are left. Neither the timing of a sweep nor losing it in a crash changes any result or hash.
    ///
    /// With a [`HistoryHold`](crate::HistoryHold), call it periodically: it also applies changes to the hold.
    pub fn sweep(&mut self) -> bool {
        let is_measuring = self.advance_hold();
        self.delete_obsolete_rows() || is_measuring
    }

    fn delete_obsolete_rows(&mut self) -> bool {
        if self.is_swept || self.state.compact_revision <= 0 {
            return false;
        }
        let floor = self.history_floor();
        let mut batch = Batch::default();
        let mut left = SWEEP_ROWS_MAX;
        // The values that the floor's revision wrote stay readable, but those that it replaced do not.
        let kinds = [
            (Some(Family::Gone), self.state.compact_revision),
            (Some(Family::Val), floor + 1),
            (None, floor),
        ];
        for (swept, (family, end)) in self.swept.iter_mut().zip(kinds) {
            let end = [&swept[..1], &layout::revision_key(end)].concat();
            let mut last = None;
            // Nested transactions can replace a value in the revision that set it. A watch still needs both events.
            let is_obsolete = |(_, key): &Row| family != Some(Family::Val) || layout::number_at(key, 0) < floor;
            let rows = self.view.snapshot.scan(Family::Meta, swept, Some(&end));
            for (row, key) in rows.take_while(is_obsolete).take(left) {
                left -= 1;
                match family {
                    Some(Family::Val) => delete_blob(&mut batch, key),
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
        self.is_swept = left > 0;
        if !batch.is_empty() {
            self.engine.write(&batch);
            // Publish a new view. The current view's snapshot pins the deleted rows, and would otherwise do so until
            // the next write.
            self.publish_view(self.engine.snapshot());
        }
        !self.is_swept
    }
}

/// Deletes an out-of-line value and the event that set it, which an earlier release might otherwise still follow.
pub(super) fn delete_blob(batch: &mut Batch, value_key: Bytes) {
    batch.delete(Family::Ev, value_key.slice(..layout::REVISION_BYTES));
    batch.delete(Family::Val, value_key);
}
