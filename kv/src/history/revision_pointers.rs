//! Previous-revision pointers. For each recent revision, a pointer gives the previous revision that changed the same
//! key, so that a historical read can follow a key's changes without reading events.
//!
//! ```text
//! revision   6   7   8   9        "a" was written at 3, 6 and 9. Reading it at 5:
//! pointer    3   -   1   3        9 - 3 = 6, which is too new; 6 - 3 = 3, which is the result
//! ```
//! A pointer takes 4 bytes and stores no key, and the writer only appends. An index by key and revision would also
//! avoid the reads, but would add a search to every write.
//!
//! Only the first event of each revision gets a pointer, which is enough for Kubernetes because it changes one key per
//! revision. Pointers are an optimization and are lost on restart. When a pointer is missing, the reader falls back to
//! `historical_cache` and `event_chain`.

#![allow(clippy::disallowed_types, reason = "a short lock that readers share with the writer")]

use crate::{
    format::{
        event::{Before, EventRef},
        record::Revision,
    },
    history::event_cache::Change,
};
use std::{
    collections::VecDeque,
    iter,
    num::NonZeroU32,
    ops::ControlFlow,
    sync::{RwLock, RwLockWriteGuard},
};

const NO_PANIC: &str = "nothing that holds this lock panics: a panic ends the process";

/// The pointers of the latest revisions.
#[derive(Debug, Default)]
pub(crate) struct RevisionPointers(RwLock<Window>);

#[derive(Debug, Default)]
struct Window {
    /// The revision of the first pointer.
    start: i64,
    pointers: VecDeque<Option<Pointer>>,
}

/// The distance in revisions to the key's previous change, shifted left by 1 bit. The low bit is set if the event
/// references its previous value, in which case compaction keeps the earlier event.
#[derive(Clone, Copy, Debug)]
struct Pointer(NonZeroU32);

impl RevisionPointers {
    /// Adds the changes of one batch. Evicts the oldest pointers to stay within `bytes_max`.
    pub(crate) fn push(&self, changes: &[Change], bytes_max: usize) {
        let count_max = (bytes_max / size_of::<Option<Pointer>>()).clamp(1, i32::MAX as usize) as i64;
        let mut window = self.write();
        for change in changes {
            if let Some(pointer) = Pointer::of(change) {
                window.evict_before(change.at.main + 1 - count_max);
                window.push(change.at.main, pointer);
            }
        }
    }

    /// Drops the pointers up to a compacted revision.
    pub(crate) fn compact(&self, revision: i64) {
        self.write().evict_before(revision + 1);
    }

    /// Follows a key's pointers backward from its change `at`, which must be later than `revision`.
    ///
    /// Returns `Break` with the event that holds the key's record as of `revision`. If the key's first later change
    /// stores a reference, that is the referenced event. Otherwise it is the later change itself.
    ///
    /// Returns `Continue` with the earliest change reached if a pointer is missing or the step limit is reached.
    pub(crate) fn follow(&self, mut at: Revision, revision: i64, steps_max: usize) -> ControlFlow<Revision, Revision> {
        let window = self.0.read().expect(NO_PANIC);
        for _ in 0..steps_max {
            let Some(pointer) = window.pointer(at) else { break };
            let main = at.main - pointer.revisions();
            let earlier = Revision { main, sub: 0 };
            if main <= revision {
                return ControlFlow::Break(if pointer.is_reference() { earlier } else { at });
            }
            at = earlier;
        }
        ControlFlow::Continue(at)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Window> {
        self.0.write().expect(NO_PANIC)
    }
}

impl Window {
    fn push(&mut self, main: i64, pointer: Pointer) {
        if self.pointers.is_empty() {
            self.start = main;
        }
        let skipped = usize::try_from(main - self.start - self.pointers.len() as i64);
        let skipped = skipped.expect("events come in the order of their revisions");
        self.pointers.extend(iter::repeat_n(None, skipped));
        self.pointers.push_back(Some(pointer));
    }

    fn evict_before(&mut self, main: i64) {
        let count = (main - self.start).clamp(0, self.pointers.len() as i64);
        self.pointers.drain(..count as usize);
        self.start += count;
    }

