//! Records (the state of a key at one revision), events (one change to a key), and their encodings.
//!
//! ```text
//! record   1, create, mod main, mod sub, version, lease, value...
//! event    flags, key length, key, [record length, record], [previous length, previous], [ref main, ref sub],
//!          [floor]
//! ```
//! Numbers are varints, and the first byte of a record is its format. An event contains the key's new record, and
//! normally a reference to the earlier event that wrote the previous record. If the earlier event is so old that a
//! compaction may drop it (see `reference_window`), the new event embeds a copy of the previous record instead. Each
//! event also stores a *floor*: the oldest revision that this or any later event may reference.
//!
//! See `layout` for where rows are stored, and `writer` for how they change.

use crate::arena::Arena;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use proto::mvccpb;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const RECORD_FORMAT: u8 = 1;
const HAS_RECORD: u8 = 1;
const EMBEDS_PREVIOUS: u8 = 2;
const REFERENCES_DELETE: u8 = 4;
const REFERENCES_PREVIOUS: u8 = 8;
const HAS_FLOOR: u8 = 16;
/// Maximum size of a record's format byte and numbers, so that encoding allocates once.
const RECORD_NUMBERS_BYTES: usize = 51;
/// Memory overhead of an event beyond its row: the struct and the message that delivers it.
const EVENT_BYTES: usize = size_of::<Event>() + 96;

/// When a change happened: the store's revision, and the position among the changes of that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// etcd's revision, which increases by 1 with each write request that changes a key.
    pub main: i64,
    /// The position of the change within its request.
    pub sub: i64,
}

/// The latest state of a live key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of the last change.
    pub modified: Revision,
    /// The number of puts since the key was created, including the first.
    pub version: i64,
    /// The ID of the lease that the key is attached to, or 0 if it has no lease.
    pub lease: i64,
    /// The value.
    pub value: Bytes,
}

impl Record {
    /// Encodes the record as a row of the latest-values column family (`cur`).
    pub fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(RECORD_NUMBERS_BYTES + self.value.len());
        self.encode_into(&mut row);
        row.freeze()
    }

    fn encode_into(&self, row: &mut BytesMut) {
        row.put_u8(RECORD_FORMAT);
        for number in self.numbers() {
            encode_varint(number as u64, row);
        }
        row.put_slice(&self.value);
    }

    fn encoded_len(&self) -> usize {
        let numbers = self.numbers().map(|number| encoded_len_varint(number as u64));
        1 + numbers.iter().sum::<usize>() + self.value.len()
    }

    fn numbers(&self) -> [i64; 5] {
        let Revision { main, sub } = self.modified;
        [self.create_revision, main, sub, self.version, self.lease]
    }

    /// Decodes a row without copying the value.
    pub fn decode(mut row: Bytes) -> Self {
        let RecordRef {
            create_revision,
            modified,
            version,
            lease,
            value,
        } = RecordRef::read(&row);
        row.advance(row.len() - value.len());
        Self {
            create_revision,
            modified,
            version,
            lease,
            value: row,
        }
    }

    /// Returns the record with a borrowed value.
    pub(crate) fn borrowed(&self) -> RecordRef<'_> {
        RecordRef {
            create_revision: self.create_revision,
            modified: self.modified,
            version: self.version,
            lease: self.lease,
            value: &self.value,
        }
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

/// A [`Record`] that borrows its value from the encoded row.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    pub create_revision: i64,
    pub modified: Revision,
    pub version: i64,
    pub lease: i64,
    pub value: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Decodes a row.
    pub fn read(mut row: &'a [u8]) -> Self {
        let format = row.first().copied();
        assert!(
            format == Some(RECORD_FORMAT),
            "corrupt record row: format byte is {format:?}, not {RECORD_FORMAT}"
        );
        row.advance(1);
        let create_revision = number(&mut row);
        let modified = revision(&mut row);
        let (version, lease) = (number(&mut row), number(&mut row));
        Self {
            create_revision,
            modified,
            version,
            lease,
            value: row,
        }
    }
}

/// Returns the hash of a key and its row. The state hashes are sums of these values.
pub fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}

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
    pub(crate) record: Option<&'a [u8]>,
    flags: u8,
    rest: &'a [u8],
}

