//! The event rows of a write batch. They arrive in key order, so they need neither a hash table nor sorting.

use crate::store::writer::overlay::MaybeRow;
use bytes::Bytes;

/// Events of a batch, in order.
#[derive(Debug, Default)]
pub(crate) struct BatchEvents {
    rows: Vec<(Bytes, MaybeRow)>,
}

impl BatchEvents {
    /// Creates an empty list with capacity for `rows` rows.
    pub(crate) fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
        }
    }

    /// Appends a row. Its key must be greater than all earlier keys.
    pub(crate) fn push(&mut self, key: Bytes, row: Bytes) {
        assert!(
            self.rows.last().is_none_or(|(last, _)| *last < key),
            "an event is older than the one before it"
        );
        self.rows.push((key, Some(row)));
    }

    /// Returns the row for `key`, if this batch added it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&MaybeRow> {
        let position = self.rows.binary_search_by(|(own, _)| own[..].cmp(key)).ok()?;
        Some(&self.rows[position].1)
    }

    /// Returns the rows in `[from, to)`.
    pub(crate) fn in_range(&self, from: &[u8], to: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, &MaybeRow)> {
        let below = |key: &[u8]| self.rows.partition_point(|(own, _)| own[..] < *key);
        let end = to.map_or(self.rows.len(), below);
        let rows = self.rows.get(below(from)..end).unwrap_or_default();
        rows.iter().map(|(key, row)| (key, row))
    }

    /// Returns all rows in key order.
    pub(crate) fn into_rows(self) -> impl Iterator<Item = (Bytes, MaybeRow)> {
        self.rows.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_events_are_found_by_key_and_by_range() {
        let mut events = BatchEvents::with_capacity(2);
        for key in ["b", "d", "f"] {
            events.push(key.into(), format!("row of {key}").into());
        }
        assert_eq!(events.get(b"d"), Some(&Some("row of d".into())));
        assert_eq!(events.get(b"e"), None);
        let keys = |from: &str, to: Option<&str>| {
            let rows = events.in_range(from.as_bytes(), to.map(str::as_bytes));
            rows.map(|(key, _)| key.clone()).collect::<Vec<_>>()
        };
        assert_eq!(keys("", None), ["b", "d", "f"]);
        assert_eq!(keys("c", Some("f")), ["d"]);
        assert_eq!(keys("f", Some("c")), [""; 0]);
        assert_eq!(events.into_rows().count(), 3);
    }
}
