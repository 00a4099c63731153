//! Interprets etcd's `(key, range_end)` pairs.
//!
//! An empty `range_end` selects the single key, `"\0"` selects every key at or after `key`, and anything else is an
//! exclusive end. Setting both to `"\0"` therefore selects the whole keyspace.

use bytes::Bytes;

/// A single key or a half-open interval of keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum KeyRange {
    /// One key.
    Key(Bytes),
    /// The keys for which `from <= key < to`. The range is empty if `to <= from`.
    Between(Bytes, Bytes),
    /// All keys at or after the given key.
    From(Bytes),
}

impl KeyRange {
    /// Creates a range from etcd's `key` and `range_end`. An inverted range is empty rather than an error.
    pub fn new(key: Bytes, range_end: Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::Key(key),
            [0] => Self::From(key),
            _ => Self::Between(key, range_end),
        }
    }

    /// Returns the inclusive start of the range.
    pub fn from(&self) -> &Bytes {
        match self {
            Self::Key(from) | Self::Between(from, _) | Self::From(from) => from,
        }
    }

    /// Returns the exclusive end of the range, or `None` if it is unbounded. For a single key, this is `key + "\0"`.
    pub fn to(&self) -> Option<Bytes> {
        match self {
            Self::Key(key) => Some(Bytes::from([key.as_ref(), &[0]].concat())),
            Self::Between(_, to) => Some(to.clone()),
            Self::From(_) => None,
        }
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(only) => only == key,
            Self::Between(from, to) => from.as_ref() <= key && key < to.as_ref(),
            Self::From(from) => from.as_ref() <= key,
        }
    }

    /// Returns whether the range contains no key.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Between(from, to) if to <= from)
    }

    /// Returns whether the ranges have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        let starts_before_end = |a: &Self, b: &Self| b.to().is_none_or(|end| a.from() < &end);
        !self.is_empty() && !other.is_empty() && starts_before_end(self, other) && starts_before_end(other, self)
    }
}

/// Returns the first key after all keys with `prefix`, or `None` if the prefix is empty or has only 0xff bytes.
pub fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(Bytes::from_static(key.as_bytes()), Bytes::from_static(end.as_bytes()))
    }

    #[test]
    fn range_end_selects_single_key_or_bounded_or_unbounded_range() {
        assert_eq!(range("a", ""), KeyRange::Key("a".into()));
        assert_eq!(range("a", "\0"), KeyRange::From("a".into()));
        assert_eq!(range("a", "c"), KeyRange::Between("a".into(), "c".into()));
        assert!(range("\0", "\0").contains(b"\xff\xff"));
        assert!(!range("\0", "\0").contains(b""));
    }

    #[test]
    fn inverted_range_is_empty() {
        for empty in [range("c", "a"), range("c", "c")] {
            assert!(empty.is_empty());
            assert!(!empty.contains(b"b") && !empty.contains(b"c"));
            assert!(!empty.overlaps(&range("a", "\0")));
        }
    }

    #[test]
    fn ranges_overlap_only_if_they_share_a_key() {
        assert!(range("b", "").overlaps(&range("a", "c")));
        assert!(!range("c", "").overlaps(&range("a", "c")));
        assert!(range("z", "\0").overlaps(&range("a", "\0")));
        assert!(!range("a", "b").overlaps(&range("b", "c")));
        assert!(range("a", "").overlaps(&range("a", "")));
        assert!(!range("a", "").overlaps(&range("a\0", "")));
    }
}
