//! Executes transactions atomically: the compares choose the branches, and then their operations run.
//!
//! | step | sees |
//! |---|---|
//! | 1. compares, of nested transactions too, choose the path | the state before the transaction |
//! | 2. every operation on the path is checked | the state before the transaction |
//! | 3. operations run in order | the earlier ones of this transaction |
//!
//! Step 1 follows etcd: a nested compare does not see the outer transaction's puts. Step 2 detects every possible
//! error, so step 3 cannot fail and a failed transaction changes nothing.
//!
//! Step 3 reads ranges and returns previous values only within a [`Budget`]. If no client waits for the response on
//! this member, the member skips all range reads. A transaction that exceeds its budget still applies in full.

use super::compare::{Latest, holds};
use crate::{
    check::check_txn,
    engine::{Engine, Family, Row, Rows},
    format::{
        record::StoredRecord,
        state::{State, header},
    },
    history::{self, HistoricalRows, MissingEvent, values},
    mutants,
    read::{
        range::{self, At, Cost, Failure, REPLY_BYTES_MAX, Reserve},
        range_size,
        view::View,
    },
    store::{apply::budget::Budget, writer::Writer},
};
use bytes::Bytes;
use proto::{
    CLUSTER_VERSION, Error, KeyRange,
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
        ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
    node::command::Op,
};
use std::{slice, sync::Arc};

/// Assumed size of one key-value pair, used to decide whether a response could be too large and must be measured. This
/// is the default request size limit, rounded up.
const PAIR_BYTES_ASSUMED: usize = 2 << 20;

/// The branch that each transaction takes (true for `success`). A transaction's entry comes before the entries of its
/// nested transactions.
type Path = Vec<bool>;

/// Applies a validated transaction.
pub(crate) fn apply<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &TxnRequest,
    budget: &mut Budget,
) -> Result<TxnResponse, Error> {
    let mut path = Path::new();
    choose_now(writer, request, &mut path);
    let has_lease = |id| writer.registry.leases.contains_key(&id);
    let state = (writer.state.revision, writer.state.compact_revision);
    check(&*writer, state, &has_lease, request, &path)?;
    check_range_sizes(writer, request, &path)?;
    if budget.left().is_some() && is_response_too_large(&*writer, &writer.state, request, &path, REPLY_BYTES_MAX) {
        budget.exceed();
    }
    let mut reply = run(writer, request, &mut path.into_iter(), budget)?;
    reply.header = header(writer.revision());
    Ok(reply)
}

impl<E: Engine> View<E> {
    /// Executes a read-only transaction at this view's revision. May read the disk.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        self.txn_metered(request, &mut |_| Ok(()))
    }

    /// Executes a transaction like [`View::txn_read_only`], within the memory that `reserve` grants.
    pub fn txn_metered(&self, request: &TxnRequest, reserve: Reserve<'_>) -> Result<TxnResponse, Error> {
        self.refuse_if_unreadable()?;
        check_txn(request, usize::MAX)?;
        self.moved.check_txn(&self.snapshot, request, CLUSTER_VERSION)?;
        read_only(self, request, reserve)
    }

    /// Returns whether the pairs that `op` would return at this view's revision exceed `bytes_max`. May read the disk.
    pub fn is_response_larger(&self, op: &Op, bytes_max: usize) -> bool {
        match op {
            Op::DeleteRange(delete) if delete.prev_kv => {
                self.range_bytes(&range_of(&delete.key, &delete.range_end), bytes_max) > bytes_max
            }
            Op::Txn(txn) => is_response_too_large(&self.rows(), &self.state, txn, &path_in(self, txn), bytes_max),
            _ => false,
        }
    }
}

fn path_in<E: Engine>(view: &View<E>, request: &TxnRequest) -> Path {
    let mut path = Path::new();
    let latest = |key: &[u8]| history::latest(&view.snapshot, key).map(|record| record.with(Bytes::new()));
    choose(&view.rows(), &latest, request, &mut path);
    path
}

