//! The KV service. A write is validated and proposed, and its response is the result of applying it. A read waits for a
//! recent enough view, then runs inline if the data is cached, or else on the blocking pool.

use super::validate::{self, TxnRead};
use crate::{
    limits::RANGE_CHUNK_BYTES,
    member::Member,
    rpc::{
        call::{Context, catch_up, may_be_stale},
        caller::Caller,
        counters::CallTracker,
        lazy_stream::{LazyStream, Source},
        request::{Request, decoded},
        response_body::{Pieces, ResponseBody},
        response_budget,
        response_header::{filled, header},
    },
    tracing,
};
use ::kv::{EncodedRange, RangeChunks, RangeTail, Response as Applied, View, engine::Engine};
use bytes::Bytes;
use proto::{
    Error, KeyRange, ReplicatedTxn,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    },
    node::{Command, command::Op},
};
use std::{pin::Pin, sync::Arc};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout_at,
};
use tonic::{Code, Status};

/// Handles `Range`. Records are encoded as they are read, and the start of a large response is sent while the rest is
/// still being read.
pub(crate) async fn handle_range<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request: RangeRequest = decoded(message)?;
    let mut call = head.begin().await?;
    let member = &*head.context.member;
    if !request.serializable && member.is_learner() {
        // This member may have just been promoted without knowing it yet, so catch up before rejecting the read.
        catch_up(member, &call.caller).await;
        if member.is_learner() {
            return Err(call.refuse(&Error::NotSupportedForLearner));
        }
    }
    let _step = call.caller.trace.step(|| tracing::of_range(&request));
    let result = match checked_view(member, &request, &call.caller).await {
        Ok(view) => {
            call.start_range_read();
            range_with_permit(member, view, request, &call.caller).await
        }
        Err(error) => Err(error),
    };
    let (range, _permit) = call.end(result)?;
    if range.pieces.is_empty() && range.tail.is_none() {
        return response_budget::body(range.rest).map(ResponseBody::Pieces);
    }
    let tail_bytes = range.tail.as_ref().map_or(0, RangeTail::bytes);
    let tail = range
        .tail
        .map(|rows| LazyStream::new(Tail::new(head.context.member, rows)));
    let tail = tail.map(|tail| Box::pin(tail) as _);
    Pieces::with_others(&range.rest, range.pieces, tail_bytes, tail).map(ResponseBody::Pieces)
}

/// Handles `RangeStream`.
pub(crate) async fn handle_range_stream<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request = decoded(message)?;
    let call = head.begin().await?;
    let _step = call.caller.trace.step(|| tracing::of_range_stream(&request));
    head.context.counters.read_ranges(1);
    let range = match range_stream(&*head.context.member, request, &call.caller).await {
        Ok(chunks) => Some(chunks),
        Err(error) => return Err(call.refuse(&error)),
    };
    let tracker = call.into_stream();
    Ok(ResponseBody::stream(Chunks {
        context: head.context,
        tracker,
        range,
    }))
}

/// Handles `Txn`. The transaction's nesting depth is checked before decoding.
pub(crate) async fn handle_txn<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request = proto::decode_txn(message).map_err(|error| Status::internal(error.to_string()))?;
    let mut call = head.begin().await?;
    let (member, counters) = (&*head.context.member, &head.context.counters);
    let mut permit = None;
    let result = match request {
        Ok(request) if validate::txn_read(&request) == TxnRead::No => txn(member, request, &call.caller).await,
        Ok(request) => {
            call.mark_read_only();
            match response_budget::permit_for_txn(&request, member.limits().memory, call.caller.deadline).await {
                Ok(found) => {
                    permit = found;
                    let result = txn(member, request, &call.caller).await;
                    result.inspect(|reply| counters.read_ranges(reply.responses.len()))
                }
                Err(error) => Err(error),
            }
        }
        Err(error) => Err(error),
    };
    let pieces = response_budget::body(call.end(result)?)?;
    Ok(ResponseBody::Pieces(if permit.is_some() {
        pieces.map_first(response_budget::track_unsent)
    } else {
        pieces
    }))
}

/// Handles `DeleteRange`. A response with many previous values is encoded incrementally as it is sent.
pub(crate) async fn handle_delete_range<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let request = decoded(message)?;
    let call = head.begin().await?;
    let result = delete_range(&*head.context.member, request, &call.caller).await;
    response_budget::body(call.end(result)?).map(ResponseBody::Pieces)
}

