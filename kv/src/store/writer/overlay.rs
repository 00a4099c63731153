//! The write-batch overlay: the rows of one column family that a batch has read or changed. It is a hash table, because
//! an ordered map would compare each key about 50 times in a batch of 1,000 puts.
//!
//! An ordered index is built at the first range read and maintained until the batch ends. Few batches need it.

use bytes::Bytes;
use std::{
    cell::OnceCell,
    collections::BTreeMap,
    mem,
    ops::Bound::{Excluded, Included, Unbounded},
};
use xxhash_rust::xxh3::xxh3_64;

/// A row, or `None` if it is absent or deleted.
pub(crate) type MaybeRow = Option<Bytes>;

#[derive(Debug)]
struct Slot {
    hash: u64,
    key: Bytes,
    row: MaybeRow,
    is_changed: bool,
}

/// Rows that a batch has read or changed, by key.
#[derive(Debug, Default)]
pub(crate) struct BatchOverlay {
    slots: Vec<Slot>,
    /// An open-addressing table of 1-based positions in `slots`, at most half full. 0 marks a free bucket.
    buckets: Vec<u32>,
    /// The changed slots in key order, built on first use.
    ordered: OnceCell<BTreeMap<Bytes, usize>>,
}

impl BatchOverlay {
    /// Creates an empty overlay with capacity for `rows` rows.
    pub(crate) fn with_capacity(rows: usize) -> Self {
        Self {
            slots: Vec::with_capacity(rows),
            buckets: vec![0; (2 * rows).next_power_of_two()],
            ordered: OnceCell::new(),
        }
    }

    /// Returns the row if the batch has read or changed it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&MaybeRow> {
        let position = self.find(xxh3_64(key), key).ok()?;
        Some(&self.slots[position].row)
    }

    /// Caches a row that was read, unless the key is already present.
    pub(crate) fn cache_read(&mut self, key: Bytes, row: MaybeRow) {
        self.reserve();
        let hash = xxh3_64(&key);
        if let Err(bucket) = self.find(hash, &key) {
            self.add(bucket, hash, key, row, false);
        }
    }

    /// Changes a row.
    pub(crate) fn set(&mut self, key: Bytes, row: MaybeRow) {
        self.reserve();
        let hash = xxh3_64(&key);
        let position = match self.find(hash, &key) {
            Ok(position) => {
                let slot = &mut self.slots[position];
                (slot.row, slot.is_changed) = (row, true);
                position
            }
            Err(bucket) => self.add(bucket, hash, key, row, true),
        };
        if let Some(ordered) = self.ordered.get_mut() {
            ordered.insert(self.slots[position].key.clone(), position);
        }
    }

    /// Returns the changed rows in `[from, to)`, in order.
    pub(crate) fn changes_in(&self, from: &[u8], to: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, &MaybeRow)> {
        let is_empty = to.is_some_and(|to| to <= from);
        let changed = || self.slots.iter().enumerate().filter(|(_, slot)| slot.is_changed);
        let ordered = self
            .ordered
            .get_or_init(|| changed().map(|(position, slot)| (slot.key.clone(), position)).collect());
        let end = if is_empty {
            Excluded(from)
        } else {
            to.map_or(Unbounded, Excluded)
        };
        let range = ordered.range::<[u8], _>((Included(from), end));
        range.map(|(key, position)| (key, &self.slots[*position].row))
    }

    /// Returns all changes in key order, because the engine inserts sorted keys fastest.
    pub(crate) fn into_changes(self) -> impl Iterator<Item = (Bytes, MaybeRow)> {
        let mut changed: Vec<Slot> = self.slots.into_iter().filter(|slot| slot.is_changed).collect();
        let order = order(&changed, |slot| &slot.key);
        order.into_iter().map(move |position| {
            let slot = &mut changed[position];
            (mem::take(&mut slot.key), slot.row.take())
        })
    }

    fn add(&mut self, bucket: usize, hash: u64, key: Bytes, row: MaybeRow, is_changed: bool) -> usize {
        let slot = Slot {
            hash,
            key,
            row,
            is_changed,
        };
        self.slots.push(slot);
        self.buckets[bucket] = self.slots.len() as u32;
        self.slots.len() - 1
    }

    /// Returns `Ok` with the position of the key's slot, or `Err` with the free bucket to insert the key into.
    fn find(&self, hash: u64, key: &[u8]) -> Result<usize, usize> {
        let Some(mask) = self.buckets.len().checked_sub(1) else {
            return Err(0);
        };
        let mut bucket = hash as usize & mask;
        loop {
            let Some(position) = (self.buckets[bucket] as usize).checked_sub(1) else {
                return Err(bucket);
            };
            let slot = &self.slots[position];
            if slot.hash == hash && slot.key == key {
                return Ok(position);
            }
            bucket = (bucket + 1) & mask;
        }
    }

    /// Grows the table if necessary to fit one more row.
    fn reserve(&mut self) {
        if self.buckets.len() >= 2 * (self.slots.len() + 1) {
            return;
        }
        let buckets = (4 * (self.slots.len() + 1)).next_power_of_two();
        self.buckets = vec![0; buckets];
        for (slot, position) in self.slots.iter().zip(1..) {
            let mut bucket = slot.hash as usize & (buckets - 1);
            while self.buckets[bucket] != 0 {
                bucket = (bucket + 1) & (buckets - 1);
            }
            self.buckets[bucket] = position;
        }
    }
}