    fn pointer(&self, at: Revision) -> Option<Pointer> {
        let position = usize::try_from(at.main - self.start).ok().filter(|_| at.sub == 0)?;
        *self.pointers.get(position)?
    }
}

impl Pointer {
    fn of(change: &Change) -> Option<Self> {
        let before = EventRef::read(&change.row).before();
        let (then, referenced) = (before.revision()?, u32::from(matches!(before, Before::Referenced(_))));
        if change.at.sub != 0 || then.sub != 0 {
            return None;
        }
        let pointer = u32::try_from(change.at.main - then.main).ok()?.checked_mul(2)? + referenced;
        pointer.try_into().ok().map(Self)
    }

    fn revisions(self) -> i64 {
        i64::from(self.0.get() / 2)
    }

    fn is_reference(self) -> bool {
        self.0.get() % 2 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        arena::Arena,
        format::{event::encode_event, record::Record},
    };
    use ControlFlow::{Break, Continue};

    const STEPS_MAX: usize = 64;
    const AMPLE_BYTES: usize = 1 << 20;

    fn first(main: i64) -> Revision {
        Revision { main, sub: 0 }
    }

    fn change(at: Revision, before: Before<'_>) -> Change {
        let (row, _) = encode_event(b"k", None, before, 0, &mut Arena::default());
        Change { at, row }
    }

    fn referenced(main: i64, then: i64) -> Change {
        change(first(main), Before::Referenced(first(then)))
    }

    #[test]
    fn pointer_traversal_stops_at_the_event_that_holds_the_historical_record() {
        let embedded = Record {
            create_revision: 3,
            modified: first(6),
            version: 2,
            lease: 0,
            value: "v".into(),
        };
        let changes = [
            referenced(6, 3),
            change(first(9), Before::Embedded(&embedded.encode())),
            change(first(12), Before::Deleted(first(9))),
            referenced(15, 12),
        ];
        let pointers = RevisionPointers::default();
        pointers.push(&changes, AMPLE_BYTES);
        let found = [14, 11, 8, 5, 2].map(|revision| pointers.follow(first(15), revision, STEPS_MAX));
        let [a, b, c, d] = [12, 12, 9, 3].map(|main| Break(first(main)));
        assert_eq!(found, [a, b, c, d, Continue(first(3))]);
    }

    #[test]
    fn only_the_first_event_of_a_revision_gets_a_pointer() {
        let second = Revision { main: 6, sub: 1 };
        let changes = [
            referenced(6, 3),
            change(second, Before::Referenced(first(4))),
            change(first(7), Before::Referenced(second)),
        ];
        let pointers = RevisionPointers::default();
        pointers.push(&changes, AMPLE_BYTES);
        for at in [second, first(7)] {
            assert_eq!(pointers.follow(at, 5, STEPS_MAX), Continue(at));
        }
    }

    #[test]
    fn pointers_are_dropped_at_the_size_limit_on_compaction_and_after_a_large_revision_jump() {
        let pointers = RevisionPointers::default();
        let changes: Vec<_> = (2..=50).map(|main| referenced(main, main - 1)).collect();
        pointers.push(&changes, 40);
        assert_eq!(pointers.follow(first(50), 0, STEPS_MAX), Continue(first(40)));
        pointers.compact(45);
        assert_eq!(pointers.follow(first(50), 45, STEPS_MAX), Break(first(45)));
        assert_eq!(pointers.write().pointers.len(), 5);
        // The skipped revisions have no pointers and take no space. The second change is too far from its predecessor
        // for a 4-byte pointer.
        pointers.push(&[referenced(1 << 30, 50), referenced(1 << 40, 1 << 30)], 40);
        assert_eq!(pointers.write().pointers.len(), 1);
        assert_eq!(pointers.follow(first(1 << 30), 0, STEPS_MAX), Continue(first(50)));
        assert_eq!(pointers.follow(first(1 << 40), 0, STEPS_MAX), Continue(first(1 << 40)));
    }

    #[test]
    fn pointer_traversal_stops_at_the_step_limit() {
        let pointers = RevisionPointers::default();
        let changes: Vec<_> = (2..=1000).map(|main| referenced(main, main - 1)).collect();
        pointers.push(&changes, AMPLE_BYTES);
        let reached = first(1000 - STEPS_MAX as i64);
        assert_eq!(pointers.follow(first(1000), 1, STEPS_MAX), Continue(reached));
    }
}
