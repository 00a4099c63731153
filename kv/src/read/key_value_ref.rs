//! Encodes a stored record as etcd's `KeyValue` directly from the engine's memory, for a response or a backup.

use crate::{
    format::record::{RecordRef, Value},
    read::range,
};
use bytes::{BufMut, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use proto::etcdserverpb::RangeRequest;

/// Protobuf field numbers: `RangeResponse.kvs`, then the fields of `KeyValue`.
const KVS: u32 = 2;
const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// A `KeyValue` that borrows its key and value. Its size is known before the value is loaded.
pub(crate) struct KeyValueRef<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) record: RecordRef<'a>,
    /// The numeric fields as (field number, value). Zeros are not encoded.
    numbers: [(u32, i64); 4],
    /// The encoded size of all fields.
    pub(crate) body: usize,
}

impl<'a> KeyValueRef<'a> {
    /// Returns the key-value pair with the fields that `request` selects, or `None` if a filter excludes it.
    pub(crate) fn of(request: &RangeRequest, key: &'a [u8], mut record: RecordRef<'a>) -> Option<Self> {
        if !range::passes(request, record.create_revision, record.modified.main) {
            return None;
        }
        if request.keys_only {
            record.value = Value::Inline(&[]);
        }
        Some(Self::new(key, &record))
    }

    /// Creates a `KeyValue` with all fields of `key` and `record`.
    pub(crate) fn new(key: &'a [u8], record: &RecordRef<'a>) -> Self {
        let numbers = [
            (CREATE_REVISION, record.create_revision),
            (MOD_REVISION, record.modified.main),
            (VERSION, record.version),
            (LEASE, record.lease),
        ];
        let number_bytes = |(field, number): &(u32, i64)| match number {
            0 => 0,
            number => key_len(*field) + encoded_len_varint(*number as u64),
        };
        let slice_bytes = |field, length: usize| match length {
            0 => 0,
            length => key_len(field) + encoded_len_varint(length as u64) + length,
        };
        let slices = slice_bytes(KEY, key.len()) + slice_bytes(VALUE, record.value.len());
        let body = numbers.iter().map(number_bytes).sum::<usize>() + slices;
        Self {
            key,
            record: *record,
            numbers,
            body,
        }
    }

    /// Returns the encoded size as an element of `RangeResponse.kvs`.
    pub(crate) fn bytes(&self) -> usize {
        key_len(KVS) + encoded_len_varint(self.body as u64) + self.body
    }

    /// Encodes the pair as an element of `RangeResponse.kvs`.
    pub(crate) fn encode(&self, buffer: &mut BytesMut) {
        encode_key(KVS, WireType::LengthDelimited, buffer);
        encode_varint(self.body as u64, buffer);
        self.encode_body(buffer);
    }

    /// Encodes the pair as a standalone message.
    pub(crate) fn encode_body(&self, buffer: &mut impl BufMut) {
        for (field, slice) in [(KEY, self.key), (VALUE, self.record.value.loaded())] {
            if !slice.is_empty() {
                encode_key(field, WireType::LengthDelimited, buffer);
                encode_varint(slice.len() as u64, buffer);
                buffer.put_slice(slice);
            }
        }
        for (field, number) in self.numbers.iter().filter(|(_, number)| *number != 0) {
            encode_key(*field, WireType::Varint, buffer);
            encode_varint(*number as u64, buffer);
        }
    }
}
