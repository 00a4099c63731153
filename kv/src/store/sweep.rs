//! Incrementally deletes the rows that a compaction, or the end of a restore, made obsolete.

use bytes::Bytes;

use crate::{
    arena::Arena,
    engine::{Batch, Family, Row, Rows},
    format::{
        event::{Before, EventRef, encode_event},
        layout,
        record::RecordRef,
    },
    options::Portion,
};

const FIRST_CHUNK: Bytes = Bytes::from_static(&[layout::STAGED_CHUNK]);

/// The progress of deleting obsolete tombstones, replaced blobs and journal rows.
pub(super) struct Sweeper {
    /// Whether all rows that compactions made obsolete are deleted.
    is_done: bool,
    /// The last deleted key among the rows for tombstones, replaced blobs and the journal. Resuming at these keys
    /// avoids scanning over deleted rows.
    swept: [Bytes; 3],
    /// The key of the first event that [`Self::drop_copies`] has not seen.
    unseen: Bytes,
    /// The key from which staged chunks may be obsolete, or `None` if none are.
    next_chunk: Option<Bytes>,
    step: Portion,
}

impl Sweeper {
    pub(super) fn new(step: Portion) -> Self {
        Self {
            step,
            unseen: Bytes::new(),
            next_chunk: Some(FIRST_CHUNK),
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
        let mut left = self.step;
        // The values that the floor's revision wrote stay readable, but those that it replaced do not.
        let kinds = [
            (Some(Family::Gone), compacted + 1),
            (Some(Family::Val), floor + 1),
            (None, floor),
        ];
        for (swept, (family, end)) in self.swept.iter_mut().zip(kinds) {
            let end = [&swept[..1], &layout::revision_key(end)].concat();
            let mut last = None;
            // Nested transactions can replace a value in the revision that set it. A watch still needs both events.
            let is_obsolete = |(_, key): &Row| family != Some(Family::Val) || layout::number_at(key, 0) < floor;
            let rows = rows.scan(Family::Meta, swept, Some(&end));
            for (row, key) in rows.take_while(is_obsolete).take_while(|(_, key)| left.take(key.len())) {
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
        self.drop_copies(rows, compacted, &mut left, batch);
        self.is_done = !left.is_used_up();
        !self.is_done
    }

    /// Records that staged chunks may have become obsolete.
    pub(super) fn resume_chunks(&mut self) {
        self.next_chunk = Some(FIRST_CHUNK);
    }

    /// Adds the deletion of some chunks to `batch`, except those of the restore `kept_id`. Returns whether more are left.
    ///
    /// A swap cannot delete its own chunk: a crash could keep that deletion and undo the rest, and the replay would lack
    /// the chunk.
    pub(super) fn drop_chunks(&mut self, rows: &impl Rows, kept_id: Option<u64>, batch: &mut Batch) -> bool {
        let Some(from) = self.next_chunk.take() else {
            return false;
        };
        let end = Bytes::from_static(&[layout::STAGED_CHUNK + 1]);
        let [kept_from, kept_to] = match kept_id {
            Some(id) => [0, u64::MAX].map(|number| layout::staged_chunk(id, number)),
            None => [end.clone(), end.clone()],
        };
        let ranges = [(&from, &kept_from), ((&from).max(&kept_to), &end)];
        let ranges = ranges.into_iter().filter(|(from, to)| from < to);
        let mut keys = ranges.flat_map(|(from, to)| rows.keys(Family::Meta, from, Some(to)));
        for key in keys.by_ref().take(self.step.rows) {
            batch.delete(Family::Val, key.clone());
            batch.delete(Family::Meta, key);
        }
        self.next_chunk = keys.next();
        self.next_chunk.is_some()
    }

    /// Rewrites the deletes of the compacted revision that consist mostly of the previous value. A watch may still start
    /// with these events, but it gets no previous values for them.
    fn drop_copies(&mut self, rows: &impl Rows, compacted: i64, left: &mut Portion, batch: &mut Batch) {
        let [first, end] = [compacted, compacted + 1].map(layout::revision_key);
        let (from, mut arena) = (
            first.max(std::mem::replace(&mut self.unseen, end.clone())),
            Arena::default(),
        );
        for (key, row) in rows.scan(Family::Ev, &from, Some(&end)) {
            if !left.take(row.len()) {
                self.unseen = Bytes::copy_from_slice(&key);
                return;
            }
            let event = EventRef::read(&row);
            if let (None, Before::Embedded(copy)) = (event.record(), event.before())
                && 3 * copy.len() > 2 * (key.len() + row.len())
            {
                let before = Before::Referenced(RecordRef::read(copy).modified);
                let (row, _) = encode_event(event.key, None, before, event.floor().unwrap_or(compacted), &mut arena);
                batch.put(Family::Ev, key, row);
            }
        }
    }
}

/// Deletes an out-of-line value and the event that set it, which an earlier release might otherwise still follow.
pub(super) fn delete_blob(batch: &mut Batch, value_key: Bytes) {
    batch.delete(Family::Ev, value_key.slice(..layout::REVISION_BYTES));
    batch.delete(Family::Val, value_key);
}
