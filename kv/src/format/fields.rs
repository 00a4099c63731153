//! The varints and length-prefixed fields of which records and events consist. Truncated input is corruption.

use bytes::{BufMut, BytesMut};
use prost::encoding::{decode_varint, encode_varint};

use crate::engine::corrupt;

pub(super) fn number(row: &mut &[u8]) -> i64 {
    decode_varint(row).unwrap_or_else(|_| corrupt(format_args!("row: truncated number"))) as i64
}

pub(super) fn put_field(row: &mut BytesMut, field: &[u8]) {
    encode_varint(field.len() as u64, row);
    row.put_slice(field);
}

pub(super) fn slice<'a>(row: &mut &'a [u8]) -> &'a [u8] {
    let length = number(row) as usize;
    row.split_off(..length).unwrap_or_else(|| {
        corrupt(format_args!(
            "row: a field has {length} bytes but only {} remain",
            row.len()
        ))
    })
}
