//! Stateless request validation. The checks run in etcd's order, so a request with several mistakes gets the same error
//! as from etcd. They run before a request is proposed, and again when it is applied, because the state machine must
//! not trust the proposer.
//!
//! See `store::apply` for the checks that depend on the state: unknown leases, missing keys, compacted revisions.

use bytes::Bytes;
use proto::{
    Error, Growth, KeyRange,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
    node::{Command, MoveStep, RestoreStep, RestoredKey, command::Op, move_step, restore_step::Step},
};
use std::collections::BTreeSet;

/// Overhead that etcd adds to the size of a put when it checks the quota.
const PUT_COST_BYTES: u64 = 256;
const LEASE_COST_BYTES: u64 = 64;
/// Maximum number of compares and operations over key ranges in a transaction and its nested transactions, as a
/// multiple of `max_txn_ops`.
///
/// Each of them may scan the whole store on every member, and nesting would otherwise allow 100,000 such scans. A
/// transaction without nesting has at most `3 * max_txn_ops` and is never affected.
const SCANS_PER_OP_MAX: usize = 8;

/// Validates a range request.
pub fn check_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let order_is_known = SortOrder::try_from(request.sort_order).is_ok();
    if !order_is_known || SortTarget::try_from(request.sort_target).is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Validates a put request.
