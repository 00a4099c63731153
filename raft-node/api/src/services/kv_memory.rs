//! Runs the reads and writes of the KV service within the memory that `rpc/admission` grants for their responses.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use kv::{RangeTail, SMALL_RESPONSE_BYTES, View, engine::Engine};
use proto::{
    Error,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op::Request,
    },
    node::command::Op,
};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    limits::{RESPONSE_STEP_TIMEOUT, UNMEASURED_RANGE_LIMIT_MAX},
    member::Member,
    rpc::{
        admission::{Account, Claim, Kind, Priority, attach},
        call::status_of,
        lazy_stream::Source,
        metered_read::{self, Claimed, Effort},
    },
};

/// Returns the response to `request` if it needs neither the disk nor a wait for memory.
pub(super) fn cached<E: Engine>(
    view: &View<E>,
    request: &RangeRequest,
    account: impl FnOnce() -> Account,
) -> Result<Option<Claimed<RangeResponse>>, Error> {
    let Some(reply) = view.range_cached(request).transpose()? else {
        return Ok(None);
    };
    let bytes = reply.kvs.first().map_or(0, |kv| kv.key.len() + kv.value.len());
    if bytes <= SMALL_RESPONSE_BYTES {
        return Ok(Some((reply, None)));
    }
    let mut claim = account().claim(Kind::Responses);
    let fits = claim.try_grow(bytes, Priority::Normal).is_ok();
    Ok(fits.then(|| (reply, claim.finish(bytes))))
}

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

/// Returns the reads whose results a write may return or copy. They can be far larger than the write itself.
pub(crate) fn implied_reads(op: &Op) -> Vec<RangeRequest> {
    let mut ranges = Vec::new();
    match op {
        Op::Put(put) => ranges.extend(copied_value(put)),
        Op::DeleteRange(delete) => ranges.extend(previous_values(delete)),
        Op::Txn(txn) => add_implied_reads(txn, &mut ranges),
        _ => {}
    }
    ranges
}

fn add_implied_reads(txn: &TxnRequest, ranges: &mut Vec<RangeRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => {
                let is_short = range.count_only || (1..=UNMEASURED_RANGE_LIMIT_MAX).contains(&range.limit);
                ranges.extend((!range.range_end.is_empty() && !is_short).then(|| range.clone()));
            }
            Some(Request::RequestDeleteRange(delete)) => ranges.extend(previous_values(delete)),
            Some(Request::RequestTxn(txn)) => add_implied_reads(txn, ranges),
            Some(Request::RequestPut(put)) => ranges.extend(copied_value(put)),
            None => {}
        }
    }
}

fn copied_value(put: &PutRequest) -> Option<RangeRequest> {
    put.ignore_value.then(|| RangeRequest {
        key: put.key.clone(),
        ..RangeRequest::default()
    })
}

fn previous_values(delete: &DeleteRangeRequest) -> Option<RangeRequest> {
    (delete.prev_kv && !delete.range_end.is_empty()).then(|| RangeRequest {
        key: delete.key.clone(),
        range_end: delete.range_end.clone(),
        ..RangeRequest::default()
    })
}

/// Waits until `deadline` for the memory that `ranges` need now. A write does that before it is proposed, because the
/// apply thread cannot wait.
pub(super) async fn reserve<M: Member>(
    member: &M,
    ranges: Vec<RangeRequest>,
    (account, deadline): (&Account, Instant),
) -> Result<Claim, Error> {
    let (view, bytes_max) = (member.view(), account.response_bytes_max);
    let add =
        move |bytes: usize, range: &RangeRequest| bytes_max.min(bytes + view.range_bytes(range, bytes_max - bytes));
    let measure = move |_: kv::Reserve<'_>| Ok(ranges.iter().fold(0, &add));
    let (bytes, _) = metered_read::read(member, (account.clone(), deadline), Effort::Scan, measure).await?;
    let mut claim = account.claim(Kind::Responses);
    if bytes > SMALL_RESPONSE_BYTES {
        claim.grow(bytes, Priority::Normal, deadline).await?;
    }
    Ok(claim)
}

/// Keeps `claim` until the last of `pieces` has been sent.
pub(super) fn attach_to_last(claim: Option<Claim>, mut pieces: Vec<Bytes>) -> Vec<Bytes> {
    let last = pieces.pop();
    pieces.extend(last.map(|last| attach(claim, last)));
    pieces
}

/// The remaining records of a large response. At most one batch is read ahead while the previous batch is sent, which
/// bounds the memory held for a stalled client. Read-ahead is disabled while many large responses are in flight.
pub(super) struct Tail<M: Member> {
    member: Arc<M>,
    account: Account,
    /// The next batch of records. `None` after the last batch.
    next: Option<Next<M::Engine>>,
}

enum Next<E: Engine> {
    Rows(Box<RangeTail<E>>),
    Batch(Batch<E>),
}

/// A pending read of one batch. It yields the remaining range and the encoded pieces.
type Batch<E> = Pin<Box<dyn Future<Output = Result<(RangeTail<E>, Vec<Bytes>), Error>> + Send>>;

impl<M: Member> Tail<M> {
    /// Starts reading `rows`.
    pub fn new(member: Arc<M>, account: Account, rows: RangeTail<M::Engine>) -> Self {
        let next = None;
        let mut tail = Self { member, account, next };
        tail.read_ahead(rows);
        tail
    }

    fn read_ahead(&mut self, rows: RangeTail<M::Engine>) {
        let mut claim = self.account.claim(Kind::Responses);
        self.next = (rows.bytes() > 0).then(|| {
            if rows.is_one_of_many() || claim.try_grow(rows.step_bytes_max(), Priority::Normal).is_err() {
                Next::Rows(Box::new(rows))
            } else {
                Next::Batch(self.read_batch(rows, claim))
            }
        });
    }

    fn read_batch(&self, mut rows: RangeTail<M::Engine>, claim: Claim) -> Batch<M::Engine> {
        let batch = self.member.blocking(move || {
            let before = rows.bytes();
            let pieces = rows.next_pieces()?;
            let claim = claim.finish(before - rows.bytes());
            Ok((rows, attach_to_last(claim, pieces)))
        });
        Box::pin(async { batch.await? })
    }

    async fn pieces(&mut self, next: Next<M::Engine>) -> Result<Vec<Bytes>, Error> {
        let batch = match next {
            Next::Rows(rows) => {
                let (mut claim, bytes) = (self.account.claim(Kind::Responses), rows.step_bytes_max());
                claim
                    .grow(bytes, Priority::Normal, Instant::now() + RESPONSE_STEP_TIMEOUT)
                    .await?;
                self.read_batch(*rows, claim)
            }
            Next::Batch(batch) => batch,
        };
        let (rows, pieces) = batch.await?;
        self.read_ahead(rows);
        Ok(pieces)
    }
}

impl<M: Member> Source for Tail<M> {
    type Item = Vec<Bytes>;

    async fn next(&mut self) -> Option<Result<Vec<Bytes>, Status>> {
        let next = self.next.take()?;
        // Part of the response has already been sent, so the only way to report an error is to abort the stream.
        Some(self.pieces(next).await.map_err(|error| status_of(&error)))
    }
}
