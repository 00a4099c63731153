//! Reads through a writer: the batch's changes overlay the engine's snapshot.

use super::Writer;
use crate::{
    engine::{Engine, Family, Row, Rows},
    store::writer::overlay::Held,
};
use bytes::Bytes;
use std::{cmp::Ordering, iter::Peekable, ops::ControlFlow};

impl<E: Engine> Rows for Writer<'_, E> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let touched = match family {
            Family::Ev => self.events.get(key),
            family => self.touched[family as usize].get(key),
        };
        touched.map_or_else(|| self.base.get(family, key), Clone::clone)
    }

    fn scan<'a>(&'a self, family: Family, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Row> + 'a {
        // Of one of the two there are none.
        let events = (family == Family::Ev).then(|| self.events.in_range(from, to));
        let touched = (family != Family::Ev).then(|| self.touched[family as usize].changes_in(from, to));
        let mut over = events
            .into_iter()
            .flatten()
            .chain(touched.into_iter().flatten())
            .peekable();
        let mut under = self.base.scan(family, from, to).peekable();
        std::iter::from_fn(move || next_row(&mut under, &mut over))
    }

    fn measure(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        see: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        // The snapshot can skip out-of-line values, but it does not know this batch's changes.
        if family != Family::Ev && self.touched[family as usize].changes_in(from, to).next().is_none() {
            self.base.measure(family, from, to, see);
        } else {
            self.visit(family, from, to, see);
        }
    }
}

/// The next row of two sources, of which `over` decides where both have a key.
fn next_row<'a>(
    under: &mut Peekable<impl Iterator<Item = Row>>,
    over: &mut Peekable<impl Iterator<Item = (&'a Bytes, &'a Held)>>,
) -> Option<Row> {
    loop {
        let Some((key, row)) = over.peek() else {
            return under.next();
        };
        match under.peek().map_or(Ordering::Greater, |(under, _)| under.cmp(key)) {
            Ordering::Less => return under.next(),
            Ordering::Equal => drop(under.next()),
            Ordering::Greater => {}
        }
        let row = row.as_ref().map(|row| ((*key).clone(), row.clone()));
        over.next();
        if row.is_some() {
            return row;
        }
    }
}
