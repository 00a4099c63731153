//! The count index, which counts the keys in a range without scanning all of it.
//!
//! ```text
//! keys    ""........"f".........."m"......"t"..........   boundaries: about every 256th key
//! counts       201        388          90       267       live keys in the gap up to the next boundary
//! range          [----------------------)                 = scan to "f", + 388, + scan from "m"
//! ```
//! Boundaries are grouped into blocks with subtotals, so counting 100 million keys adds up a few hundred numbers. The
//! index takes about 0.3 bytes of memory per key. Each block is stored as one row, and a flush writes only the changed
//! blocks.
//!
//! `view` and `writer` scan the two ends of a range and correct for changes since the index's revision.

use crate::options::Spacing;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Gap {
    low: Bytes,
    keys: i64,
}

#[derive(Clone, Debug)]
struct Block {
    gaps: Vec<Gap>,
    total: i64,
    is_dirty: bool,
}

/// The count index: exact key counts between sparse boundary keys.
#[derive(Clone, Debug)]
pub struct CountIndex {
    blocks: Vec<Block>,
    dropped: Vec<Bytes>,
    spacing: Spacing,
}

/// Divides a gap into smaller gaps of `gap_keys` keys each. `low` is the gap's lower boundary, and `keys` are its keys.
/// Returns each new boundary with its key count. Boundaries are long-lived, so their keys are copied.
pub fn place_boundaries(low: Bytes, keys: impl Iterator<Item = Bytes>, spacing: Spacing) -> Vec<(Bytes, i64)> {
    let mut gaps = vec![(low, 0)];
    for key in keys {
        match gaps.last_mut() {
            Some((_, counted)) if *counted < spacing.gap_keys as i64 => *counted += 1,
            _ => gaps.push((Bytes::copy_from_slice(&key), 1)),
        }
    }
    gaps
}

/// The part of a range that consists of complete gaps between boundaries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeGaps {
    /// Inclusive start.
    pub from: Bytes,
    /// Exclusive end.
    pub to: Option<Bytes>,
    /// Number of live keys.
    pub keys: i64,
}

impl WholeGaps {
    /// Returns whether `key` is in this part.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.from.as_ref() <= key && self.to.as_ref().is_none_or(|to| key < to.as_ref())
    }
}

impl CountIndex {
    /// Creates an index from boundaries and their counts. The first boundary must be the empty key.
    pub fn new(gaps: Vec<(Bytes, i64)>, spacing: Spacing) -> Self {
        assert!(
            gaps.first().is_some_and(|(low, _)| low.is_empty()),
            "the first boundary must be the empty key"
        );
        let gaps: Vec<_> = gaps.into_iter().map(|(low, keys)| Gap { low, keys }).collect();
        let blocks = gaps
            .chunks(spacing.block_gaps)
            .map(|gaps| Block::new(gaps.to_vec()))
            .collect();
        Self {
            blocks,
            dropped: Vec::new(),
            spacing,
        }
    }

    /// Makes [`Self::take_rows`] remove the saved blocks of another index, which start at the boundaries `dropped`.
    pub fn replacing(self, dropped: Vec<Bytes>) -> Self {
        Self { dropped, ..self }
    }

    /// Returns the lower boundary of the gap that contains `key`.
    pub fn boundary_of(&self, key: &[u8]) -> Bytes {
        let (block, gap) = self.find(key);
        self.blocks[block].gaps[gap].low.clone()
    }

    /// Returns the lower and upper boundary of the gap that contains `key`.
    fn around(&self, key: &[u8]) -> (Bytes, Option<Bytes>) {
        let (block, gap) = self.find(key);
        let next = self.blocks[block].gaps.get(gap + 1);
        let next = next.or_else(|| self.blocks.get(block + 1).map(|block| &block.gaps[0]));
        (
            self.blocks[block].gaps[gap].low.clone(),
            next.map(|gap| gap.low.clone()),
        )
    }

    /// Returns the bounds of the gaps that must be split after adding `deltas`.
    pub fn oversized_gaps(&self, deltas: &BTreeMap<Bytes, i64>) -> Vec<(Bytes, Option<Bytes>)> {
        let oversized_gaps = deltas
            .iter()
            .filter(|(low, delta)| self.keys_at(low) + *delta > 2 * self.spacing.gap_keys as i64);
        oversized_gaps.map(|(low, _)| self.around(low)).collect()
    }

    /// Returns the number of keys in the gap that starts at `low`.
    pub fn keys_at(&self, low: &[u8]) -> i64 {
        let (block, gap) = self.find(low);
        let gap = &self.blocks[block].gaps[gap];
        assert!(gap.low == low, "there is no count-index boundary at {low:?}");
        gap.keys
    }

    /// Returns the number of live keys.
    pub fn total(&self) -> i64 {
        self.blocks.iter().map(|block| block.total).sum()
    }

