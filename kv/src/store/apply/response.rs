//! The results of applying a command.

use crate::{read::range::Cost, store::apply::budget::applied_without_response};
use bytes::Bytes;
use proto::{
    Error,
    etcdserverpb::{
        AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseRevokeResponse, PutResponse,
        ResponseHeader, ResponseOp, TxnResponse, response_op,
    },
    node::{Place, PrefixMoves, Restore},
};

/// The response to a command. Its header contains only the revision; the member fills in the other fields.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The response to a compaction.
    Compact(CompactionResponse),
    /// The response to a lease grant.
    LeaseGrant(LeaseGrantResponse),
    /// The response to a lease revoke.
    LeaseRevoke(LeaseRevokeResponse),
    /// The IDs of the leases that an expiry command revoked.
    LeaseExpire(Vec<i64>),
    /// The leader advanced the lease clock.
    CheckpointLeases,
    /// The response to an alarm request.
    Alarm(AlarmResponse),
    /// A member published its name and client URLs.
    PublishMember,
    /// The leader raised the cluster version.
    RaiseVersion,
    /// A member was added, removed, promoted, updated or marked as draining.
    ChangeMembers,
    /// Users or roles changed, or authentication was enabled or disabled.
    ChangeAuth(Option<ResponseHeader>),
    /// Changes from the followed cluster were applied. Contains this cluster's new revision and the position reached in
    /// the followed cluster's archive.
    Follow(i64, Place),
    /// A step of a move of key prefixes was taken.
    MoveStep {
        /// The moves after the step.
        table: PrefixMoves,
        /// Number of keys of the old copy that the step deleted.
        removed_keys: i64,
    },
    /// The revision was raised, now or by an earlier attempt. Contains the store's revision.
    RaiseRevision(i64),
    /// A step of a restore was taken, now or by an earlier attempt.
    RestoreStep {
        /// The store's revision.
        revision: i64,
        /// The restore after the step.
        restore: Box<Restore>,
        /// The key at which the next `clear` continues.
        next_key: Bytes,
        /// Number of keys in the store.
        keys: u64,
    },
}

impl Response {
    /// Returns the memory of the response's key-value pairs and of its responses to a transaction's operations.
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Put(put) => Cost::of_pairs(put.prev_kv.as_slice()),
            Self::DeleteRange(delete) => Cost::of_pairs(&delete.prev_kvs),
            Self::Txn(txn) => txn_bytes(txn),
            _ => 0,
        }
    }

    /// Returns whether this is the response of a transaction whose chosen branch consists of one read.
    pub fn is_lone_read(&self) -> bool {
        let is_read = |op: &ResponseOp| matches!(op.response, Some(response_op::Response::ResponseRange(_)));
        matches!(self, Self::Txn(txn) if matches!(&txn.responses[..], [op] if is_read(op)))
    }

    /// Returns the error that replaces this response because it is larger than `bytes_max`.
    pub fn withheld(&self, bytes_max: usize) -> Error {
        let (header, details) = match self {
            Self::Put(put) => (put.header, String::new()),
            Self::Txn(txn) => (txn.header, format!(", succeeded={}", txn.succeeded)),
            Self::DeleteRange(delete) => (delete.header, format!(", deleted={}", delete.deleted)),
            _ => (None, String::new()),
        };
        let revision = header.map_or(0, |header| header.revision);
        applied_without_response(&format!(" (revision={revision}{details})"), bytes_max)
    }
}

fn txn_bytes(txn: &TxnResponse) -> usize {
    let of_op = |op: &ResponseOp| match &op.response {
        Some(response_op::Response::ResponseRange(range)) => Cost::of_pairs(&range.kvs),
        Some(response_op::Response::ResponsePut(put)) => Cost::of_pairs(put.prev_kv.as_slice()),
        Some(response_op::Response::ResponseDeleteRange(delete)) => Cost::of_pairs(&delete.prev_kvs),
        Some(response_op::Response::ResponseTxn(txn)) => txn_bytes(txn),
        None => 0,
    };
    size_of_val(&txn.responses[..]) + txn.responses.iter().map(of_op).sum::<usize>()
}
