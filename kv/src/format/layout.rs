//! The key layout of the events (`ev`) and metadata (`meta`) column families. The latest values (`cur`) and tombstones
//! (`gone`) use the client's key unchanged.
//!
//! ```text
//! ev    main (8), sub (8)                    the event
//! meta  s                                    the state row: see `state`
//!       m                                    the membership
//!       t                                    the recent terms of the applied entries: see `lineage`
//!       T index (8)                          an earlier term, by the index of its first entry: see `lineage`
//!       a alarm (4) member (8)               an active alarm
//!       l lease (8)                          its TTL
//!       b lease (8)                          the reading of the lease clock at which its TTL began, in ms
//!       c                                    the lease clock, in ms
//!       k lease (8) key                      the key is attached to the lease
//!       g main (8) sub (8)                   the key whose tombstone in `gone` has this revision
//!       g 0 (8) floor (8)                    the floor of the history that is held for the archive: see `hold`
//!       v main (8) sub (8)                   the row in `val` of the large value that this change replaced
//!       j main (8) entry (8)                 an entry's journal row, by the revision after it: see `journal`
//!       f low key                            a block of the count index: see `count_index`
//!       r                                    the revision of the stored count index, and a mark: see `hold`
//!       n                                    deletes that reference events outside the window: see `reference_window`
//!       e                                    whether authentication is enabled, and its settings
//!       u name                               a user
//!       p name                               a role
//!       w                                    the position reached in the followed cluster: see `follow`
//!       o                                    the key prefixes that have moved to other clusters: see `moved`
//!       x lease (8)                          a restore has ended the lease's renewals
//!       200 restore (8) number (8)           a staged chunk of a restore is in `val`
//! val   main (8) sub (8) length (4)          a large value: see `large_values`
//!       200 restore (8) number (8)           that chunk. No revision begins with this byte
//! ```
//! Numbers are big-endian. The `g`, `v` and `j` rows are ordered by revision, so the rows that a compaction makes
//! obsolete can be found with one short scan, without reading any events.

use crate::{arena::Arena, engine::corrupt, format::record::Revision};
use bytes::{BufMut, Bytes, BytesMut};

/// Key in `meta` of the state row.
pub const STATE: &[u8] = b"s";
/// Key in `meta` of the membership.
pub const MEMBERSHIP: &[u8] = b"m";
/// Key in `meta` of the lineage.
pub const LINEAGE: &[u8] = b"t";
/// Key in `meta` of the revision at which the count index was stored.
pub const COUNT_INDEX_REVISION: &[u8] = b"r";
/// Key in `meta` of the `FarReferences` row, which records the old events that deletes still reference.
pub const FAR_REFERENCES: &[u8] = b"n";
/// Key in `meta` of the authentication settings.
pub const AUTH: &[u8] = b"e";
/// Key in `meta` of the position up to which this cluster has replayed the changes of the cluster that it follows.
pub const FOLLOWED: &[u8] = b"w";
/// Key in `meta` of the table of moved key prefixes.
pub const MOVES: &[u8] = b"o";
/// Key in `meta` of the lease clock.
pub const LEASE_CLOCK: &[u8] = b"c";
/// The first byte of the rows of earlier terms.
pub const EARLIER_TERM: u8 = b'T';
/// The first byte of users' rows.
pub const USER: u8 = b'u';
/// The first byte of roles' rows.
pub const ROLE: u8 = b'p';
/// The first byte of alarm rows.
pub const ALARM: u8 = b'a';
/// The first byte of lease rows.
pub const LEASE: u8 = b'l';
/// The first byte of the rows with the starts of long leases.
pub const LEASE_START: u8 = b'b';
/// The first byte of rows that attach a key to a lease.
pub const LEASE_KEY: u8 = b'k';
/// The first byte of rows that index tombstones by revision.
pub const TOMBSTONE_AT: u8 = b'g';
/// The first byte of rows that index replaced out-of-line values by revision.
pub const REPLACED_AT: u8 = b'v';
/// The first byte of the journal's rows.
pub const JOURNAL: u8 = b'j';
/// The first byte of the count index's rows.
pub const COUNT_INDEX: u8 = b'f';

/// The first byte of the rows of leases that can no longer be renewed.
pub const ENDED_LEASE: u8 = b'x';
/// The first byte of the rows of staged chunks, in both `meta` and `val`.
pub const STAGED_CHUNK: u8 = 200;
const _: () = assert!(i64::MAX.to_be_bytes()[0] < STAGED_CHUNK);

/// The length of an encoded revision.
pub const REVISION_BYTES: usize = 16;

/// Returns the key of the event at revision `at` in the events column family (`ev`).
pub fn event_key(at: Revision) -> Bytes {
    Bytes::copy_from_slice(&revision_bytes(at))
}

/// Returns the same key as [`event_key`], allocated in an arena.
pub(crate) fn event_key_in(at: Revision, arena: &mut Arena) -> Bytes {
    let key = revision_bytes(at);
    arena.reserve(key.len()).extend_from_slice(&key);
    arena.take()
}

