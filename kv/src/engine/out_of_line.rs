//! Records of `cur` and `ev` with an out-of-line value, so that a large value is written once and shared by its key and
//! its event. Every read reassembles the record, so the split is invisible to the engine's callers and to hashes.
//!
//! ```text
//! record   255, length, bytes before the value, length, the value's key in `val`, bytes after the value
//! ```
//! Lengths are varints. No other record in these column families starts with 255. The value's key ends with the value's
//! length in 4 bytes, so a record's size is known without reading the value. `large_values` writes these records.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint};

use super::Family;

const APART: u8 = 255;

/// Returns the key in `val` for an out-of-line value of `part_bytes` bytes.
pub fn place(name: &[u8], part_bytes: usize) -> Bytes {
    [name, &(part_bytes as u32).to_be_bytes()].concat().into()
}

/// Encodes a record that references the out-of-line value stored under `place` in `val`.
pub fn apart(before: &[u8], place: &[u8], behind: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(1 + 2 * 5 + before.len() + place.len() + behind.len());
    row.put_u8(APART);
    for piece in [before, place] {
        encode_varint(piece.len() as u64, &mut row);
        row.put_slice(piece);
    }
    row.put_slice(behind);
    row.freeze()
}

/// Returns whether a record references an out-of-line value.
pub(super) fn is_apart(family: Family, row: &[u8]) -> bool {
    row.first() == Some(&APART) && matches!(family, Family::Cur | Family::Ev)
}

/// Returns the full record, using `part` to fetch its out-of-line value if it has one.
pub(super) fn whole<P: AsRef<[u8]>>(family: Family, row: Bytes, part: impl FnOnce(&[u8]) -> Option<P>) -> Bytes {
    if is_apart(family, &row) {
        joined(&row, part)
    } else {
        row
    }
}

/// Reassembles a record that references an out-of-line value.
pub(super) fn joined<P: AsRef<[u8]>>(row: &[u8], part: impl FnOnce(&[u8]) -> Option<P>) -> Bytes {
    let [before, place, behind] = pieces(row);
    let part = part(place).unwrap_or_else(|| panic!("corrupt row: its out-of-line value is missing at {place:?}"));
    [before, part.as_ref(), behind].concat().into()
}

/// Returns the key in `val` that a record references.
pub(super) fn place_in(row: &[u8]) -> &[u8] {
    pieces(row)[1]
}

/// Expands a record to its full length without reading its out-of-line value, whose bytes are left unspecified.
pub(super) fn measured<'a>(row: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    let [before, place, behind] = pieces(row);
    let length = place
        .last_chunk()
        .map_or(0, |length| u32::from_be_bytes(*length) as usize);
    let (start, end) = (before.len(), before.len() + length);
    buffer.resize(buffer.len().max(end + behind.len()), 0);
    buffer[..start].copy_from_slice(before);
    buffer[end..end + behind.len()].copy_from_slice(behind);
    &buffer[..end + behind.len()]
}

fn pieces(mut row: &[u8]) -> [&[u8]; 3] {
    row.advance(1);
    let mut piece = || {
        let length = decode_varint(&mut row).ok()?;
        let (piece, rest) = row.split_at_checked(usize::try_from(length).ok()?)?;
        row = rest;
        Some(piece)
    };
    let (Some(before), Some(place)) = (piece(), piece()) else {
        panic!("corrupt row: the reference to its out-of-line value is truncated");
    };
    [before, place, row]
}
