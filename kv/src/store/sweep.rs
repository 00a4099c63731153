//! Incrementally deletes the rows that a compaction made obsolete.

use super::Store;
use crate::{
    engine::{Batch, Engine, Family, Row, Rows},
    format::layout,
};
use bytes::Bytes;

/// Maximum number of obsolete rows that one sweep deletes. Deleting this many takes about as long as a few hundred
/// puts.
const SWEEP_ROWS_MAX: usize = 1024;

impl<E: Engine> Store<E> {
    /// Deletes some of the tombstones, replaced blobs and journal rows that a compaction made obsolete. Returns whether
    /// more obsolete rows may remain.
    ///
    /// Command results and hashes do not depend on when a sweep runs, or on whether a crash undoes it.
    pub fn sweep(&mut self) -> bool {
        if self.is_swept || self.state.compact_revision <= 0 {
            return false;
        }
        let compacted = self.state.compact_revision;
        let mut batch = Batch::default();
        let mut left = SWEEP_ROWS_MAX;
        // Blobs are swept one revision further than the other rows, because a value that was replaced at the compacted
        // revision is no longer readable.
        let kinds = [
            (Some(Family::Gone), compacted),
            (Some(Family::Val), compacted + 1),
            (None, compacted),
        ];
        for (swept, (family, end)) in self.swept.iter_mut().zip(kinds) {
            let end = [&swept[..1], &layout::revision_key(end)].concat();
            let mut last = None;
            // Keep a blob that was written at the compacted revision, even if a nested transaction replaced it in that
            // same revision. A watch that starts there still needs both events.
            let is_obsolete = |(_, key): &Row| family != Some(Family::Val) || layout::number_at(key, 0) < compacted;
            let rows = self.view.snapshot.scan(Family::Meta, swept, Some(&end));
            for (row, key) in rows.take_while(is_obsolete).take(left) {
                left -= 1;
                if family == Some(Family::Val) {
                    // Also delete the event that wrote the blob, because an earlier release may still try to read that
                    // event.
                    batch.delete(Family::Ev, key.slice(..layout::REVISION_BYTES));
                }
                if let Some(family) = family {
                    batch.delete(family, key);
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