fn read_only<E: Engine>(view: &View<E>, request: &TxnRequest, reserve: Reserve<'_>) -> Result<TxnResponse, Error> {
    let path = path_in(view, request);
    check(
        &view.snapshot,
        (view.revision(), view.compact_revision()),
        &|_| false,
        request,
        &path,
    )?;
    let too_large = || range::too_large(REPLY_BYTES_MAX);
    if is_response_too_large(&view.rows(), &view.state, request, &path, REPLY_BYTES_MAX) {
        return Err(too_large());
    }
    let mut budget = Budget::of(REPLY_BYTES_MAX);
    let mut reply = TxnResponse {
        header: header(view.revision()),
        succeeded: path[0],
        responses: Vec::new(),
    };
    for op in branch(request, path[0]) {
        let Some(Request::RequestRange(range)) = &op.request else {
            return Err(Error::Unimplemented(
                "a transaction that does more than compare and read is not read-only",
            ));
        };
        let at = range::at(range.revision, view.revision(), view.compact_revision())?;
        let reserve = &mut |bytes| reserve(budget.spent_bytes() + bytes);
        let found = view.range_within(range, at, budget.left().unwrap_or(0), reserve)?;
        let found = found.filter(|found| budget.spend(&found.kvs)).ok_or_else(too_large)?;
        reply.responses.push(ResponseOp {
            response: Some(Response::ResponseRange(found)),
        });
    }
    Ok(reply)
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

fn choose_now<E: Engine>(writer: &Writer<'_, E>, request: &TxnRequest, path: &mut Path) {
    let latest = |key: &[u8]| writer.header(key);
    choose(writer, &latest, request, path);
}

fn choose<R: HistoricalRows>(rows: &R, latest: &Latest<'_>, request: &TxnRequest, path: &mut Path) {
    let succeeded = request.compare.iter().all(|compare| holds(rows, latest, compare));
    path.push(succeeded);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            choose(rows, latest, txn, path);
        }
    }
}

/// Checks every operation of the chosen branches before any operation runs. Returns the error of the first failing
/// operation, as etcd 3.7 does.
fn check<R: Rows>(
    rows: &R,
    (revision, compact_revision): (i64, i64),
    has_lease: &dyn Fn(i64) -> bool,
    request: &TxnRequest,
    path: &[bool],
) -> Result<(), Error> {
    walk_path(request, &mut path.iter(), &mut |op| match op {
        Request::RequestPut(put) => check_put(rows, has_lease, put),
        Request::RequestRange(range) if range.revision > revision => Err(Error::FutureRev),
        Request::RequestRange(range) if range.revision != 0 && range.revision < compact_revision => {
            Err(Error::Compacted)
        }
        _ => Ok(()),
    })
}

/// Visits the operations of the chosen branches in execution order, including nested ones.
fn walk_path(
    request: &TxnRequest,
    path: &mut slice::Iter<'_, bool>,
    visit: &mut dyn FnMut(&Request) -> Result<(), Error>,
) -> Result<(), Error> {
    let succeeded = *path.next().expect("the path has a step for every transaction on it");
    for op in branch(request, succeeded) {
        match &op.request {
            Some(Request::RequestTxn(txn)) => walk_path(txn, path, visit)?,
            Some(op) => visit(op)?,
            None => {}
        }
    }
    Ok(())
}

fn check_put<R: Rows>(rows: &R, has_lease: &dyn Fn(i64) -> bool, put: &PutRequest) -> Result<(), Error> {
    if put.lease != 0 && !has_lease(put.lease) {
        return Err(Error::LeaseNotFound);
    }
    if (put.ignore_value || put.ignore_lease) && history::latest(rows, &put.key).is_none() {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}

/// Rejects a transaction if one of its ranges alone is too large. This check decides whether the transaction applies,
/// so every member runs it, and it must give the same result as in earlier releases.
fn check_range_sizes<E: Engine>(writer: &Writer<'_, E>, request: &TxnRequest, path: &[bool]) -> Result<(), Error> {
    walk_path(request, &mut path.iter(), &mut |op| match op {
        Request::RequestRange(range) if !range.range_end.is_empty() && !range.count_only => {
            let at = range::at(range.revision, writer.revision(), writer.state.compact_revision)?;
            if range_size::upper_bound(&writer.state, at) <= REPLY_BYTES_MAX {
                return Ok(());
            }
            match range_size::exceeds(writer, range, at, Cost::encoded(range), REPLY_BYTES_MAX) {
                Ok(false) => Ok(()),
                Ok(true) => Err(range::too_large(REPLY_BYTES_MAX)),
                Err(MissingEvent) => missing_event(at),
            }
        }
        _ => Ok(()),
    })
}

/// Returns whether the combined response to all operations would be too large, so that it need not be built. The size
/// is measured on the state before the transaction. The transaction's own puts can make the response larger, so the
/// budget still enforces the limit later.
fn is_response_too_large<R: HistoricalRows>(
    rows: &R,
    state: &State,
    request: &TxnRequest,
    path: &[bool],
    bytes_max: usize,
) -> bool {
    let sum_exceeds = |size: &dyn Fn(&RangeRequest, At, usize) -> usize| {
        let mut left = bytes_max;
        let mut add = |range: &RangeRequest| {
            let at = range::at(range.revision, state.revision, state.compact_revision).unwrap_or(At::Latest);
            left = left.checked_sub(size(range, at, left)).ok_or(Error::RequestTooLarge)?;
            Ok(())
        };
        let walked = walk_path(request, &mut path.iter(), &mut |op| match op {
            Request::RequestRange(range) if !range.count_only => add(range),
            Request::RequestPut(put) if put.prev_kv => add(&range_of(&put.key, &Bytes::new())),
            Request::RequestDeleteRange(delete) if delete.prev_kv => add(&range_of(&delete.key, &delete.range_end)),
            _ => Ok(()),
        });
        walked.is_err()
    };
    let assumed = |range: &RangeRequest, at: At, _: usize| {
        if range.range_end.is_empty() {
            PAIR_BYTES_ASSUMED
        } else {
            range_size::upper_bound(state, at)
        }
    };
    // Ignore an error from a concurrent compaction here. It is reported when the range is actually read.
    let measured = |range: &RangeRequest, at: At, left: usize| {
        range_size::measure(rows, range, at, Cost::in_memory(range), left).unwrap_or(0)
    };
    sum_exceeds(&assumed) && sum_exceeds(&measured)
}

fn range_of(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        ..RangeRequest::default()
    }
}

