//! Compares a recorded reply with the model's reply.
//!
//! The comparison is lenient where etcd versions differ: a keys-only read may return the lease or 0, and replies nested
//! in a transaction may have revision 0.

use crate::history::{KeyValue, RangeReply, Reply, Request};

/// Returns whether the reply to a key-value request indicates a new revision.
pub fn reports_change(reply: &Reply) -> bool {
    match reply {
        Reply::Put { .. } => true,
        Reply::DeleteRange { deleted, .. } => *deleted > 0,
        Reply::Txn { replies, .. } => replies.iter().any(reports_change),
        _ => false,
    }
}

/// Returns whether `found` matches `expected` as a reply to `request`.
pub fn agree(request: &Request, expected: &Reply, found: &Reply) -> bool {
    agree_at(request, expected, found, false)
}

fn agree_at(request: &Request, expected: &Reply, found: &Reply, nested: bool) -> bool {
    let same_revision = |a: i64, b: i64| a == b || (nested && b == 0);
    match (request, expected, found) {
        (Request::Range(range), Reply::Range(a), Reply::Range(b)) => {
            same_revision(a.revision, b.revision) && same_range(a, b, range.keys_only)
        }
        (
            Request::Put(_),
            Reply::Put {
                revision: a,
                prev_kv: x,
            },
            Reply::Put {
                revision: b,
                prev_kv: y,
            },
        ) => same_revision(*a, *b) && x == y,
        (
            Request::DeleteRange(_),
            Reply::DeleteRange {
                revision: a,
                deleted: x,
                prev_kvs: before,
            },
            Reply::DeleteRange {
                revision: b,
                deleted: y,
                prev_kvs: returned,
            },
        ) => same_revision(*a, *b) && x == y && before == returned,
        (
            Request::Txn(txn),
            Reply::Txn {
                revision: a,
                succeeded: x,
                replies: wanted,
            },
            Reply::Txn {
                revision: b,
                succeeded: y,
                replies: returned,
            },
        ) => {
            let branch = if *x { &txn.success } else { &txn.failure };
            same_revision(*a, *b)
                && x == y
                && wanted.len() == returned.len()
                && branch
                    .iter()
                    .zip(wanted.iter().zip(returned))
                    .all(|(request, (a, b))| agree_at(request, a, b, true))
        }
        _ => false,
    }
}

fn same_range(expected: &RangeReply, found: &RangeReply, keys_only: bool) -> bool {
    let same_kv = |a: &KeyValue, b: &KeyValue| {
        let lease = if keys_only && b.lease == 0 { 0 } else { a.lease };
        KeyValue { lease, ..a.clone() } == *b
    };
    expected.more == found.more
        && expected.count == found.count
        && expected.kvs.len() == found.kvs.len()
        && expected.kvs.iter().zip(&found.kvs).all(|(a, b)| same_kv(a, b))
}
