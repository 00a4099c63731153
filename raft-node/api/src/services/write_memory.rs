//! Reserves the memory for a write's response before the write is proposed, because the apply thread can neither wait
//! nor refuse.
//!
//! | The write returns or copies | Measured |
//! |---|---|
//! | No values | Not at all |
//! | One key, in a branch that does nothing else | Not at all. That branch changes nothing, so it can be refused afterwards |
//! | A few single keys that are cached | On the calling thread |
//! | Anything else | On the blocking pool |
//!
//! Kubernetes' transactions are of the second kind.

use bytes::Bytes;
use kv::{View, engine::Engine};
use proto::{
    Error,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest, request_op::Request,
    },
    node::command::Op,
};

use crate::{
    client_limits::Limit,
    limits::WRITE_LOOKUPS_MAX,
    member::Member,
    rpc::{
        admission::{Account, Claim, Kind, Priority},
        caller::Caller,
        metered_read::{self, Effort},
    },
};

/// Returns whether the response to a write may contain keys and values.
pub(crate) fn returns_values(op: &Op) -> bool {
    let returns = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => put.prev_kv,
        Some(Request::RequestDeleteRange(delete)) => delete.prev_kv,
        _ => true,
    };
    match op {
        Op::Put(put) => put.prev_kv,
        Op::DeleteRange(delete) => delete.prev_kv,
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(returns),
        _ => false,
    }
}

/// Waits for the memory that `op` would need now, which is `known_bytes` if [`cached_bytes`] has found it. Fails if the
/// response would be too large.
pub(super) async fn reserve<M: Member>(
    member: &M,
    op: &Op,
    known_bytes: Option<usize>,
    caller: &Caller,
    account: &Account,
) -> Result<Claim, Error> {
    let bytes_max = account.response_bytes_max;
    let mut bytes = match known_bytes {
        Some(bytes) => bytes,
        None => measure(member, op, caller, account).await?,
    };
    if bytes > bytes_max {
        // Only the current state justifies a refusal, and only the branch that the transaction would take in it.
        let (view, op) = (caller.read_index(member).await?, op.clone());
        let check = move |_: kv::Reserve<'_>| Ok(view.is_response_larger(&op, bytes_max));
        let (is_larger, _) =
            metered_read::read(member, (account.clone(), caller.deadline), Effort::Scan, check).await?;
        if is_larger {
            Limit::RESPONSE_SIZE.record();
            return Err(too_large(bytes_max));
        }
        bytes = bytes_max;
    }
    let mut claim = account.claim(Kind::Responses);
    if bytes > account.uncharged_bytes {
        claim.grow(bytes, Priority::Normal, caller.deadline).await?;
    }
    Ok(claim)
}

fn too_large(bytes_max: usize) -> Error {
    Error::ResourceExhausted(format!(
        "dipper: the request was not executed, because the answer is larger than {bytes_max} bytes in memory. Use \
         smaller ranges, or omit prev_kv"
    ))
}

/// Returns the memory that `op` needs, or `None` if measuring it takes a scan, many lookups or the disk.
pub(crate) fn cached_bytes<M: Member>(member: &M, op: &Op) -> Option<usize> {
    let (mut is_known, mut lookups) = (true, 0);
    let bytes = needed_bytes(op, &mut |range| {
        lookups += 1;
        let is_quick = is_known && is_lookup(range, lookups);
        let bytes = is_quick.then(|| member.view().pair_bytes_cached(&range.key)).flatten();
        is_known = bytes.is_some();
        bytes.unwrap_or(0)
    });
    is_known.then_some(bytes)
}

/// Returns whether `range`, which is read number `lookups` of its write, is still short work.
fn is_lookup(range: &RangeRequest, lookups: usize) -> bool {
    lookups <= WRITE_LOOKUPS_MAX && Effort::of_range(range) == Effort::Lookup
}

async fn measure<M: Member>(member: &M, op: &Op, caller: &Caller, account: &Account) -> Result<usize, Error> {
    let (mut effort, mut lookups) = (Effort::Lookup, 0);
    needed_bytes(op, &mut |range| {
        lookups += 1;
        if !is_lookup(range, lookups) {
            effort = Effort::Scan;
        }
        0
    });
    let (view, op, bytes_max) = (member.view(), op.clone(), account.response_bytes_max);
    let read = move |_: kv::Reserve<'_>| Ok(stored_bytes(&view, &op, bytes_max));
    let (bytes, _) = metered_read::read(member, (account.clone(), caller.deadline), effort, read).await?;
    Ok(bytes)
}

/// Returns the memory that `op` needs in `view`, or any size above `bytes_max`. May read the disk.
fn stored_bytes<E: Engine>(view: &View<E>, op: &Op, bytes_max: usize) -> usize {
    // Each of the two branches may take the maximum. More is not worth scanning.
    let mut left = Some(2 * bytes_max);
    let bytes = needed_bytes(op, &mut |range| {
        let bytes = left.map_or(0, |left| view.range_bytes(range, left.min(bytes_max)));
        left = left.and_then(|left| left.checked_sub(bytes));
        bytes
    });
    left.map_or(usize::MAX, |_| bytes)
}

/// Returns the memory of a read's result.
type Size<'a> = &'a mut dyn FnMut(&RangeRequest) -> usize;

/// Returns the memory of the response to `op`, and of the values that it copies.
fn needed_bytes(op: &Op, size: Size<'_>) -> usize {
    match op {
        Op::Put(put) => put_bytes(put, size),
        Op::DeleteRange(delete) => delete_bytes(delete, size),
        Op::Txn(txn) => {
            let branches = [&txn.success, &txn.failure].into_iter();
            let measured = branches.filter(|branch| !reads_one_key(branch));
            measured.map(|branch| branch_bytes(branch, size)).max().unwrap_or(0)
        }
        _ => 0,
    }
}

fn reads_one_key(branch: &[RequestOp]) -> bool {
    matches!(branch, [RequestOp { request: Some(Request::RequestRange(range)) }] if range.range_end.is_empty())
}

fn branch_bytes(branch: &[RequestOp], size: Size<'_>) -> usize {
    let mut bytes = branch.len() * size_of::<ResponseOp>();
    // A read can return what the branch has put before it.
    let mut written_bytes = 0;
    for request in branch.iter().filter_map(|op| op.request.as_ref()) {
        bytes += match request {
            Request::RequestPut(put) => {
                written_bytes += put.key.len() + put.value.len();
                put_bytes(put, size)
            }
            Request::RequestDeleteRange(delete) => delete_bytes(delete, size),
            Request::RequestRange(range) if range.count_only => 0,
            Request::RequestRange(range) => size(range) + std::mem::take(&mut written_bytes),
            Request::RequestTxn(txn) => nested_bytes(txn, size),
        };
    }
    bytes
}

fn nested_bytes(txn: &TxnRequest, size: Size<'_>) -> usize {
    branch_bytes(&txn.success, size).max(branch_bytes(&txn.failure, size))
}

fn put_bytes(put: &PutRequest, size: Size<'_>) -> usize {
    if !put.prev_kv && !put.ignore_value {
        return 0;
    }
    // In a burst of puts to one key, each replaces a value like its own.
    size(&read_of(&put.key, &Bytes::new())).max(put.value.len())
}

fn delete_bytes(delete: &DeleteRangeRequest, size: Size<'_>) -> usize {
    if !delete.prev_kv {
        return 0;
    }
    size(&read_of(&delete.key, &delete.range_end))
}

fn read_of(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        ..RangeRequest::default()
    }
}