    /// Returns the bounds and total key count of the gaps that lie entirely within `[from, to)`, or `None` if no gap
    /// does.
    pub fn whole(&self, from: &[u8], to: Option<&[u8]>) -> Option<WholeGaps> {
        let first = self.first_at_or_after(from)?;
        let last = match to {
            // Exclude the gap that contains `to`, because it extends beyond the range.
            Some(to) => self.find(to),
            None => (self.blocks.len(), 0),
        };
        if first >= last {
            return None;
        }
        let from = self.blocks[first.0].gaps[first.1].low.clone();
        let to = self.blocks.get(last.0).map(|block| block.gaps[last.1].low.clone());
        Some(WholeGaps {
            from,
            to,
            keys: self.sum(first, last),
        })
    }

    /// Updates the key counts. `deltas` maps a gap's lower boundary to the change in its key count.
    pub fn add(&mut self, deltas: &BTreeMap<Bytes, i64>) {
        for (low, delta) in deltas {
            let (at, gap) = self.find(low);
            let block = &mut self.blocks[at];
            assert!(
                block.gaps[gap].low == low,
                "there is no count-index boundary at {low:?}"
            );
            block.gaps[gap].keys += delta;
            block.total += delta;
            block.is_dirty = true;
            let keys = block.gaps[gap].keys;
            assert!(keys >= 0, "the count-index gap at {low:?} counts {keys} keys");
            if keys < self.spacing.gap_keys_min as i64 {
                self.merge(at, gap);
            }
        }
    }

    /// Replaces one gap with several smaller gaps. The first new gap must start at the same key as the old gap.
    pub fn split(&mut self, new_gaps: Vec<(Bytes, i64)>) {
        let low = &new_gaps.first().expect("a split has at least one gap").0;
        let (at, gap) = self.find(low);
        let block = &mut self.blocks[at];
        let keys: i64 = new_gaps.iter().map(|(_, keys)| keys).sum();
        let old = &block.gaps[gap];
        assert!(
            old.low == low && old.keys == keys,
            "the count-index gap at {:?} counts {}, not {keys}",
            old.low,
            old.keys
        );
        block
            .gaps
            .splice(gap..=gap, new_gaps.into_iter().map(|(low, keys)| Gap { low, keys }));
        block.is_dirty = true;
        if block.gaps.len() > 2 * self.spacing.block_gaps {
            let gaps = std::mem::take(&mut block.gaps);
            let halves = gaps
                .chunks(self.spacing.block_gaps)
                .map(|gaps| Block::new(gaps.to_vec()));
            self.blocks.splice(at..=at, halves.collect::<Vec<_>>());
        }
    }

    /// Returns the blocks that changed since the previous call, keyed by their first boundary. A removed block is
    /// `None`. Write them in order, because a new block can start where a removed one did.
    pub fn take_rows(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut rows: Vec<_> = std::mem::take(&mut self.dropped)
            .into_iter()
            .map(|low| (low, None))
            .collect();
        for block in self.blocks.iter_mut().filter(|block| block.is_dirty) {
            block.is_dirty = false;
            rows.push((block.gaps[0].low.clone(), Some(block.encode())));
        }
        rows
    }

    /// Loads the index from all its rows, in key order. Empty blocks merge into the preceding gap. That also removes
    /// those of an earlier index, which the total would not reveal.
    ///
    /// Returns `None` if the rows do not form an index.
    pub fn from_rows(rows: impl Iterator<Item = Bytes>, spacing: Spacing) -> Option<Self> {
        let is_needed = |block: &Block| block.total != 0 || block.gaps[0].low.is_empty();
        let blocks: Vec<_> = rows.map(Block::decode).collect::<Option<_>>()?;
        let (blocks, empty): (Vec<_>, Vec<_>) = blocks.into_iter().partition(is_needed);
        let gaps = blocks.iter().flat_map(|block| &block.gaps);
        let is_valid = blocks.first()?.gaps[0].low.is_empty() && gaps.is_sorted_by(|a, b| a.low < b.low);
        let dropped = empty.iter().map(|block| block.gaps[0].low.clone()).collect();
        is_valid.then_some(Self {
            blocks,
            dropped,
            spacing,
        })
    }

    /// Locates the gap that contains `key`. Returns the index of its block and its index within that block.
    fn find(&self, key: &[u8]) -> (usize, usize) {
        let block = self.blocks.partition_point(|block| block.gaps[0].low <= key) - 1;
        let gap = self.blocks[block].gaps.partition_point(|gap| gap.low <= key) - 1;
        (block, gap)
    }

    fn first_at_or_after(&self, key: &[u8]) -> Option<(usize, usize)> {
        let (block, gap) = self.find(key);
        if self.blocks[block].gaps[gap].low == key {
            Some((block, gap))
        } else if gap + 1 < self.blocks[block].gaps.len() {
            Some((block, gap + 1))
        } else {
            (block + 1 < self.blocks.len()).then_some((block + 1, 0))
        }
    }

    fn sum(&self, first: (usize, usize), last: (usize, usize)) -> i64 {
        let keys = |gaps: &[Gap]| gaps.iter().map(|gap| gap.keys).sum::<i64>();
        if first.0 == last.0 {
            return keys(&self.blocks[first.0].gaps[first.1..last.1]);
        }
        let between: i64 = self.blocks[first.0 + 1..last.0].iter().map(|block| block.total).sum();
        let ending = self.blocks.get(last.0).map_or(0, |block| keys(&block.gaps[..last.1]));
        keys(&self.blocks[first.0].gaps[first.1..]) + between + ending
    }

