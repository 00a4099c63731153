//! Large values are stored out of line. Each is written once, as a *blob* to which other rows refer.
//!
//! ```text
//! val   revision, length (4)   the value that this change set; compressed if it is shorter than the length
//! cur   key                    its record, without the value
//! ev    revision               the event, without the value; the key's next event embeds that record too
//! meta  v revision             the key in `val` of the value that this change replaced
//! ```
//! A blob is needed until the revision that replaced it is compacted. `Store::sweep` then finds it through the `v` row.
//! Readers get rows as they are stored, and load a blob only if they need it (`history::values`).
//!
//! An event, or a record without a hash, has its value cut out like this. No other row starts with 255.
//!
//! ```text
//! 255, length, bytes before the value, length, the value's key in `val`, bytes after the value
//! ```

use super::fields::{put_field, slice};
use bytes::{BufMut, Bytes, BytesMut};

/// First cluster version that allows out-of-line values. Every release that supports this version can read them.
pub(crate) const OUT_OF_LINE_FROM: u32 = 4;

/// Minimum size of an out-of-line value, unless a test lowers it. Compactions and scans of keys skip such a value, but
/// reading it takes a second lookup. At 1 KiB, that costs gets more than it saves puts.
pub(crate) const OUT_OF_LINE_BYTES_MIN: usize = 2 << 10;

/// Size below which an import, and releases up to 0.6.0, store a value inline.
pub(crate) const INLINE_BYTES_MAX: usize = 8 << 10;

const MARKER: u8 = 255;

/// Returns the length of the out-of-line value that is stored under `value_key`.
pub(crate) fn value_bytes(value_key: &[u8]) -> usize {
    value_key
        .last_chunk()
        .map_or(0, |length| u32::from_be_bytes(*length) as usize)
}

/// Encodes a row whose value is stored under `value_key` in `val`.
pub(crate) fn cut(before: &[u8], value_key: &[u8], after: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(1 + 2 * 5 + before.len() + value_key.len() + after.len());
    row.put_u8(MARKER);
    put_field(&mut row, before);
    put_field(&mut row, value_key);
    row.put_slice(after);
    row.freeze()
}

/// Decodes the output of [`cut`] into the bytes before the value, its length, and the bytes after it. Returns `None`
/// for any other row.
pub(crate) fn parts(row: &[u8]) -> Option<(&[u8], usize, &[u8])> {
    let mut row = row.strip_prefix(&[MARKER])?;
    Some((slice(&mut row), value_bytes(slice(&mut row)), row))
}
