//! Reads through a writer: the batch's changes overlay the engine's snapshot.

use super::Writer;
use crate::{
    auth::KeyRanges,
    engine::{Engine, Family, Row, Rows},
    history::HistoricalRows,
    options::StoreOptions,
    store::writer::overlay::MaybeRow,
};
use bytes::Bytes;
use std::{cmp::Ordering, iter::Peekable, ops::ControlFlow};

impl<E: Engine> HistoricalRows for Writer<'_, E> {
    fn options(&self) -> StoreOptions {
        *self.options
    }

    fn left_out(&self) -> &KeyRanges {
        self.registry.moved.keys()
    }
}

impl<E: Engine> Rows for Writer<'_, E> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let changed = match family {
            Family::Ev => self.events.get(key),
            family => self.overlays[family as usize].get(key),
        };
        changed.map_or_else(|| self.base.get(family, key), Clone::clone)
    }

    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
        // The batch keeps its events in `events` and all other rows in `overlays`, so exactly one of the two iterators
        // below exists.
        let events = (family == Family::Ev).then(|| self.events.in_range(from, to));
        let changed = (family != Family::Ev).then(|| self.overlays[family as usize].changes_in(from, to));
        let mut changes = events
            .into_iter()
            .flatten()
            .chain(changed.into_iter().flatten())
            .peekable();
        let mut stored = self.base.scan(family, from, to).peekable();
        std::iter::from_fn(move || next_row(&mut stored, &mut changes))
    }

    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        // The snapshot's `visit` copies no rows, but it applies only if this batch has not changed the range.
        if family != Family::Ev && self.overlays[family as usize].changes_in(from, to).next().is_none() {
            return self.base.visit(family, from, to, see);
        }
        let mut rows = self.scan(family, from, to);
        while rows.next().is_some_and(|(key, row)| see(&key, &row).is_continue()) {}
    }
}

/// Returns the next row of the merged sources. A change replaces or deletes the stored row with the same key.
fn next_row<'a>(
    stored: &mut Peekable<impl Iterator<Item = Row>>,
    changes: &mut Peekable<impl Iterator<Item = (&'a Bytes, &'a MaybeRow)>>,
) -> Option<Row> {
    loop {
        let Some((key, row)) = changes.peek() else {
            return stored.next();
        };
        match stored.peek().map_or(Ordering::Greater, |(stored, _)| stored.cmp(key)) {
            Ordering::Less => return stored.next(),
            Ordering::Equal => drop(stored.next()),
            Ordering::Greater => {}
        }
        let row = row.as_ref().map(|row| ((*key).clone(), row.clone()));
        changes.next();
        if row.is_some() {
            return row;
        }
    }
}
