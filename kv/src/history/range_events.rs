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
use bytes::Bytes;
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
            let look_up = |at| rows.get(Family::Ev, &layout::event_key(at));
            let lookups_max = skipped / EVENTS_PER_LOOKUP as usize;
            let last = last_changes(rows, range, at, skipped);
            located = last
                .and_then(|last| changes_after(last, at, lookups_max, look_up))
                .map(Vec::into_iter);
            skipped_max = 4 * skipped;
        }
        Some(Change { at, row })
    })
}

/// Returns the last change of each key of `range` that has changed since `after`. Returns `None` if the range has more
/// than `keys_max` keys and tombstones.
pub(crate) fn last_changes(
    rows: &impl Rows,
    range: &KeyRange,
    after: Revision,
    keys_max: usize,
) -> Option<Vec<Revision>> {
    let mut changes = Vec::new();
    let mut keys = 0;
    for family in [Family::Cur, Family::Gone] {
        rows.visit(family, range.from(), range.to().as_deref(), |_, row| {
            let last = match family {
                Family::Cur => RecordRef::read(row).modified,
                _ => layout::revision_of(row),
            };
            changes.extend((last > after).then_some(last));
            keys += 1;
            if keys > keys_max {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        if keys > keys_max {
            return None;
        }
    }
    Some(changes)
}

/// Follows keys backward from their last `changes`, and returns all their changes after `after`, in order. Calls
/// `look_up` once for each. Returns `None` if they are more than `lookups_max`, or if an event is missing.
pub(crate) fn changes_after(
    mut changes: Vec<Revision>,
    after: Revision,
    lookups_max: usize,
    mut look_up: impl FnMut(Revision) -> Option<Bytes>,
) -> Option<Vec<Revision>> {
    changes.retain(|last| *last > after);
    let mut followed = 0;
    while changes.len() <= lookups_max {
        let Some(at) = changes.get(followed) else {
            changes.sort_unstable();
            return Some(changes);
        };
        let earlier = change_before(&look_up(*at)?);
        changes.extend(earlier.filter(|earlier| *earlier > after));
        followed += 1;
    }
    None
}
