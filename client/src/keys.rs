//! Encodes prefixes and unbounded ranges as the `key` and `range_end` of a request.

use bytes::Bytes;

/// Returns the exclusive range end that selects all keys starting with `prefix`.
///
/// The range end is the smallest key greater than every key with that prefix. If no such key exists, the result is
/// `"\0"`, which means unbounded.
///
/// ```
/// assert_eq!(dipper_client::prefix_end(b"ship/"), "ship0");
/// ```
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    proto::range::prefix_end(prefix).unwrap_or(Bytes::from_static(&[0]))
}

/// Returns the `(key, range_end)` pair that selects a prefix. An empty prefix selects all keys.
pub(crate) fn prefix_pair(key: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&key);
    (first_key(key), end)
}

/// Replaces an empty start key, which etcd rejects, with `"\0"`, the smallest valid key.
pub(crate) fn first_key(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(&[0]) } else { key }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_increments_last_byte_below_0xff() {
        assert_eq!(prefix_end(b"a"), "b");
        assert_eq!(prefix_end(b"a\xff"), "b");
        assert_eq!(prefix_end(b"\xff\xff"), "\0");
        assert_eq!(prefix_end(b""), "\0");
        assert_eq!(
            prefix_pair(Bytes::new()),
            (Bytes::from_static(&[0]), Bytes::from_static(&[0]))
        );
    }
}
