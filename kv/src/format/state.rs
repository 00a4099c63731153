//! The state row: the applied index, revisions, totals and hashes. It is written with every batch.
//!
//! The state row is written atomically with the batch's other rows, so it matches them after a crash. A large batch is
//! the exception: it is split into several writes, and only the last write has the state row. A crash between those
//! writes can leave events that are newer than the state row's revision. The store rolls those events back when it
//! opens.
//!
//! The membership, alarms and leases have their own rows.

use crate::{engine::corrupt, format::layout::number_at};
use bytes::{BufMut, Bytes, BytesMut};
use proto::etcdserverpb::ResponseHeader;

const FORMAT: u8 = 1;
const ROW_BYTES: usize = 1 + 9 * 8;

/// Highest revision that a snapshot or an archive can hold. It leaves room for centuries of further writes.
pub const REVISION_MAX: i64 = i64::MAX - (1 << 56);

/// The last log entry whose effects are in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Applied {
    /// The entry's index; 0 before the first entry.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
}

/// The state row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The last entry applied.
    pub applied: Applied,
    /// The store's revision; 1 when nothing was ever written.
    pub revision: i64,
    /// The revision below which history is compacted; -1 before the first compaction.
    pub compact_revision: i64,
    /// The number of live keys.
    pub keys_total: i64,
    /// The bytes that the live keys count against the quota.
    pub live_bytes: i64,
    /// The sum of the hashes of all live rows.
    pub rows_hash: u64,
    /// A hash chain over all events since the store was created.
    pub events_hash: u64,
    /// The sum of the hashes of the rows of leases, alarms, users, roles and the authentication settings.
    pub other_hash: u64,
}

impl State {
    /// The state of a new store.
    pub const EMPTY: Self = Self {
        applied: Applied { index: 0, term: 0 },
        revision: 1,
        compact_revision: -1,
        keys_total: 0,
        live_bytes: 0,
        rows_hash: 0,
        events_hash: 0,
        other_hash: 0,
    };

    /// Encodes the state row.
    pub fn encode(&self) -> Bytes {
        let mut row = BytesMut::with_capacity(ROW_BYTES);
        row.put_u8(FORMAT);
        row.put_u64(self.applied.index);
        row.put_u64(self.applied.term);
        for number in [self.revision, self.compact_revision, self.keys_total, self.live_bytes] {
            row.put_i64(number);
        }
        for hash in [self.rows_hash, self.events_hash, self.other_hash] {
            row.put_u64(hash);
        }
        row.freeze()
    }

    /// Decodes the state row.
    pub fn decode(row: &[u8]) -> Self {
        if row.len() != ROW_BYTES || row[0] != FORMAT {
            corrupt(format_args!(
                "state row: {} bytes of format {:?}, expected {ROW_BYTES} of format {FORMAT}",
                row.len(),
                row.first()
            ));
        }
        let number = |position: usize| number_at(row, 1 + position * 8);
        Self {
            applied: Applied {
                index: number(0) as u64,
                term: number(1) as u64,
            },
            revision: number(2),
            compact_revision: number(3),
            keys_total: number(4),
            live_bytes: number(5),
            rows_hash: number(6) as u64,
            events_hash: number(7) as u64,
            other_hash: number(8) as u64,
        }
    }
}

/// Returns a header with only the revision. The member fills in the IDs and the term.
#[allow(clippy::unnecessary_wraps)] // the field it fills is optional
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}