pub async fn put<M: Member>(member: &M, request: PutRequest, caller: &Caller) -> Result<PutResponse, Error> {
    match write(member, Op::Put(request), caller).await? {
        Applied::Put(reply) => Ok(PutResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        other => panic!("a put was applied as {other:?}"),
    }
}

pub async fn delete_range<M: Member>(
    member: &M,
    request: DeleteRangeRequest,
    caller: &Caller,
) -> Result<DeleteRangeResponse, Error> {
    match write(member, Op::DeleteRange(request), caller).await? {
        Applied::DeleteRange(reply) => Ok(DeleteRangeResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        other => panic!("a delete was applied as {other:?}"),
    }
}

pub async fn compact<M: Member>(
    member: &M,
    request: CompactionRequest,
    caller: &Caller,
) -> Result<CompactionResponse, Error> {
    match write(member, Op::Compact(request), caller).await? {
        Applied::Compact(reply) => Ok(CompactionResponse {
            header: Some(filled(member, reply.header)),
        }),
        other => panic!("a compaction was applied as {other:?}"),
    }
}

pub async fn txn<M: Member>(member: &M, request: TxnRequest, caller: &Caller) -> Result<TxnResponse, Error> {
    txn_with(member, request, caller, None).await
}

/// Runs a transaction. A read-only transaction whose response may be large holds one of `permits` while it reads.
pub(crate) async fn txn_with<M: Member>(
    member: &M,
    request: TxnRequest,
    caller: &Caller,
    permits: Option<&Semaphore>,
) -> Result<TxnResponse, Error> {
    let read = validate::txn_read(&request);
    if read == TxnRead::No {
        let request = ReplicatedTxn::new(request)?;
        return match write(member, Op::Txn(request), caller).await? {
            Applied::Txn(reply) => Ok(TxnResponse {
                header: Some(filled(member, reply.header)),
                ..reply
            }),
            other => panic!("a transaction was applied as {other:?}"),
        };
    }
    ::kv::check_txn(&request, member.limits().max_txn_ops)?;
    let view = if read == TxnRead::Linearizable {
        member.read_index(caller.deadline).await?
    } else {
        member.settled_view(caller.deadline).await?
    };
    view.auth().may_txn(&caller.principal, &request)?;
    let _permit = acquire(permits.filter(|_| response_budget::has_large_range(&request)), caller).await?;
    let reply = member.blocking(move || view.txn_read_only(&request)).await??;
    Ok(TxnResponse {
        header: Some(filled(member, reply.header)),
        ..reply
    })
}

/// Authorizes, validates and proposes one write, and returns the result of applying it.
pub async fn write<M: Member>(member: &M, op: Op, caller: &Caller) -> Result<Applied, Error> {
    let mut step = caller.trace.step(|| tracing::of_write(&op));
    if authorize(member, &op, caller).is_err_and(|refusal| may_be_stale(&refusal)) {
        // This member may lag behind a permission change. `checked_command` authorizes the write again.
        catch_up(member, caller).await;
    }
    let mut command = checked_command(member, op, caller)?;
    command.trace = step.bytes();
    step.event("Send raft proposal");
    let result = member.propose(command, caller.deadline).await;
    step.event("Receive raft result");
    result
}

/// Authorizes a write against this member's current view.
pub fn authorize<M: Member>(member: &M, op: &Op, caller: &Caller) -> Result<(), Error> {
    // Permissions on a lease's keys are checked when the command is applied.
    member.view().auth().may(&caller.principal, op, &|_, _| true)
}

/// Authorizes and validates a write, and returns the command to propose.
pub fn checked_command<M: Member>(member: &M, op: Op, caller: &Caller) -> Result<Command, Error> {
    authorize(member, &op, caller)?;
    let command = Command {
        op: Some(op),
        user: caller.principal.name.clone(),
        auth_revision: caller.principal.revision,
        trace: Bytes::new(),
        client: caller.client.clone(),
    };
    validate::quota(member, &command)?;
    validate::validity(member.limits(), &command)?;
    validate::size(member.limits(), &command)?;
    Ok(command)
}

pub async fn range<M: Member>(member: &M, request: RangeRequest, caller: &Caller) -> Result<RangeResponse, Error> {
    range_with(member, request, caller, None).await
}

/// Reads a range. If the response may be large, holds one of `permits` during the read.
pub(crate) async fn range_with<M: Member>(
    member: &M,
    request: RangeRequest,
    caller: &Caller,
    permits: Option<&Semaphore>,
) -> Result<RangeResponse, Error> {
    let view = checked_view(member, &request, caller).await?;
    let _permit = acquire(permits.filter(|_| response_budget::may_be_large(&request)), caller).await?;
    let result = match view.range_cached(&request) {
        Some(result) => result,
        None if is_lookup(&request) => member.look_up(move || view.range(&request)).await?,
        None => member.blocking(move || view.range(&request)).await?,
    };
    let reply = result?;
    Ok(RangeResponse {
        header: Some(filled(member, reply.header)),
        ..reply
    })
}

async fn acquire<'a>(permits: Option<&'a Semaphore>, caller: &Caller) -> Result<Option<SemaphorePermit<'a>>, Error> {
    let Some(permits) = permits else { return Ok(None) };
    let permit = timeout_at(caller.deadline, permits.acquire()).await;
    permit.map(Result::ok).map_err(|_| Error::RequestTooManyRequests)
}

