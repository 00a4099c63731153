//! Computes how many bytes deletes write, before compression. They free nothing until later.
//!
//! A delete writes its key to `ev`, `gone`, `meta` and `cur`, and once more if the key has a lease. It also copies a
//! value to which it cannot refer (`history::reference_window`). Optional copies are not counted, because they are small
//! and stop at the NOSPACE alarm.

use crate::{
    engine::{Engine, Family, Rows},
    format::{layout, record::RecordRef},
    history::reference_window::FAR_REFERENCES_FROM,
    moved::next_of_copy,
    read::view::View,
};
use proto::{
    BLOB_REFERENCES_FROM, KeyRange,
    etcdserverpb::{DeleteRangeRequest, TxnRequest, request_op::Request},
    node::{MoveStep, command::Op, move_step::Step},
};
use std::ops::ControlFlow;

/// Size of the rows of one delete in table files, without the key and the value.
const ROWS_BYTES: u64 = 160;
/// The 4 copies of a delete, and 1 that a rollback leaves for a while if a crash interrupts the delete.
const KEY_COPIES: u64 = 5;

/// Keys that a command may delete.
pub enum Deletion {
    Range(KeyRange),
    Lease(i64),
    /// The next keys of the old copy of the move with this ID.
    OldCopy(u64),
}

impl Deletion {
    /// Returns the deletions of a delete, of a lease revoke, of a step of a move, or of all branches of a transaction.
    pub fn of(op: &Op) -> Vec<Self> {
        match op {
            Op::DeleteRange(delete) => Self::of_delete(delete),
            Op::Txn(txn) => Self::of_txn(txn),
            Op::LeaseRevoke(revoke) => vec![Self::Lease(revoke.id)],
            Op::MoveStep(MoveStep {
                step: Some(Step::RemoveCopy(moved)),
            }) => vec![Self::OldCopy(moved.id)],
            _ => Vec::new(),
        }
    }

    pub fn is_single_key(&self) -> bool {
        matches!(self, Self::Range(KeyRange::Key(_)))
    }

    fn of_delete(delete: &DeleteRangeRequest) -> Vec<Self> {
        vec![Self::Range(KeyRange::new(delete.key.clone(), delete.range_end.clone()))]
    }

    fn of_txn(txn: &TxnRequest) -> Vec<Self> {
        let ops = txn.success.iter().chain(&txn.failure);
        ops.flat_map(|op| match &op.request {
            Some(Request::RequestDeleteRange(delete)) => Self::of_delete(delete),
            Some(Request::RequestTxn(txn)) => Self::of_txn(txn),
            _ => Vec::new(),
        })
        .collect()
    }
}

impl<E: Engine> View<E> {
    /// Returns an upper bound for the bytes that deleting all keys writes, now or after a compaction. `row_bytes` is the
    /// result of `RocksEngine::latest_row_bytes`.
    pub fn delete_all_bytes(&self, row_bytes: Option<(u64, u64)>) -> u64 {
        let mut rewrite_bytes = self.live_bytes();
        let (key_bytes, inline_bytes) = row_bytes.unwrap_or((u64::MAX, u64::MAX));
        if self.membership.version >= BLOB_REFERENCES_FROM {
            rewrite_bytes = rewrite_bytes.min(inline_bytes);
        }
        let key_copies = KEY_COPIES + u64::from(self.leases_total > 0);
        self.keys_total() * ROWS_BYTES + key_copies * key_bytes.min(self.live_bytes()) + rewrite_bytes
    }

    /// Returns the bytes that `deletion` writes. Reads the rows of its keys, but no blob.
    pub fn delete_bytes(&self, deletion: &Deletion) -> u64 {
        let (rows, mut bytes) = (&self.snapshot, 0);
        let mut add = |key: &[u8], row: &[u8]| {
            bytes += self.delete_row_bytes(key, RecordRef::read(row));
            ControlFlow::Continue(())
        };
        match deletion {
            Deletion::Range(range) => {
                let end = range.to();
                for (from, to) in self.moved.keys().gaps_within(range.from(), end.as_deref()) {
                    rows.visit(Family::Cur, from, to, &mut add);
                }
            }
            Deletion::Lease(id) => {
                let prefix = layout::lease_keys(*id);
                rows.visit(Family::Meta, &prefix, Some(&layout::prefix_end(&prefix)), |key, _| {
                    let key = &key[layout::LEASE_KEY_PREFIX_BYTES..];
                    add(key, &rows.get(Family::Cur, key).expect("an attached key is live"))
                });
            }
            Deletion::OldCopy(id) => {
                let moved = self.moved.table().moves.iter().filter(|moved| moved.id == *id);
                let next = moved.flat_map(|moved| next_of_copy(rows, moved).0);
                return next
                    .map(|(key, row)| self.delete_row_bytes(&key, RecordRef::read(&row)))
                    .sum();
            }
        }
        bytes
    }

    fn delete_row_bytes(&self, key: &[u8], record: RecordRef<'_>) -> u64 {
        let version = self.membership.version;
        let has_blob = record.value.is_blob() && version >= BLOB_REFERENCES_FROM;
        let has_event = record.modified.main > self.compact_revision() && version >= FAR_REFERENCES_FROM;
        let copied = if has_blob || has_event { 0 } else { record.value.len() };
        ROWS_BYTES + (KEY_COPIES + u64::from(record.lease != 0)) * key.len() as u64 + copied as u64
    }
}