/// Runs a transaction's chosen branch. The caller must already have checked every operation for errors.
fn run<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &TxnRequest,
    path: &mut std::vec::IntoIter<bool>,
    budget: &mut Budget,
) -> Result<TxnResponse, Error> {
    let succeeded = path.next().expect("the path has a step for every transaction on it");
    // etcd leaves the header of a nested transaction empty.
    let header = Some(ResponseHeader::default());
    let mut reply = TxnResponse {
        header,
        succeeded,
        responses: Vec::with_capacity(branch(request, succeeded).len()),
    };
    for op in branch(request, succeeded) {
        let response = match &op.request {
            Some(Request::RequestRange(range)) => Response::ResponseRange(read(writer, range, budget)?),
            Some(Request::RequestPut(put)) => Response::ResponsePut(run_put(writer, put, budget)),
            Some(Request::RequestDeleteRange(delete)) => {
                Response::ResponseDeleteRange(run_delete(writer, delete, budget))
            }
            Some(Request::RequestTxn(txn)) if mutants::is("compare-after-write") => {
                let mut path = Path::new();
                choose_now(writer, txn, &mut path);
                Response::ResponseTxn(run(writer, txn, &mut path.into_iter(), budget)?)
            }
            Some(Request::RequestTxn(txn)) => Response::ResponseTxn(run(writer, txn, path, budget)?),
            None => return Err(Error::KeyNotFound),
        };
        reply.responses.push(ResponseOp {
            response: Some(response),
        });
    }
    Ok(reply)
}

/// Returns whether a put needs the previous record.
pub(crate) fn reads_value(put: &PutRequest) -> bool {
    put.prev_kv || put.ignore_value || put.ignore_lease
}

/// Executes a put. If this transaction has already deleted the key, `ignore_value` yields an empty value and
/// `ignore_lease` yields no lease. etcd crashes in that case.
pub(crate) fn run_put<E: Engine>(writer: &mut Writer<'_, E>, put: &PutRequest, budget: &mut Budget) -> PutResponse {
    let (mut value, mut lease) = (put.value.clone(), put.lease);
    let prev = reads_value(put).then(|| history::latest(&*writer, &put.key)).flatten();
    if put.ignore_value {
        value = prev
            .clone()
            .map_or_else(Bytes::new, |prev| values::load(writer, prev).value);
    }
    if put.ignore_lease {
        lease = prev.as_ref().map_or(0, |prev| prev.lease);
    }
    if mutants::is("reput-keeps-lease") && lease == 0 {
        lease = history::latest(&*writer, &put.key).map_or(0, |kept| kept.lease);
    }
    writer.put(&put.key, value, lease);
    let prev = prev.filter(|_| put.prev_kv);
    PutResponse {
        header: header(writer.revision()),
        prev_kv: prev.and_then(|prev| prev_kv(writer, put.key.clone(), prev, budget)),
    }
}

/// Returns a replaced pair for the response. Reads its value only while the response is wanted.
fn prev_kv(rows: &impl Rows, key: Bytes, record: StoredRecord, budget: &mut Budget) -> Option<KeyValue> {
    budget.left()?;
    Some(values::load(rows, record).to_proto(key)).filter(|kv| budget.spend(slice::from_ref(kv)))
}

