//! Computes the size of a range's response without building it.

use crate::{
    format::{record::RecordRef, state::State},
    history::{HistoricalRows, MissingEvent, values},
    read::range::{self, At, Cost, Order},
};
use bytes::Bytes;
use proto::{
    KeyRange,
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
};
use std::{borrow::Cow, cell::Cell, cmp::Ordering, collections::BinaryHeap, ops::ControlFlow};

/// Maximum total size of the values kept in memory while measuring a range that is sorted by value. A value that is not
/// kept is read again for each comparison.
const RANKED_VALUES_BYTES_MAX: usize = 32 << 20;

/// Returns an upper bound for the size of any range, at any [`Cost`], without reading a key.
pub(crate) fn upper_bound(state: &State, at: At) -> usize {
    match at {
        At::Latest => state.live_bytes as usize + state.keys_total as usize * Cost::PAIR.overhead_bytes,
        At::Revision(_) => usize::MAX,
    }
}

/// Returns whether the size that [`measure`] computes exceeds `bytes_max`. Skips sorting if the range would fit in any
/// order.
pub(crate) fn exceeds<R: HistoricalRows>(
    rows: &R,
    request: &RangeRequest,
    at: At,
    cost: Cost,
    bytes_max: usize,
) -> Result<bool, MissingEvent> {
    if let (Order::By(..), Some(limit)) = (range::order(request), range::limit(request)) {
        let (mut total, mut largest) = (0, 0);
        visit(rows, request, at, |key, record| {
            let bytes = cost.of(key, record.value.len());
            (total, largest) = (total + bytes, bytes.max(largest));
            ControlFlow::Continue(())
        })?;
        if total.min(largest.saturating_mul(limit.saturating_add(1))) <= bytes_max {
            return Ok(false);
        }
    }
    Ok(measure(rows, request, at, cost, bytes_max)? > bytes_max)
}

/// Returns the size of the pairs that a range must hold in memory at the same time. Once the size exceeds `bytes_max`,
/// stops early and returns the size so far.
///
/// A sorted range with a limit keeps the `limit + 1` pairs that sort first among those scanned so far. Its size is the
/// peak size of those pairs during the scan.
pub(crate) fn measure<R: HistoricalRows>(
    rows: &R,
    request: &RangeRequest,
    at: At,
    cost: Cost,
    bytes_max: usize,
) -> Result<usize, MissingEvent> {
    if request.count_only {
        return Ok(0);
    }
    let limit = range::limit(request);
    if let (Order::By(target, order), Some(limit)) = (range::order(request), limit) {
        let keep = limit.saturating_add(1);
        return measure_best(rows, request, at, cost, bytes_max, (target, order, keep));
    }
    let (mut pairs, mut bytes) = (0, 0);
    visit(rows, request, at, |key, record| {
        pairs += 1;
        bytes += cost.of(key, record.value.len());
        stop_if(bytes > bytes_max || Some(pairs) == limit)
    })?;
    Ok(bytes)
}

fn measure_best<R: HistoricalRows>(
    rows: &R,
    request: &RangeRequest,
    at: At,
    cost: Cost,
    bytes_max: usize,
    (target, order, keep): (SortTarget, SortOrder, usize),
) -> Result<usize, MissingEvent> {
    let is_descending = order == SortOrder::Descend;
    if target != SortTarget::Value {
        let mut best = Best::new(keep);
        visit(rows, request, at, |key, record| {
            let rank = match target {
                SortTarget::Version => record.version,
                SortTarget::Create => record.create_revision,
                SortTarget::Mod => record.modified.main,
                SortTarget::Key | SortTarget::Value => best.seen,
            };
            best.add(
                if is_descending { !rank } else { rank },
                cost.of(key, record.value.len()),
            );
            stop_if(best.peak_bytes > bytes_max)
        })?;
        return Ok(best.peak_bytes);
    }
    let is_event_missing = Cell::new(false);
    let read = |key: &[u8]| {
        let record = range::get(rows, key, at).inspect_err(|_| is_event_missing.set(true));
        record
            .ok()
            .flatten()
            .map_or_else(Bytes::new, |record| values::load(rows, record).value)
    };
    let mut best = Best::new(keep);
    visit(rows, request, at, |key, record| {
        let is_kept = record.value.len() <= key.len().max(RANKED_VALUES_BYTES_MAX / keep);
        let rank = ValueRank {
            bytes: if is_kept {
                values::load(rows, record.map(Bytes::copy_from_slice)).value
            } else {
                Bytes::copy_from_slice(key)
            },
            read: if is_kept { None } else { Some(&read) },
            is_descending,
        };
        best.add(rank, cost.of(key, record.value.len()));
        stop_if(best.peak_bytes > bytes_max)
    })?;
    if is_event_missing.get() {
        return Err(MissingEvent);
    }
    Ok(best.peak_bytes)
}

/// Tracks the sizes of the `keep` pairs that sort first among those seen so far. Of two pairs with equal rank, the one
/// scanned earlier is kept.
struct Best<K> {
    /// The kept pairs as (rank, position in the scan, size in bytes). The pair that sorts last is on top.
    heap: BinaryHeap<(K, i64, usize)>,
    keep: usize,
    seen: i64,
    bytes: usize,
    peak_bytes: usize,
}

impl<K: Ord> Best<K> {
    fn new(keep: usize) -> Self {
        Self {
            heap: BinaryHeap::new(),
            keep,
            seen: 0,
            bytes: 0,
            peak_bytes: 0,
        }
    }