/// Reads a range within the `response_budget`. If a large response must be built in full, waits for a permit first and
/// counts the response toward the unsent bytes.
async fn range_with_permit<M: Member>(
    member: &M,
    view: Arc<View<M::Engine>>,
    request: RangeRequest,
    caller: &Caller,
) -> Result<(EncodedRange<M::Engine>, Option<response_budget::Permit>), Error> {
    let permit = response_budget::permit_for_range(&request, member.limits().memory, caller.deadline).await?;
    let mut range = range_encoded(member, view, request).await?;
    if permit.is_some() {
        range.pieces = range.pieces.into_iter().map(response_budget::track_unsent).collect();
    }
    Ok((range, permit))
}

/// Reads a range and encodes its records as they are read.
pub async fn range_encoded<M: Member>(
    member: &M,
    view: Arc<View<M::Engine>>,
    request: RangeRequest,
) -> Result<EncodedRange<M::Engine>, Error> {
    let mut range = match view.range_cached(&request) {
        Some(reply) => EncodedRange {
            rest: reply?,
            pieces: Vec::new(),
            tail: None,
        },
        None if is_lookup(&request) => member.look_up(move || view.range_encoded(&request)).await??,
        None => member.blocking(move || view.range_encoded(&request)).await??,
    };
    range.rest.header = Some(filled(member, range.rest.header));
    Ok(range)
}

/// Returns whether `request` reads a single key at the latest revision, which touches only a few blocks. Historical
/// reads do not qualify, because they may walk through any number of versions.
fn is_lookup(request: &RangeRequest) -> bool {
    request.range_end.is_empty() && request.revision == 0
}

/// Validates and authorizes a range request, and returns a view that is recent enough for it.
async fn checked_view<M: Member>(
    member: &M,
    request: &RangeRequest,
    caller: &Caller,
) -> Result<Arc<View<M::Engine>>, Error> {
    ::kv::check_range(request)?;
    let view = if request.serializable {
        member.settled_view(caller.deadline).await
    } else {
        member.read_index(caller.deadline).await
    }?;
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    view.auth().may_read(&caller.principal, &range)?;
    Ok(view)
}

async fn range_stream<M: Member>(
    member: &M,
    request: RangeRequest,
    caller: &Caller,
) -> Result<RangeChunks<M::Engine>, Error> {
    ::kv::check_range_stream(&request)?;
    let view = checked_view(member, &request, caller).await?;
    member.blocking(move || view.range_chunks(request)).await?
}

/// The remaining records of a large response. At most one batch is read ahead while the previous batch is sent, which
/// bounds the memory held for a stalled client. Read-ahead is disabled while many large responses are in flight.
pub struct Tail<M: Member> {
    member: Arc<M>,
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
    pub fn new(member: Arc<M>, rows: RangeTail<M::Engine>) -> Self {
        let next = next(&*member, rows);
        Self { member, next }
    }
}

fn next<M: Member>(member: &M, rows: RangeTail<M::Engine>) -> Option<Next<M::Engine>> {
    (rows.bytes() > 0).then(|| {
        if rows.is_one_of_many() {
            Next::Rows(Box::new(rows))
        } else {
            Next::Batch(read_batch(member, rows))
        }
    })
}

fn read_batch<M: Member>(member: &M, mut rows: RangeTail<M::Engine>) -> Batch<M::Engine> {
    Box::pin(member.blocking(move || {
        let pieces = rows.next_pieces();
        (rows, pieces)
    }))
}

impl<M: Member> Source for Tail<M> {
    type Item = Vec<Bytes>;

    async fn next(&mut self) -> Option<Result<Vec<Bytes>, Status>> {
        let batch = match self.next.take()? {
            Next::Rows(rows) => read_batch(&*self.member, *rows),
            Next::Batch(batch) => batch,
        };
        match batch.await {
            Ok((rows, pieces)) => {
                self.next = next(&*self.member, rows);
                Some(Ok(pieces))
            }
            // Part of the response has already been sent, so the only way to report the error is to abort the stream.
            Err(error) => Some(Err(Status::new(Code::from_i32(error.code() as i32), error.text()))),
        }
    }
}

/// The response messages of a `RangeStream`. Only the last message has a header with the IDs and the revision.
pub struct Chunks<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    range: Option<RangeChunks<M::Engine>>,
}

impl<M: Member> Source for Chunks<M> {
    type Item = RangeStreamResponse;

    async fn next(&mut self) -> Option<Result<RangeStreamResponse, Status>> {
        let mut chunks = self.range.take()?;
        let member = &self.context.member;
        let read = move || {
            let chunk = chunks.next_chunk(RANGE_CHUNK_BYTES);
            (chunks, chunk)
        };
        let chunk = match member.blocking(read).await {
            Ok((chunks, chunk)) => {
                self.range = Some(chunks);
                chunk
            }
            Err(error) => Some(Err(error)),
        };
        match chunk {
            None => {
                self.tracker.end(Code::Ok);
                None
            }
            Some(Ok(mut reply)) => {
                self.tracker.sent(1, 0);
                reply.header = reply.header.map(|from_state| header(&**member, from_state.revision));
                Some(Ok(RangeStreamResponse {
                    range_response: Some(reply),
                }))
            }
            Some(Err(error)) => {
                let status = self.context.status(&error);
                self.tracker.end(status.code());
                Some(Err(status))
            }
        }
    }
}
