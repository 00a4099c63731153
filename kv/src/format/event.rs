//! Events, which hold one change to a key, and their encoding.
//!
//! ```text
//! flags, key length, key, [record length, record], [previous length, previous], [ref main, ref sub], [floor]
//! ```
//! Numbers are varints. An event contains the key's new record, and normally a reference to the earlier event that wrote
//! the previous record. It embeds the previous record instead if that has no inline value, or if the earlier event is so
//! old that a compaction may drop it (see `reference_window`). Each event also stores a *floor*: the oldest revision
//! that this or any later event may reference.

use super::{
    fields::{number, put_field, slice},
    large_values,
    record::{Record, RecordRef, Revision, Value},
};
use crate::{arena::Arena, engine::corrupt};
use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};
use proto::mvccpb;

const HAS_RECORD: u8 = 1;
const EMBEDS_PREVIOUS: u8 = 2;
const REFERENCES_DELETE: u8 = 4;
const REFERENCES_PREVIOUS: u8 = 8;
const HAS_FLOOR: u8 = 16;
/// Memory overhead of an event beyond its row: the struct and the message that delivers it.
const EVENT_BYTES: usize = size_of::<Event>() + 96;

/// Encodes one change as a row of the events column family (`ev`). Returns the event row and, for a put, the slice of
/// that row that holds the key's new record. `floor` is the oldest revision that this or any later event may reference.
pub(crate) fn encode_event(
    key: &[u8],
    record: Option<&Record>,
    before: Before<'_>,
    floor: i64,
    arena: &mut Arena,
) -> (Bytes, Option<Bytes>) {
    let (flags, embedded, revision) = match before {
        Before::Nothing => (0, None, None),
        Before::Deleted(then) => (REFERENCES_DELETE, None, Some(then)),
        Before::Embedded(embedded) => (EMBEDS_PREVIOUS, Some(embedded), None),
        Before::Referenced(then) => (REFERENCES_PREVIOUS, None, Some(then)),
    };
    // Allocate the exact size, because the event cache holds tens of thousands of rows.
    let field = |length: usize| encoded_len_varint(length as u64) + length;
    let number = |number: i64| encoded_len_varint(number as u64);
    let size = 1
        + field(key.len())
        + record.map_or(0, |record| field(record.encoded_len()))
        + embedded.map_or(0, |embedded| field(embedded.len()))
        + revision.map_or(0, |revision| number(revision.main) + number(revision.sub))
        + number(floor);
    let row = arena.reserve(size);
    row.put_u8(flags | HAS_FLOOR | if record.is_some() { HAS_RECORD } else { 0 });
    put_field(row, key);
    let record = record.map(|record| {
        encode_varint(record.encoded_len() as u64, row);
        let start = row.len();
        record.encode_into(row);
        start..row.len()
    });
    if let Some(embedded) = embedded {
        put_field(row, embedded);
    }
    if let Some(revision) = revision {
        encode_varint(revision.main as u64, row);
        encode_varint(revision.sub as u64, row);
    }
    encode_varint(floor as u64, row);
    debug_assert_eq!(row.len(), size, "the computed size is wrong");
    let row = arena.take();
    let record = record.map(|record| row.slice(record));
    (row, record)
}

/// Cuts the new value out of the row of a put, and leaves a reference to its blob.
pub(crate) fn without_value(row: &[u8]) -> Bytes {
    let event = EventRef::read(row);
    let record = event.record().expect("only a put has a value");
    let start = row.len() - event.rest.len() - record.value.len();
    large_values::cut(&row[..start], &record.value_key(), event.rest)
}

/// Whether an event includes the key's previous value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrevKv {
    /// Included, for a watch with `prev_kv`.
    With,
    /// Omitted.
    Without,
}

/// The previous state of a key, as stored in an event's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before<'a> {
    /// The key did not exist and had no tombstone.
    Nothing,
    /// The key was deleted at this revision.
    Deleted(Revision),
    /// An embedded copy of the key's previous record, encoded.
    Embedded(&'a [u8]),
    /// A reference to the event that wrote the previous record.
    Referenced(Revision),
}

impl Before<'_> {
    /// Returns the revision of the key's previous change.
    pub(crate) fn revision(self) -> Option<Revision> {
        match self {
            Self::Nothing => None,
            Self::Deleted(then) | Self::Referenced(then) => Some(then),
            Self::Embedded(embedded) => Some(RecordRef::read(embedded).modified),
        }
    }
}

/// An event that borrows from its encoded row. The fields after the record are decoded lazily: a row spans several CPU
/// cache lines, and most readers need only the first cache line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EventRef<'a> {
    pub(crate) key: &'a [u8],
    /// The key's new record, encoded. `None` for a delete.
    record: Option<&'a [u8]>,
    /// The length of the value, if it is cut out of `record`.
    pub(crate) blob_bytes: Option<usize>,
    flags: u8,
    rest: &'a [u8],
}

impl<'a> EventRef<'a> {
    /// Decodes a row.
    pub(crate) fn read(row: &'a [u8]) -> Self {
        let parts = large_values::parts(row);
        let mut row = parts.map_or(row, |(before, ..)| before);
        let flags = row.try_get_u8().unwrap_or(u8::MAX);
        if flags >= 32 {
            corrupt(format_args!("event row: flags {flags:#x}"));
        }
        let key = slice(&mut row);
        let (record, blob_bytes, rest) = match parts {
            Some((_, bytes, after)) => {
                let _whole_length = number(&mut row);
                (Some(row), Some(bytes), after)
            }
            None => ((flags & HAS_RECORD != 0).then(|| slice(&mut row)), None, row),
        };
        Self {
            key,
            record,
            blob_bytes,
            flags,
            rest,
        }
    }