/// Encodes a revision for use in a key.
pub fn revision_bytes(at: Revision) -> [u8; REVISION_BYTES] {
    let mut key = [0; REVISION_BYTES];
    let (main, sub) = key.split_at_mut(8);
    main.copy_from_slice(&at.main.to_be_bytes());
    sub.copy_from_slice(&at.sub.to_be_bytes());
    key
}

/// Returns the key of the first event of revision `main`.
pub fn revision_key(main: i64) -> Bytes {
    event_key(Revision { main, sub: 0 })
}

/// Decodes the output of [`revision_bytes`]. Event keys, tombstone values and tombstone index keys use this encoding.
pub fn revision_of(key: &[u8]) -> Revision {
    if key.len() != REVISION_BYTES {
        corrupt(format_args!(
            "revision: {} bytes instead of {REVISION_BYTES}",
            key.len()
        ));
    }
    Revision {
        main: number_at(key, 0),
        sub: number_at(key, 8),
    }
}

/// Returns the key in `meta` that indexes a tombstone by its revision.
pub fn tombstone_at(at: Revision) -> Bytes {
    prefixed(TOMBSTONE_AT, &[&revision_bytes(at)])
}

/// Returns the key of the `meta` row that records which out-of-line value the change at `at` replaced.
pub fn replaced_at(at: Revision) -> Bytes {
    prefixed(REPLACED_AT, &[&revision_bytes(at)])
}

/// Returns the key of a log entry's journal row. `at.main` is the store's revision after the entry was applied, and
/// `at.sub` is the entry's index.
pub fn journal(at: Revision) -> Bytes {
    prefixed(JOURNAL, &[&revision_bytes(at)])
}

/// Returns the key of a lease's row.
pub fn lease(id: i64) -> Bytes {
    prefixed(LEASE, &[&id.to_be_bytes()])
}

/// Returns the key of the row with a lease's start.
pub fn lease_start(id: i64) -> Bytes {
    prefixed(LEASE_START, &[&id.to_be_bytes()])
}

/// Returns the key of the row that marks a lease as ended.
pub fn ended_lease(id: i64) -> Bytes {
    prefixed(ENDED_LEASE, &[&id.to_be_bytes()])
}

/// Returns the key of a chunk that the restore `id` has staged.
pub fn staged_chunk(id: u64, number: u64) -> Bytes {
    prefixed(STAGED_CHUNK, &[&id.to_be_bytes(), &number.to_be_bytes()])
}

/// Returns the key of the row of the term whose first entry has `index`.
pub fn earlier_term(index: u64) -> Bytes {
    prefixed(EARLIER_TERM, &[&index.to_be_bytes()])
}

/// Returns the prefix of the rows that attach keys to a lease.
pub fn lease_keys(id: i64) -> Bytes {
    prefixed(LEASE_KEY, &[&id.to_be_bytes()])
}

/// Returns the key of the row that attaches `key` to a lease.
pub fn lease_key(id: i64, key: &[u8]) -> Bytes {
    prefixed(LEASE_KEY, &[&id.to_be_bytes(), key])
}

/// The length of the prefix that [`lease_keys`] returns.
pub const LEASE_KEY_PREFIX_BYTES: usize = 9;

/// Returns the key of an active alarm's row.
pub fn alarm(alarm: i32, member: u64) -> Bytes {
    prefixed(ALARM, &[&alarm.to_be_bytes(), &member.to_be_bytes()])
}

/// Returns the key of a user's row.
pub fn user(name: &[u8]) -> Bytes {
    prefixed(USER, &[name])
}

/// Returns the key of a role's row.
pub fn role(name: &[u8]) -> Bytes {
    prefixed(ROLE, &[name])
}

/// Returns the key of the count-index block that starts at `low`.
pub fn count_index(low: &[u8]) -> Bytes {
    prefixed(COUNT_INDEX, &[low])
}

/// Reads the big-endian number at `offset`. Panics if the row is too short.
pub fn number_at(row: &[u8], offset: usize) -> i64 {
    let bytes = row
        .get(offset..offset + 8)
        .unwrap_or_else(|| corrupt(format_args!("row: it ends within a number")));
    i64::from_be_bytes(bytes.try_into().expect("eight bytes were taken"))
}

/// Returns the first key after all keys with this prefix.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    proto::range::prefix_end(prefix).expect("a row's prefix starts with a letter, so it has an end")
}

fn prefixed(prefix: u8, parts: &[&[u8]]) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.put_u8(prefix);
    for part in parts {
        key.put_slice(part);
    }
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_follows_all_keys_with_the_prefix() {
        assert_eq!(prefix_end(b"k\xff"), Bytes::from_static(b"l"));
        assert_eq!(prefix_end(&lease_keys(-1)), Bytes::from_static(b"l"));
        assert_eq!(prefix_end(b"ab"), Bytes::from_static(b"ac"));
    }

    #[test]
    fn event_keys_sort_in_revision_order() {
        let (a, b) = (Revision { main: 2, sub: 300 }, Revision { main: 256, sub: 0 });
        assert!(event_key(a) < event_key(b));
        assert_eq!(revision_of(&event_key(a)), a);
    }
}