impl<'a> EventRef<'a> {
    /// Decodes a row.
    pub(crate) fn read(mut row: &'a [u8]) -> Self {
        let flags = row.first().copied().unwrap_or(u8::MAX);
        assert!(flags < 32, "corrupt event row: flags {flags:#x}");
        row.advance(1);
        let key = slice(&mut row);
        let record = (flags & HAS_RECORD != 0).then(|| slice(&mut row));
        Self {
            key,
            record,
            flags,
            rest: row,
        }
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
            Before::Referenced(revision(&mut row))
        } else if has(REFERENCES_DELETE) {
            Before::Deleted(revision(&mut row))
        } else {
            Before::Nothing
        };
        let floor = has(HAS_FLOOR).then(|| number(&mut row));
        assert!(row.is_empty(), "corrupt event row: {} trailing bytes", row.len());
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
    /// The revision at which the key was last deleted. Set only for a put that recreates a key whose tombstone still
    /// existed.
    pub before: Option<Revision>,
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

    /// Returns the change in the number of live keys: 1 for a create, -1 for a delete and 0 for an update.
    pub fn keys_delta(&self) -> i64 {
        i64::from(self.record.is_some()) - i64::from(self.prev.is_some())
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

    /// Decodes a row of `ev` without copying keys or values. If the event references its previous record instead of
    /// embedding it, `referenced` supplies that encoded record.
    pub(crate) fn decode(at: Revision, row: &Bytes, referenced: Option<Bytes>) -> Self {
        let event = EventRef::read(row);
        let (prev, before) = match event.before() {
            Before::Nothing => (None, None),
            Before::Deleted(before) => (None, Some(before)),
            Before::Embedded(embedded) => (Some(row.slice_ref(embedded)), None),
            Before::Referenced(_) => (referenced, None),
        };
        Self {
            revision: at.main,
            sub: at.sub,
            key: row.slice_ref(event.key),
            record: event.record.map(|record| Record::decode(row.slice_ref(record))),
            prev: prev.map(Record::decode),
            before,
        }
    }
}

fn revision(row: &mut impl Buf) -> Revision {
    Revision {
        main: number(row),
        sub: number(row),
    }
}

fn number(row: &mut impl Buf) -> i64 {
    decode_varint(row).expect("corrupt row: truncated number") as i64
}

fn put_field(row: &mut BytesMut, field: &[u8]) {
    encode_varint(field.len() as u64, row);
    row.put_slice(field);
}

fn slice<'a>(row: &mut &'a [u8]) -> &'a [u8] {
    let length = length(row);
    let (field, rest) = row.split_at(length);
    *row = rest;
    field
}

fn length(row: &mut impl Buf) -> usize {
    let length = number(row) as usize;
    assert!(
        length <= row.remaining(),
        "corrupt row: a field has {length} bytes but only {} remain",
        row.remaining()
    );
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_and_events_round_trip() {
        let modified = Revision { main: 8, sub: 2 };
        let record = Record {
            create_revision: 3,
            modified,
            version: 4,
            lease: -5,
            value: "v".into(),
        };
        assert_eq!(Record::decode(record.encode()), record);
        let deleted = Revision { main: 7, sub: 1 };
        for (record, prev, before) in [
            (Some(record.clone()), None, None),
            (None, Some(record.clone()), None),
            (Some(record.clone()), Some(record.clone()), None),
            (Some(record.clone()), None, Some(deleted)),
        ] {
            let event = Event {
                revision: 9,
                sub: 2,
                key: "k".into(),
                record,
                prev,
                before,
            };
            let row = |record: &Option<Record>| record.as_ref().map(Record::encode);
            let replaced = row(&event.prev);
            let befores = match (&replaced, event.before) {
                (Some(replaced), _) => vec![Before::Referenced(modified), Before::Embedded(replaced)],
                (None, Some(before)) => vec![Before::Deleted(before)],
                (None, None) => vec![Before::Nothing],
            };
            for before in befores {
                let (sealed, made) = encode_event(&event.key, event.record.as_ref(), before, 8, &mut Arena::default());
                assert_eq!(made, row(&event.record));
                let read = EventRef::read(&sealed);
                assert_eq!((read.key, read.record), (&event.key[..], made.as_deref()));
                assert_eq!((read.before(), read.floor()), (before, Some(8)));
                assert_eq!(read.keys_delta(), event.keys_delta());
                let referenced = replaced.clone().filter(|_| before == Before::Referenced(modified));
                assert_eq!(Event::decode(event.at(), &sealed, referenced), event);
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
