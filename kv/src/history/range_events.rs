//! Finds the stored events of a key range, at a cost that does not depend on the changes to other keys.
//!
//! A scan of `ev` suits a range that has many of the events. For a quiet range it is cheaper to visit the range's keys
//! and follow their changes backward. Neither cost is known in advance, so the scan comes first. Whenever the number of
//! events that it has skipped has grown fourfold, the other method may use as much time as those took.

use super::{event_cache::Change, event_chain::change_before, historical_cache::EVENTS_PER_LOOKUP};
use crate::{
    engine::{Family, Rows},
    format::{
        event::EventRef,
        layout,
        record::{RecordRef, Revision},
    },
};
use proto::KeyRange;
use std::{iter, ops::ControlFlow, vec};

/// Returns the events of `range` from the event key `from` on, in order and possibly among events of other keys. The
/// first attempt to follow the keys comes after `skipped_max` such events. A concurrent compaction may leave gaps.
pub(crate) fn events_in<'a>(
    rows: &'a impl Rows,
    range: &'a KeyRange,
    from: &'a [u8],
    compacted: i64,
    mut skipped_max: usize,
) -> impl Iterator<Item = Change> + 'a {
    let (mut scan, mut skipped) = (rows.scan(Family::Ev, from, None), 0);
    let mut located: Option<vec::IntoIter<Revision>> = None;
    iter::from_fn(move || {
        if let Some(located) = &mut located {
            let at = located.next()?;
            let row = rows.get(Family::Ev, &layout::event_key(at))?;
            return Some(Change { at, row });
        }
        let (key, row) = scan.next()?;
        let at = layout::revision_of(&key);
        skipped += usize::from(!range.contains(EventRef::read(&row).key));
        // The events of the compacted revision are not all linked to their keys.
        if skipped >= skipped_max && at.main > compacted {
            located = changes_after(rows, range, at, skipped as i64).map(Vec::into_iter);
            skipped_max = 4 * skipped;
        }
        Some(Change { at, row })
    })
}

/// Returns the revisions of all changes to `range` that follow `after`, in order. Returns `None` if finding them takes
/// longer than scanning `budget` events.
fn changes_after(rows: &impl Rows, range: &KeyRange, after: Revision, mut budget: i64) -> Option<Vec<Revision>> {
    let mut changes = Vec::new();
    for family in [Family::Cur, Family::Gone] {
        rows.visit(family, range.from(), range.to().as_deref(), |_, row| {
            let last = match family {
                Family::Cur => RecordRef::read(row).modified,
                _ => layout::revision_of(row),
            };
            changes.extend((last > after).then_some(last));
            budget -= 1;
            if budget < 0 {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
    }
    let mut followed = 0;
    while changes.len() as i64 * EVENTS_PER_LOOKUP <= budget {
        let Some(at) = changes.get(followed) else {
            changes.sort_unstable();
            return Some(changes);
        };
        let earlier = change_before(&rows.get(Family::Ev, &layout::event_key(*at))?);
        changes.extend(earlier.filter(|earlier| *earlier > after));
        followed += 1;
    }
    None
}
