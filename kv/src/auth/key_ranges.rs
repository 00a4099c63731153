//! The set of keys that a user may read or write, stored as sorted intervals. Overlapping and adjacent grants are
//! merged, so a permission check only has to find a single interval that contains the requested range.

use bytes::Bytes;
use proto::KeyRange;

/// A set of keys, stored as sorted intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRanges(Vec<Interval>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Interval {
    from: Bytes,
    /// Exclusive end, or `None` if unbounded.
    to: Option<Bytes>,
}

impl KeyRanges {
    /// The set without keys.
    pub(crate) const NONE: Self = Self(Vec::new());

    /// Returns the union of `ranges`.
    pub fn new(ranges: impl Iterator<Item = KeyRange>) -> Self {
        let interval = |range: KeyRange| Interval {
            from: range.from().clone(),
            to: range.to(),
        };
        let mut intervals: Vec<_> = ranges.filter(|range| !range.is_empty()).map(interval).collect();
        intervals.sort_by(|a, b| a.from.cmp(&b.from));
        let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
        for next in intervals {
            match merged.last_mut() {
                Some(last) if last.to.as_ref().is_none_or(|to| *to >= next.from) => {
                    if next.to.is_none() || last.to.is_some() && next.to > last.to {
                        last.to = next.to;
                    }
                }
                _ => merged.push(next),
            }
        }
        Self(merged)
    }

    /// Returns the length of each interval's end.
    pub(super) fn end_lengths(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|interval| interval.to.as_ref().map_or(0, Bytes::len))
    }

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.around(key)
            .is_some_and(|found| found.to.as_ref().is_none_or(|to| key < &to[..]))
    }

    /// Returns whether the set contains all of `range`. An empty range is covered only if the set contains its start
    /// key.
    pub fn cover(&self, range: &KeyRange) -> bool {
        if !self.contains(range.from()) {
            return false;
        }
        let Some(Interval { to: Some(end), .. }) = self.around(range.from()) else {
            return true;
        };
        match range {
            KeyRange::Key(_) => true,
            KeyRange::Between(_, to) => to <= end,
            KeyRange::From(_) => false,
        }
    }

    /// Returns the key intervals that are not in the set, as `(from, to)` pairs. A `to` of `None` means no upper bound.
    pub fn gaps(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let ends = std::iter::once(Some(&[][..])).chain(self.0.iter().map(|interval| interval.to.as_deref()));
        let starts = self.0.iter().map(|interval| Some(&interval.from[..])).chain([None]);
        ends.zip(starts).filter_map(|(from, to)| Some((from?, to)))
    }

    /// Returns the first key after `key`, which the set contains, that it does not contain.
    pub(super) fn gap_after(&self, key: &[u8]) -> Option<&[u8]> {
        self.around(key)?.to.as_deref()
    }

    /// Returns the parts of `[from, to)` that are not in the set, in order.
    pub fn gaps_within<'a>(
        &'a self,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        self.gaps().filter_map(move |(start, end)| {
            let start = start.max(from);
            let end = end.into_iter().chain(to).min();
            end.is_none_or(|end| start < end).then_some((start, end))
        })
    }

    /// Returns whether the set has a key in common with `[from, to)`.
    pub fn overlap(&self, from: &[u8], to: Option<&[u8]>) -> bool {
        let next = self
            .0
            .partition_point(|interval| interval.to.as_deref().is_some_and(|end| end <= from));
        let start = self.0.get(next).map(|interval| from.max(&interval.from));
        start.is_some_and(|start| to.is_none_or(|to| start < to))
    }

    /// Returns the last interval that starts at or before `key`.
    fn around(&self, key: &[u8]) -> Option<&Interval> {
        let after = self.0.partition_point(|interval| interval.from[..] <= *key);
        self.0.get(after.checked_sub(1)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(from: &str, to: &str) -> KeyRange {
        KeyRange::new(
            Bytes::copy_from_slice(from.as_bytes()),
            Bytes::copy_from_slice(to.as_bytes()),
        )
    }

    #[test]
    fn adjacent_grants_are_merged() {
        let ranges = KeyRanges::new([range("c", "e"), range("a", "c"), range("x", "\0"), range("g", "")].into_iter());
        assert!(ranges.cover(&range("a", "e")) && ranges.cover(&range("b", "d")));
        assert!(!ranges.cover(&range("a", "f")) && !ranges.cover(&range("a", "\0")));
        assert!(ranges.cover(&range("g", "")) && ranges.cover(&range("g", "g\0")) && !ranges.cover(&range("g", "h")));
        assert!(ranges.cover(&range("y", "\0")) && ranges.cover(&range("y", "z")));
        // A grant on the single key `k` must not allow a watch on the open-ended range that starts at `k`.
        assert!(!KeyRanges::new([range("k", "")].into_iter()).cover(&range("k", "\0")));
        assert!(
            !ranges.cover(&range("f", "a")),
            "the start key of an empty range is checked"
        );
    }

    /// Generates keys from a small alphabet, so that ranges often overlap.
    fn key() -> impl Strategy<Value = String> {
        "[a-d]{1,2}"
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn merged_ranges_contain_the_same_keys_as_their_inputs(
            granted in prop::collection::vec((key(), prop_oneof![Just(String::new()), Just("\0".to_owned()), key()]), 0..6),
            asked in (key(), prop_oneof![Just(String::new()), Just("\0".to_owned()), key()]),
        ) {
            let granted: Vec<_> = granted.iter().map(|(from, to)| range(from, to)).collect();
            let ranges = KeyRanges::new(granted.iter().cloned());
            let asked = range(&asked.0, &asked.1);
            // Check every key that can be an interval boundary, and the key immediately after each.
            let letters = ["a", "b", "c", "d"];
            let mut keys: Vec<String> = letters.iter().flat_map(|a| {
                std::iter::once((*a).to_owned()).chain(letters.iter().map(move |b| format!("{a}{b}")))
            }).collect();
            keys.extend(keys.clone().into_iter().map(|key| key + "\0"));
            keys.push("e".to_owned());
            for key in &keys {
                let key = key.as_bytes();
                prop_assert_eq!(ranges.contains(key), granted.iter().any(|range| range.contains(key)));
                let in_gap = ranges.gaps().any(|(from, to)| from <= key && to.is_none_or(|to| key < to));
                prop_assert_eq!(in_gap, !ranges.contains(key));
            }
            let all = keys.iter().filter(|key| asked.contains(key.as_bytes())).all(|key| ranges.contains(key.as_bytes()));
            prop_assert_eq!(ranges.cover(&asked), all && ranges.contains(asked.from()));
        }
    }
}