    /// Merges a small key interval (`gap`) into the previous one if together they hold at most `gap_keys` keys.
    fn merge(&mut self, at: usize, gap: usize) {
        let keys = self.blocks[at].gaps[gap].keys;
        if gap > 0 {
            let block = &mut self.blocks[at];
            if block.gaps[gap - 1].keys + keys <= self.spacing.gap_keys as i64 {
                block.gaps[gap - 1].keys += keys;
                block.gaps.remove(gap);
            }
        } else if at > 0 && self.blocks[at].gaps.len() == 1 {
            // This is the block's only boundary, so merging removes the block.
            let before = &mut self.blocks[at - 1];
            let last = before.gaps.last_mut().expect("a block has a boundary");
            if last.keys + keys <= self.spacing.gap_keys as i64 {
                last.keys += keys;
                before.total += keys;
                before.is_dirty = true;
                let block = self.blocks.remove(at);
                self.dropped.push(block.gaps[0].low.clone());
            }
        }
    }
}

impl Block {
    fn new(gaps: Vec<Gap>) -> Self {
        let total = gaps.iter().map(|gap| gap.keys).sum();
        Self {
            gaps,
            total,
            is_dirty: true,
        }
    }

    fn encode(&self) -> Bytes {
        let mut row = BytesMut::new();
        for gap in &self.gaps {
            encode_varint(gap.low.len() as u64, &mut row);
            row.put_slice(&gap.low);
            encode_varint(gap.keys as u64, &mut row);
        }
        row.freeze()
    }

    fn decode(mut row: Bytes) -> Option<Self> {
        let mut gaps = Vec::new();
        while row.has_remaining() || gaps.is_empty() {
            let length = decode_varint(&mut row).ok()? as usize;
            let low = Bytes::copy_from_slice(row.get(..length)?);
            row.advance(length);
            let keys = u32::try_from(decode_varint(&mut row).ok()?).ok()?.into();
            gaps.push(Gap { low, keys });
        }
        Some(Self {
            is_dirty: false,
            ..Self::new(gaps)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spacing() -> Spacing {
        crate::StoreOptions::default().count_index
    }

    fn key(number: i64) -> Bytes {
        Bytes::from(format!("{number:06}"))
    }

    fn counted(keys: i64) -> CountIndex {
        let index = (0..keys / 10)
            .map(|i| (if i == 0 { Bytes::new() } else { key(i * 10) }, 10))
            .collect();
        CountIndex::new(index, spacing())
    }

    #[test]
    fn index_sums_the_key_counts_of_intervals_that_lie_fully_inside_the_range() {
        let index = counted(20_000);
        assert_eq!(index.total(), 20_000);
        for (from, to) in [(5, 25), (10, 20), (11, 19), (0, 19_999), (9_995, 15_005)] {
            let (low, high) = ((from + 9) / 10 * 10, to / 10 * 10);
            let whole = index.whole(&key(from), Some(&key(to)));
            if from == 0 || low < high {
                let whole = whole.expect("there is a whole gap");
                assert_eq!(
                    whole.keys,
                    if from == 0 { high - 10 } else { high - low },
                    "{from} {to}"
                );
            } else {
                assert_eq!(whole, None);
            }
        }
        assert_eq!(index.whole(b"", None).map(|whole| whole.keys), Some(20_000));
    }

    #[test]
    fn total_count_survives_save_and_reload_and_small_intervals_are_merged() {
        let mut index = counted(20_000);
        let mut rows: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut save = |index: &mut CountIndex| {
            for (low, row) in index.take_rows() {
                match row {
                    Some(row) => rows.insert(low, row),
                    None => rows.remove(&low),
                };
            }
            CountIndex::from_rows(rows.values().cloned(), spacing()).expect("the rows are intact")
        };
        assert_eq!(save(&mut index).total(), 20_000);
        let mut left = 20_000;
        for number in (10..20_000).step_by(10) {
            let low = index.around(&key(number)).0;
            index.add(&BTreeMap::from([(low, -i64::from(number % 20 == 0) * 5)]));
            left -= i64::from(number % 20 == 0) * 5;
        }
        assert_eq!(index.total(), left);
        let saved = save(&mut index);
        assert_eq!(saved.total(), left);
        assert!(saved.blocks.iter().map(|block| block.gaps.len()).sum::<usize>() < 200);
    }

    #[test]
    fn splitting_an_index_interval_preserves_the_total_key_count() {
        let mut index = CountIndex::new(vec![(Bytes::new(), 0)], spacing());
        index.add(&BTreeMap::from([(Bytes::new(), 600)]));
        index.split(
            (0..600)
                .map(|i| (if i == 0 { Bytes::new() } else { key(i) }, 1))
                .collect(),
        );
        assert_eq!(index.total(), 600);
        assert_eq!(index.blocks.len(), 3);
        assert_eq!(index.around(&key(256)), (key(256), Some(key(257))));
    }
}