    /// Returns the key's new record, or `None` for a delete.
    pub(crate) fn record(&self) -> Option<RecordRef<'a>> {
        let record = RecordRef::read(self.record?);
        let blob = self.blob_bytes.map(|bytes| Value::Blob { bytes, hash: None });
        Some(record.with(blob.unwrap_or(record.value)))
    }

    pub(crate) fn is_put(&self) -> bool {
        self.record.is_some()
    }

    /// Returns the key's previous state.
    pub(crate) fn before(&self) -> Before<'a> {
        self.tail().0
    }

    /// Returns the oldest revision that this or a later event may reference. Returns `None` for a row in the older
    /// format, which has no references.
    pub(crate) fn floor(&self) -> Option<i64> {
        self.tail().1
    }

    fn tail(&self) -> (Before<'a>, Option<i64>) {
        let mut row = self.rest;
        let has = |flag| self.flags & flag != 0;
        let before = if has(EMBEDS_PREVIOUS) {
            Before::Embedded(slice(&mut row))
        } else if has(REFERENCES_PREVIOUS) {
            Before::Referenced(Revision::read(&mut row))
        } else if has(REFERENCES_DELETE) {
            Before::Deleted(Revision::read(&mut row))
        } else {
            Before::Nothing
        };
        let floor = has(HAS_FLOOR).then(|| number(&mut row));
        if !row.is_empty() {
            corrupt(format_args!("event row: {} trailing bytes", row.len()));
        }
        (before, floor)
    }

    /// Returns the change in the number of live keys: 1 for a create, -1 for a delete and 0 for an update.
    pub(crate) fn keys_delta(&self) -> i64 {
        let was_live = self.flags & (EMBEDS_PREVIOUS | REFERENCES_PREVIOUS) != 0;
        i64::from(self.record.is_some()) - i64::from(was_live)
    }
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The revision of the request that made the change.
    pub revision: i64,
    /// The position among that request's changes.
    pub sub: i64,
    /// The key.
    pub key: Bytes,
    /// The new record; `None` for a delete.
    pub record: Option<Record>,
    /// The key's previous record. `None` if the key did not exist, or if that record is compacted.
    pub prev: Option<Record>,
}

impl Event {
    /// Returns the revision and sub-revision.
    pub fn at(&self) -> Revision {
        Revision {
            main: self.revision,
            sub: self.sub,
        }
    }

    /// Returns the approximate size in memory.
    pub fn bytes(&self) -> usize {
        let value = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len());
        EVENT_BYTES + self.key.len() + value(&self.record) + value(&self.prev)
    }

    /// Converts the event for a watch response. A delete's `kv` has only the key and the revision.
    pub fn to_proto(&self, prev_kv: PrevKv) -> mvccpb::Event {
        let kv = match &self.record {
            Some(record) => record.to_proto(self.key.clone()),
            None => mvccpb::KeyValue {
                key: self.key.clone(),
                mod_revision: self.revision,
                ..Default::default()
            },
        };
        let kind = if self.record.is_some() {
            mvccpb::event::EventType::Put
        } else {
            mvccpb::event::EventType::Delete
        };
        let prev = match prev_kv {
            PrevKv::With => self.prev.as_ref().map(|prev| prev.to_proto(self.key.clone())),
            PrevKv::Without => None,
        };
        mvccpb::Event {
            r#type: kind as i32,
            kv: Some(kv),
            prev_kv: prev,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_and_events_round_trip() {
        let modified = Revision { main: 8, sub: 2 };
        let record: Record = Record {
            create_revision: 3,
            modified,
            version: 4,
            lease: -5,
            value: "v".into(),
        };
        let inline = record.with(Value::Inline(record.value.clone()));
        for stored in [inline.clone(), record.out_of_line(None), record.out_of_line(Some(7))] {
            let replaced = stored.to_row();
            assert_eq!(RecordRef::read(&replaced), stored.borrowed());
            for (is_put, before, keys_delta) in [
                (true, Before::Nothing, 1),
                (true, Before::Deleted(Revision { main: 7, sub: 1 }), 1),
                (true, Before::Referenced(modified), 0),
                (true, Before::Embedded(&replaced), 0),
                (false, Before::Referenced(modified), -1),
                (false, Before::Embedded(&replaced), -1),
            ] {
                let (row, made) = encode_event(b"k", is_put.then_some(&record), before, 8, &mut Arena::default());
                assert_eq!(made, is_put.then(|| record.encode()));
                let cut = is_put.then(|| (without_value(&row), Some(record.out_of_line(None))));
                for (row, expected) in cut.into_iter().chain([(row, is_put.then(|| inline.clone()))]) {
                    let read = EventRef::read(&row);
                    assert_eq!(read.record().map(|record| record.within(&row)), expected);
                    assert_eq!((read.key, read.before(), read.floor()), (&b"k"[..], before, Some(8)));
                    assert_eq!(read.keys_delta(), keys_delta);
                }
            }
        }
    }

    #[test]
    fn old_format_events_without_back_references_can_still_be_decoded() {
        let event = EventRef::read(b"\x03\x01k\x01r\x02pr");
        assert_eq!((event.key, event.record), (&b"k"[..], Some(&b"r"[..])));
        assert_eq!((event.before(), event.floor()), (Before::Embedded(b"pr"), None));
        let event = EventRef::read(b"\x05\x01k\x01r\x07\x01");
        assert_eq!(event.before(), Before::Deleted(Revision { main: 7, sub: 1 }));
    }
}