pub fn check_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(Error::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(Error::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Validates a delete request.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

/// Validates a transaction: its operations, their number, and that no key is written twice.
pub fn check_txn(request: &TxnRequest, max_txn_ops: usize) -> Result<(), Error> {
    check_ops(request, max_txn_ops)?;
    // When a committed entry is applied, `max_txn_ops` is `usize::MAX`, so this limit cannot change the entry's result.
    if max_txn_ops < usize::MAX && scans(request) > max_txn_ops.saturating_mul(SCANS_PER_OP_MAX) {
        return Err(Error::TooManyOps);
    }
    let is_nested = |op: &RequestOp| matches!(op.request, Some(Request::RequestTxn(_)));
    for ops in [&request.success, &request.failure] {
        if ops.len() > 1 || ops.iter().any(is_nested) {
            written(ops)?;
        }
    }
    Ok(())
}

/// Validates the operations and their number. The limit for a nested transaction is `max_txn_ops` minus the number of
/// operations that its parent uses. That also bounds the nesting depth, because each parent has at least one operation.
fn check_ops(request: &TxnRequest, max_txn_ops: usize) -> Result<(), Error> {
    let ops = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let left = max_txn_ops.checked_sub(ops).ok_or(Error::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    let mut ops = request.success.iter().chain(&request.failure);
    ops.try_for_each(|op| check_op(op, left))
}

fn check_op(op: &RequestOp, left: usize) -> Result<(), Error> {
    match &op.request {
        Some(Request::RequestRange(range)) => check_range(range),
        Some(Request::RequestPut(put)) => check_put(put),
        Some(Request::RequestDeleteRange(delete)) => check_delete(delete),
        Some(Request::RequestTxn(txn)) => check_ops(txn, left),
        None => Err(Error::KeyNotFound),
    }
}

/// Counts the compares and operations over key ranges, in both branches.
fn scans(request: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => usize::from(!range.range_end.is_empty()),
        Some(Request::RequestDeleteRange(delete)) => usize::from(!delete.range_end.is_empty()),
        Some(Request::RequestTxn(txn)) => scans(txn),
        Some(Request::RequestPut(_)) | None => 0,
    };
    let compares = request.compare.iter().filter(|compare| !compare.range_end.is_empty());
    compares.count() + request.success.iter().chain(&request.failure).map(of_op).sum::<usize>()
}

#[derive(Default)]
struct Written {
    puts: BTreeSet<Bytes>,
    /// Single deleted keys. They are kept separately from deleted ranges, so that checking many puts against many
    /// deletes does not take quadratic time.
    deleted_keys: BTreeSet<Bytes>,
    deleted_ranges: Vec<KeyRange>,
}

impl Written {
    fn deletes(&self, key: &[u8]) -> bool {
        self.deleted_keys.contains(key) || self.deleted_ranges.iter().any(|range| range.contains(key))
    }
}

/// Returns the keys that the operations write, or an error if a key is written twice.
///
/// The check matches etcd's, which looks at this level's deletes, then nested transactions in order, then this level's
/// puts. Like etcd, it therefore misses two kinds of overlap. A nested transaction may delete a key that an *earlier*
/// nested transaction puts. A put may also overlap an open-ended delete, because etcd treats that range as empty.
fn written(ops: &[RequestOp]) -> Result<Written, Error> {
    let mut all = Written::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            match KeyRange::new(delete.key.clone(), delete.range_end.clone()) {
                KeyRange::Key(key) => {
                    all.deleted_keys.insert(key);
                }
                range @ KeyRange::Between(..) => all.deleted_ranges.push(range),
                KeyRange::From(_) => {}
            }
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            add_nested(&mut all, written(&txn.success)?, written(&txn.failure)?)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (all.deletes(&put.key) || !all.puts.insert(put.key.clone()))
        {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(all)
}

/// Adds the writes of both branches of a nested transaction to `all`. Only one branch runs, so the two branches may put
/// the same key.
fn add_nested(all: &mut Written, success: Written, failure: Written) -> Result<(), Error> {
    for branch in [&success, &failure] {
        if branch.puts.iter().any(|key| all.puts.contains(key) || all.deletes(key)) {
            return Err(Error::DuplicateKey);
        }
    }
    for branch in [success, failure] {
        all.puts.extend(branch.puts);
        all.deleted_keys.extend(branch.deleted_keys);
        all.deleted_ranges.extend(branch.deleted_ranges);
    }
    Ok(())
}

/// Returns the bytes that a command may add to the state, computed as in etcd. A full store still accepts commands that
/// cost 0.
pub fn quota_cost(command: &Command) -> u64 {
    command.op.as_ref().map_or(0, |op| match op.row().growth {
        Growth::Nothing => 0,
        Growth::Puts => puts_cost(op),
        Growth::Lease => LEASE_COST_BYTES,
    })
}

fn puts_cost(op: &Op) -> u64 {
    match op {
        Op::Put(put) => put_cost(put),
        Op::Txn(txn) => txn_cost(txn),
        Op::Follow(follow) => {
            let events = follow.entries.iter().flat_map(|entry| &entry.events);
            let puts = events.filter(|event| !event.is_delete);
            puts.map(|event| PUT_COST_BYTES + (event.key.len() + event.value.len()) as u64)
                .sum()
        }
        Op::RestoreStep(RestoreStep {
            step: Some(Step::Load(load)),
            ..
        }) => {
            let cost = |key: &RestoredKey| (key.key.len() + key.value.len()) as u64;
            load.keys.iter().map(cost).sum()
        }
        Op::MoveStep(MoveStep {
            step: Some(move_step::Step::Load(load)),
        }) => {
            let pairs = load.changes.iter().filter_map(|change| change.kv.as_ref());
            pairs
                .map(|pair| PUT_COST_BYTES + (pair.key.len() + pair.value.len()) as u64)
                .sum()
        }
        Op::RestoreStep(_) | Op::MoveStep(_) => 0,
        other => panic!("no quota cost is defined for this command: {other:?}"),
    }
}

fn put_cost(put: &PutRequest) -> u64 {
    PUT_COST_BYTES + (put.key.len() + put.value.len()) as u64
}

fn txn_cost(txn: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| -> u64 {
        let cost = |op: &RequestOp| match &op.request {
            Some(Request::RequestPut(put)) => put_cost(put),
            Some(Request::RequestTxn(txn)) => txn_cost(txn),
            _ => 0,
        };
        ops.iter().map(cost).sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}