    fn add(&mut self, rank: K, bytes: usize) {
        let pair = (rank, self.seen, bytes);
        self.seen += 1;
        if self.heap.len() < self.keep {
            self.bytes += bytes;
            self.heap.push(pair);
        } else if let Some(mut worst) = self.heap.peek_mut()
            && pair < *worst
        {
            self.bytes = self.bytes - worst.2 + bytes;
            *worst = pair;
        }
        self.peak_bytes = self.peak_bytes.max(self.bytes);
    }
}

type ReadValue<'a> = &'a dyn Fn(&[u8]) -> Bytes;

/// The rank of a pair in a range that is sorted by value.
struct ValueRank<'a> {
    /// The value itself if it is kept in memory, or else the key with which `read` fetches the value.
    bytes: Bytes,
    read: Option<ReadValue<'a>>,
    is_descending: bool,
}

impl ValueRank<'_> {
    fn value(&self) -> Cow<'_, [u8]> {
        match self.read {
            Some(read) => Cow::Owned(read(&self.bytes).into()),
            None => Cow::Borrowed(&self.bytes),
        }
    }
}

impl Ord for ValueRank<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let ordering = self.value().cmp(&other.value());
        if self.is_descending {
            ordering.reverse()
        } else {
            ordering
        }
    }
}

impl PartialOrd for ValueRank<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ValueRank<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ValueRank<'_> {}

/// Calls `see` for each key of the range that passes the request's filters.
fn visit<R: HistoricalRows>(
    rows: &R,
    request: &RangeRequest,
    at: At,
    mut see: impl FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
) -> Result<(), MissingEvent> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    if range.is_empty() {
        return Ok(());
    }
    let mut see_if_passes = |key: &[u8], record: RecordRef<'_>| {
        if range::passes(request, record.create_revision, record.modified.main) {
            see(key, record)
        } else {
            ControlFlow::Continue(())
        }
    };
    let KeyRange::Key(key) = &range else {
        return range::visit(rows, range.from(), range.to().as_deref(), at, see_if_passes);
    };
    // A lookup costs much less than a scan.
    if let Some(record) = range::get(rows, key, at)? {
        let _ = see_if_passes(key, record.borrowed());
    }
    Ok(())
}

fn stop_if(is_done: bool) -> ControlFlow<()> {
    if is_done {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        MemoryEngine, Record, Revision,
        engine::{Batch, Engine, Family},
    };
    use proptest::{collection::vec, prelude::*, sample::select};

    /// Returns whether earlier releases would reject a transaction with this range. They collect the range, and fail as
    /// soon as the pairs that could still be returned exceed the size limit.
    fn is_rejected_by_earlier_releases(pairs: &[(Bytes, Record)], request: &RangeRequest, bytes_max: usize) -> bool {
        let keep = range::limit(request).map_or(usize::MAX, |limit| limit.saturating_add(1));
        let mut kept = Vec::new();
        for pair @ (_, record) in pairs {
            if !range::passes(request, record.create_revision, record.modified.main) {
                continue;
            }
            kept.push(pair);
            if let Order::By(target, order) = range::order(request) {
                kept.sort_by(|(a_key, a), (b_key, b)| {
                    let ordering = match target {
                        SortTarget::Key => a_key.cmp(b_key),
                        SortTarget::Version => a.version.cmp(&b.version),
                        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                        SortTarget::Mod => a.modified.main.cmp(&b.modified.main),
                        SortTarget::Value => a.value.cmp(&b.value),
                    };
                    if order == SortOrder::Descend {
                        ordering.reverse()
                    } else {
                        ordering
                    }
                });
                kept.truncate(keep);
            } else if kept.len() == keep {
                return false;
            }
            let value_bytes = |record: &Record| if request.keys_only { 0 } else { record.value.len() };
            let sizes = kept.iter().map(|(key, record)| key.len() + value_bytes(record) + 64);
            if sizes.sum::<usize>() > bytes_max {
                return true;
            }
        }
        false
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 3_000,
            rng_seed: proptest::test_runner::RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn size_check_rejects_the_same_ranges_as_earlier_releases(
            records in vec((1..90_usize, 1..4_i64, 1..4_i64, 1..4_i64, 0..3_u8, 0..200_usize), 0..12),
            (sort_order, sort_target, keys_only, min_mod_revision) in (0..3, 0..5, any::<bool>(), 0..3_i64),
            limit in select(vec![-1, 0, 1, 2, 3, 5, i64::MAX]),
            bytes_max in 0..1_200_usize,
        ) {
            let (engine, mut batch, mut pairs) = (MemoryEngine::new(), Batch::default(), Vec::new());
            for (number, (key_bytes, create_revision, main, version, byte, value_bytes)) in (1_u8..).zip(records) {
                let (modified, value) = (Revision { main, sub: 0 }, vec![byte; value_bytes].into());
                let record = Record { create_revision, modified, version, lease: 0, value };
                let key = Bytes::from(vec![number; key_bytes]);
                batch.put(Family::Cur, key.clone(), record.encode());
                pairs.push((key, record));
            }
            engine.write(&batch);
            let request = RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                limit, sort_order, sort_target, keys_only, min_mod_revision,
                ..RangeRequest::default()
            };
            let found = exceeds(&engine.snapshot(), &request, At::Latest, Cost::encoded(&request), bytes_max);
            prop_assert_eq!(found, Ok(is_rejected_by_earlier_releases(&pairs, &request, bytes_max)));
        }
    }

    #[test]
    fn values_sort_the_same_whether_held_in_memory_or_reread_from_storage() {
        let read = |key: &[u8]| Bytes::from(key.repeat(2));
        let rank = |bytes: &[u8], read| ValueRank {
            bytes: Bytes::copy_from_slice(bytes),
            read,
            is_descending: false,
        };
        let unkept = rank(b"b", Some(&read));
        assert!(rank(b"ba", None) < unkept && unkept == rank(b"bb", None) && unkept < rank(b"bc", None));
    }
}
