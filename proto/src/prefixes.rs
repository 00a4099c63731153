//! A set of key prefixes, which selects the keys of a move.

use std::fmt;

use bytes::Bytes;

use crate::{KeyRange, range::prefix_end};

/// A set of key prefixes. They are sorted, and none is a prefix of another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes(Vec<Bytes>);

impl Prefixes {
    /// Creates the set of the keys that start with any of `prefixes`.
    pub fn new(prefixes: impl IntoIterator<Item = Bytes>) -> Self {
        let mut sorted: Vec<Bytes> = prefixes.into_iter().collect();
        sorted.sort_unstable();
        sorted.dedup_by(|longer, shorter| longer.starts_with(shorter));
        Self(sorted)
    }

    /// Returns the prefixes, in order.
    pub fn as_slice(&self) -> &[Bytes] {
        &self.0
    }

    /// Returns whether the set has no prefix.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `key` starts with one of the prefixes.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether a cluster that follows these prefixes has `key`. Without prefixes, it follows all keys.
    pub fn selects(&self, key: &[u8]) -> bool {
        self.is_empty() || self.contains(key)
    }

    /// Returns the key range of each prefix, in order.
    pub fn ranges(&self) -> impl DoubleEndedIterator<Item = KeyRange> {
        self.0.iter().map(range_of)
    }

    /// Returns the first prefix that has a key in common with `range`.
    pub fn overlapping(&self, range: &KeyRange) -> Option<&Bytes> {
        self.0.iter().find(|prefix| match range {
            KeyRange::Key(key) => key.starts_with(prefix),
            _ => range_of(prefix).overlaps(range),
        })
    }

    /// Returns whether the two sets have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.ranges().any(|range| self.overlapping(&range).is_some())
    }
}

impl From<&[Bytes]> for Prefixes {
    fn from(prefixes: &[Bytes]) -> Self {
        Self::new(prefixes.iter().cloned())
    }
}

/// Lists the prefixes in quotes.
impl fmt::Display for Prefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, prefix) in self.0.iter().enumerate() {
            let separator = if position == 0 { "" } else { ", " };
            write!(f, "{separator}\"{}\"", prefix.escape_ascii())?;
        }
        Ok(())
    }
}

fn range_of(prefix: &Bytes) -> KeyRange {
    match prefix_end(prefix) {
        Some(end) => KeyRange::Between(prefix.clone(), end),
        None => KeyRange::From(prefix.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(list: &[&'static [u8]]) -> Prefixes {
        Prefixes::new(list.iter().copied().map(Bytes::from_static))
    }

    #[test]
    fn nested_and_repeated_prefixes_are_dropped() {
        let set = prefixes(&[b"b/1", b"a/", b"b/", b"a/", b"b/2/3", b"b0"]);
        assert_eq!(set.to_string(), r#""a/", "b/", "b0""#);
    }

    #[test]
    fn ranges_hold_exactly_the_keys_with_a_prefix() {
        let set = prefixes(&[b"a/", b"b\xff", b"\xff"]);
        let keys: [&[u8]; 9] = [
            b"a",
            b"a/",
            b"a/\xff",
            b"a0",
            b"b",
            b"b\xff\xff",
            b"c",
            b"\xfe",
            b"\xff\xff",
        ];
        for key in keys {
            assert_eq!(set.ranges().any(|range| range.contains(key)), set.contains(key));
        }
        assert!(set.overlaps(&prefixes(&[b"a"])) && set.overlaps(&prefixes(&[b"a/b"])));
        assert!(!set.overlaps(&prefixes(&[b"a0", b"c"])));
    }
}
