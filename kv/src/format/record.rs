//! Records, which hold the state of a key at one revision, and their encodings.
//!
//! ```text
//! whole         1, create, mod main, mod sub, version, lease, value...
//! out of line   2, create, mod main, mod sub, version, lease, value length, hash (8)
//! ```
//! Numbers are varints. The hash is [`row_hash`] of the whole form, so a key can be replaced without reading its value.
//! Before the cluster version allows format 2, an out-of-line record is the whole form with its value cut out
//! (`large_values`).
//!
//! See `layout` for where rows are stored, and `writer` for how they change.

use super::{fields::number, large_values};
use crate::engine::corrupt;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};
use proto::mvccpb;
use std::ops::Deref;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const WHOLE: u8 = 1;
const OUT_OF_LINE: u8 = 2;
/// Maximum size of a record without its value, so that encoding allocates once.
const HEADER_BYTES_MAX: usize = 64;

/// When a change happened: the store's revision, and the position among the changes of that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// etcd's revision, which increases by 1 with each write request that changes a key.
    pub main: i64,
    /// The position of the change within its request.
    pub sub: i64,
}

impl Revision {
    pub(super) fn read(row: &mut &[u8]) -> Self {
        Self {
            main: number(row),
            sub: number(row),
        }
    }
}

/// The latest state of a live key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<V = Bytes> {
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of the last change.
    pub modified: Revision,
    /// The number of puts since the key was created, including the first.
    pub version: i64,
    /// The ID of the lease that the key is attached to, or 0 if it has no lease.
    pub lease: i64,
    /// The value.
    pub value: V,
}

/// A value as its row has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<B> {
    Inline(B),
    /// The value is in `val`. `hash` is that of the whole record, if the row has it.
    Blob {
        bytes: usize,
        hash: Option<u64>,
    },
}

/// A record whose value may not be loaded yet.
pub type StoredRecord = Record<Value<Bytes>>;
/// A [`StoredRecord`] that borrows from the encoded row.
pub type RecordRef<'a> = Record<Value<&'a [u8]>>;

impl<B: Deref<Target = [u8]>> Value<B> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Blob { bytes, .. } => *bytes,
        }
    }

    pub(crate) fn is_blob(&self) -> bool {
        matches!(self, Self::Blob { .. })
    }

    /// Returns the value, which must be loaded.
    pub(crate) fn loaded(self) -> B {
        match self {
            Self::Inline(value) => value,
            Self::Blob { .. } => panic!("an out-of-line value is used without being loaded"),
        }
    }
}

impl<V> Record<V> {
    /// Returns this record with another value.
    pub(crate) fn with<W>(&self, value: W) -> Record<W> {
        Record {
            create_revision: self.create_revision,
            modified: self.modified,
            version: self.version,
            lease: self.lease,
            value,
        }
    }

    fn encode_header(&self, format: u8, row: &mut BytesMut) {
        row.put_u8(format);
        for number in self.numbers() {
            encode_varint(number as u64, row);
        }
    }

    fn numbers(&self) -> [i64; 5] {
        let Revision { main, sub } = self.modified;
        [self.create_revision, main, sub, self.version, self.lease]
    }
}

impl<V: AsRef<[u8]>> Record<V> {
    /// Appends the record's whole form to `row`.
    pub(crate) fn encode_into(&self, row: &mut BytesMut) {
        self.encode_header(WHOLE, row);
        row.put_slice(self.value.as_ref());
    }
}