/// Applies a delete that is not part of a transaction.
pub(crate) fn apply_delete<E: Engine>(
    writer: &mut Writer<'_, E>,
    delete: &DeleteRangeRequest,
    budget: &mut Budget,
) -> DeleteRangeResponse {
    let may_be_large = delete.prev_kv
        && !delete.range_end.is_empty()
        && range_size::upper_bound(&writer.state, At::Latest) > REPLY_BYTES_MAX;
    if may_be_large && let Some(left) = budget.left() {
        let range = range_of(&delete.key, &delete.range_end);
        if range_size::exceeds(&*writer, &range, At::Latest, Cost::PAIR, left) == Ok(true) {
            budget.exceed();
        }
    }
    run_delete(writer, delete, budget)
}

/// Deletes a single key, or a range one page at a time.
fn run_delete<E: Engine>(
    writer: &mut Writer<'_, E>,
    delete: &DeleteRangeRequest,
    budget: &mut Budget,
) -> DeleteRangeResponse {
    let range = KeyRange::new(delete.key.clone(), delete.range_end.clone());
    let mut reply = DeleteRangeResponse::default();
    if let KeyRange::Key(key) = &range {
        let live = writer.get(Family::Cur, key).map(|row| (key.clone(), row));
        delete_all(writer, delete, live, &mut reply, budget);
    } else {
        let moved = Arc::clone(&writer.registry.moved);
        let end = range.to();
        for (from, to) in moved.keys().gaps_within(range.from(), end.as_deref()) {
            let mut from = Some(Bytes::copy_from_slice(from));
            while let Some(start) = from.take() {
                let mut page = Vec::new();
                let mut left = writer.options.page;
                for (key, row) in writer.scan(Family::Cur, &start, to) {
                    if !left.take(key.len() + row.len()) {
                        from = Some(key);
                        break;
                    }
                    page.push((key, row));
                }
                delete_all(writer, delete, page, &mut reply, budget);
            }
        }
    }
    if mutants::is("noop-delete-bumps") && reply.deleted == 0 {
        writer.next_change();
    }
    reply.header = header(writer.revision());
    reply
}

fn delete_all<E: Engine>(
    writer: &mut Writer<'_, E>,
    delete: &DeleteRangeRequest,
    keys: impl IntoIterator<Item = Row>,
    reply: &mut DeleteRangeResponse,
    budget: &mut Budget,
) {
    for (key, row) in keys {
        reply.deleted += 1;
        // Copy the key. The writer keeps it until the batch ends, and a scanned key shares a buffer with its value,
        // which would otherwise stay in memory too.
        writer.delete(&Bytes::copy_from_slice(&key), &row);
        if delete.prev_kv {
            let prev = prev_kv(writer, key, StoredRecord::decode(&row), budget);
            reply.prev_kvs.extend(prev);
        }
    }
}

/// Executes a range operation of a transaction. Returns an empty response if no client awaits the result or the result
/// exceeds `budget`.
fn read<E: Engine>(
    writer: &Writer<'_, E>,
    request: &RangeRequest,
    budget: &mut Budget,
) -> Result<RangeResponse, Error> {
    let current = writer.revision();
    let at = range::at(request.revision, current, writer.state.compact_revision)?;
    let Some(bytes_max) = budget.left() else {
        return Ok(RangeResponse::default());
    };
    let count = |range: &KeyRange| {
        if at == At::Latest {
            Ok(count(writer, range))
        } else {
            walk(writer, range, at)
        }
    };
    match range::range(writer, request, at, (current, bytes_max), &mut |_| Ok(()), count) {
        Ok(reply) if budget.spend(&reply.kvs) => Ok(reply),
        Ok(_) | Err(Failure::TooLarge | Failure::Refused(_)) => {
            budget.exceed();
            Ok(RangeResponse::default())
        }
        Err(Failure::MissingEvent) => missing_event(at),
    }
}

fn missing_event(at: At) -> ! {
    panic!("an event is missing that a transaction's read at {at:?} needs")
}

fn walk<E: Engine>(writer: &Writer<'_, E>, range: &KeyRange, at: At) -> Result<i64, MissingEvent> {
    range::walk(writer, range.from(), range.to().as_deref(), at)
}

fn count<E: Engine>(writer: &Writer<'_, E>, range: &KeyRange) -> i64 {
    let walk = |from: &[u8], to: Option<&[u8]>| writer.count(Family::Cur, from, to) as i64;
    let count_part = |(from, end)| match writer.whole(from, end) {
        None => walk(from, end),
        Some(whole) => {
            let after = whole.to.as_ref().map_or(0, |to| walk(to, end));
            walk(from, Some(&whole.from)) + whole.keys + after
        }
    };
    let end = range.to();
    let parts = writer.left_out().gaps_within(range.from(), end.as_deref());
    parts.map(count_part).sum()
}