/// Sorts keys and removes duplicates.
pub(crate) fn sorted(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    let order = order(&keys, |key| key);
    let mut sorted: Vec<Bytes> = order
        .into_iter()
        .map(|position| mem::take(&mut keys[position]))
        .collect();
    sorted.dedup();
    sorted
}

/// Returns the indexes of `items`, sorted by key. Keys usually differ within the first 8 bytes after their common
/// prefix, so those bytes are compared as integers. That avoids dereferencing the keys, which are scattered in memory.
fn order<T>(items: &[T], key_of: fn(&T) -> &Bytes) -> Vec<usize> {
    let Some(first) = items.first().map(key_of) else {
        return Vec::new();
    };
    let common = |key: &Bytes| first.iter().zip(key).take_while(|(a, b)| a == b).count();
    let common = items.iter().map(|item| common(key_of(item))).min().unwrap_or(0);
    let number = |key: &Bytes| {
        let mut bytes = [0; 8];
        let rest = &key[common..];
        let length = rest.len().min(bytes.len());
        bytes[..length].copy_from_slice(&rest[..length]);
        u64::from_be_bytes(bytes)
    };
    let numbered = items.iter().map(key_of).map(number);
    let mut order: Vec<(u64, usize)> = numbered.zip(0..).collect();
    order.sort_unstable();
    // Ties are now in insertion order. A large delete inserts them in key order, which the sort detects in one pass.
    for ties in order.chunk_by_mut(|(a, _), (b, _)| a == b) {
        ties.sort_unstable_by_key(|(_, position)| key_of(&items[*position]));
    }
    order.into_iter().map(|(_, position)| position).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        format!("{number:05}").into()
    }

    #[test]
    fn overlay_returns_rows_that_were_read_or_changed() {
        let mut overlay = BatchOverlay::default();
        assert_eq!(overlay.get(b"a"), None);
        overlay.cache_read(key(1), Some("old".into()));
        assert_eq!(overlay.get(&key(1)), Some(&Some("old".into())));
        for number in (0..1000).rev() {
            overlay.set(key(number), (number % 3 > 0).then(|| key(number)));
        }
        assert_eq!(
            overlay.get(&key(1)),
            Some(&Some(key(1))),
            "the change replaces the row that was read"
        );
        assert_eq!(overlay.get(&key(999)), Some(&None));
        assert_eq!(overlay.get(&key(1000)), None);
        let changes: Vec<_> = overlay.into_changes().map(|(key, _)| key).collect();
        assert_eq!(changes, (0..1000).map(key).collect::<Vec<_>>());
    }

    #[test]
    fn overlay_range_read_sees_changes_made_after_an_earlier_range_read() {
        let mut overlay = BatchOverlay::default();
        overlay.cache_read(key(2), Some("unchanged".into()));
        overlay.set(key(3), Some("x".into()));
        let in_range = |overlay: &BatchOverlay, from, to: Option<u32>| {
            let (from, to) = (key(from), to.map(key));
            let found = overlay.changes_in(&from, to.as_deref());
            found.map(|(key, row)| (key.clone(), row.clone())).collect::<Vec<_>>()
        };
        assert_eq!(in_range(&overlay, 0, None), [(key(3), Some("x".into()))]);
        overlay.set(key(1), None);
        overlay.set(key(3), None);
        overlay.set(key(5), None);
        assert_eq!(in_range(&overlay, 1, Some(5)), [(key(1), None), (key(3), None)]);
        assert_eq!(in_range(&overlay, 5, Some(1)), []);
        assert_eq!(in_range(&overlay, 3, Some(3)), []);
    }

    #[test]
    fn keys_are_sorted_and_deduplicated_for_any_common_prefix_length() {
        let texts = [
            &[][..],
            &["same", "same"],
            &["", "\0", "\0\0", ""],
            &["b", "a"],
            &[
                "/registry/pods/ab",
                "/registry/pods/",
                "/registry/pods/aa",
                "/registry/pods/a\0",
                "/registry/pods/a",
            ],
            &["common12345678b", "common12345678a", "common1234567", "common12345678"],
            &["\u{7f}x", "\u{80}x", "x", "\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}"],
        ];
        for keys in texts {
            let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect();
            let expected: std::collections::BTreeSet<Bytes> = keys.iter().cloned().collect();
            assert_eq!(sorted(keys), expected.into_iter().collect::<Vec<_>>());
        }
    }
}