impl Record {
    /// Encodes the record in its whole form.
    pub fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(HEADER_BYTES_MAX + self.value.len());
        self.encode_into(&mut row);
        row.freeze()
    }

    pub(super) fn encoded_len(&self) -> usize {
        let numbers = self.numbers().map(|number| encoded_len_varint(number as u64));
        1 + numbers.iter().sum::<usize>() + self.value.len()
    }

    /// Returns the record with its value out of line.
    pub(crate) fn out_of_line(&self, hash: Option<u64>) -> StoredRecord {
        let bytes = self.value.len();
        self.with(Value::Blob { bytes, hash })
    }

    /// Converts the key and its record to the API's `KeyValue`.
    pub fn to_proto(&self, key: Bytes) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key,
            create_revision: self.create_revision,
            mod_revision: self.modified.main,
            version: self.version,
            value: self.value.clone(),
            lease: self.lease,
        }
    }
}

impl<B: Deref<Target = [u8]>> Record<Value<B>> {
    /// Converts an inline value with `convert`.
    pub(crate) fn map<'a, C>(&'a self, convert: impl FnOnce(&'a [u8]) -> C) -> Record<Value<C>> {
        self.with(match self.value {
            Value::Inline(ref value) => Value::Inline(convert(value)),
            Value::Blob { bytes, hash } => Value::Blob { bytes, hash },
        })
    }

    pub(crate) fn borrowed(&self) -> RecordRef<'_> {
        self.map(|value| value)
    }

    /// Returns the key that the value has in `val` if it is stored there.
    pub(crate) fn value_key(&self) -> Bytes {
        value_key(self.modified, self.value.len())
    }
}

impl StoredRecord {
    /// Decodes a row without copying the value.
    pub(crate) fn decode(row: &Bytes) -> Self {
        RecordRef::read(row).within(row)
    }

    /// Encodes the record as a row of the latest-values column family (`cur`).
    pub(crate) fn to_row(&self) -> Bytes {
        match &self.value {
            Value::Inline(value) => self.with(value.clone()).encode(),
            Value::Blob { hash: None, .. } => {
                large_values::cut(&self.with(Bytes::new()).encode(), &self.value_key(), &[])
            }
            Value::Blob {
                bytes,
                hash: Some(hash),
            } => {
                let mut row = BytesMut::with_capacity(HEADER_BYTES_MAX);
                self.encode_header(OUT_OF_LINE, &mut row);
                encode_varint(*bytes as u64, &mut row);
                row.put_u64(*hash);
                row.freeze()
            }
        }
    }

    /// Returns the record, whose value must be loaded.
    pub(crate) fn loaded(self) -> Record {
        self.with(()).with(self.value.loaded())
    }
}

impl<'a> RecordRef<'a> {
    /// Decodes a row.
    pub(crate) fn read(mut row: &'a [u8]) -> Self {
        if let Some((header, bytes, _)) = large_values::parts(row) {
            return Self::read(header).with(Value::Blob { bytes, hash: None });
        }
        let format = row.try_get_u8().ok();
        if !matches!(format, Some(WHOLE | OUT_OF_LINE)) {
            corrupt(format_args!("record row: format byte is {format:?}"));
        }
        Self {
            create_revision: number(&mut row),
            modified: Revision::read(&mut row),
            version: number(&mut row),
            lease: number(&mut row),
            value: match format {
                Some(WHOLE) => Value::Inline(row),
                _ => Value::Blob {
                    bytes: number(&mut row) as usize,
                    hash: Some(
                        row.try_get_u64()
                            .unwrap_or_else(|_| corrupt(format_args!("record row: truncated hash"))),
                    ),
                },
            },
        }
    }

    /// Returns a record that shares the buffer `row`, from which this one was read.
    pub(crate) fn within(&self, row: &Bytes) -> StoredRecord {
        self.map(|value| row.slice_ref(value))
    }
}

/// Returns the key under which the `val` column family stores a value that was written at revision `set`.
pub(crate) fn value_key(set: Revision, value_bytes: usize) -> Bytes {
    let (main, sub) = (set.main.to_be_bytes(), set.sub.to_be_bytes());
    [&main[..], &sub, &(value_bytes as u32).to_be_bytes()].concat().into()
}

/// Returns the hash of a key and its record's whole form. The state hashes are sums of these values.
pub fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}
