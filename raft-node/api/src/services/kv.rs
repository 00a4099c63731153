//! The KV service. A write is validated and proposed, and its response is the result of applying it. A read waits for a
//! recent enough view, then runs inline if the data is cached, or else on the blocking pool.

use super::{
    kv_memory::{self, Tail},
    validate::{self, TxnRead},
    write_memory,
};
use crate::{
    limits::{GATEWAY_RESPONSE_BYTES_MAX, RANGE_CHUNK_BYTES, RESPONSE_STEP_TIMEOUT},
    member::Member,
    rpc::{
        admission::{Account, Claim, Kind, Priority, attach},
        audit::{Summary, Via},
        call::{Call, Context, catch_up, may_be_stale},
        caller::Caller,
        counters::CallTracker,
        lazy_stream::{LazyStream, Source},
        metered_read::{self, Claimed, Effort},
        request::Request,
        response_body::{LazyPieces, Pieces, ResponseBody, prefixed},
        response_header::{filled, header},
    },
    tracing,
};
use ::kv::{EncodedRange, RangeChunks, RangeTail, Response as Applied, View};
use bytes::Bytes;
use prost::Message;
use proto::{
    Error, KeyRange, ReplicatedTxn,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    },
    node::{Command, command::Op},
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Handles `Range`. Records are encoded as they are read, and the start of a large response is sent while the rest is
/// still being read.
pub(crate) async fn handle_range<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut call = head.begin().await?;
    let request = call.decode(|| RangeRequest::decode(message))?;
    let member = &*head.context.member;
    if !request.serializable {
        if member.is_learner() {
            // This member may have just been promoted without knowing it yet, so catch up before rejecting the read.
            catch_up(member, &call.caller).await;
        }
        if let Err(error) = member.role().require_voter() {
            return Err(call.refuse(&error).await);
        }
    }
    let _step = call.caller.trace.step(|| tracing::of_range(&request));
    let result = match checked_view(member, &request, &call.caller).await {
        Ok(view) => {
            call.start_range_read();
            range_encoded(member, view, request, &call).await
        }
        Err(error) => Err(error),
    };
    let tail = result.as_ref().ok().and_then(|(range, _)| range.tail.as_ref());
    let (tail_bytes, account) = (tail.map_or(0, RangeTail::bytes), tail.map(|_| call.account()));
    let (mut range, claim) = call.end(result, |(range, _)| Summary::of(range.rest.header)).await?;
    range.rest.header = Some(filled(member, range.rest.header));
    if range.pieces.is_empty() && range.tail.is_none() {
        return Pieces::built(range.rest, claim).map(ResponseBody::Pieces);
    }
    let pieces = kv_memory::attach_to_last(claim, range.pieces);
    let Some((rows, account)) = range.tail.zip(account) else {
        return Pieces::with_others(&range.rest, pieces, 0, None).map(ResponseBody::Pieces);
    };
    // The JSON gateway reads a large response once more, to measure its text.
    let copy = (head.context.via == Via::Gateway).then(|| rows.clone());
    let member = head.context.member;
    let read = move |rows, priority| -> LazyPieces {
        Box::pin(LazyStream::new(Tail::new(
            Arc::clone(&member),
            account.clone(),
            priority,
            rows,
        )))
    };
    let mut body = Pieces::with_others(&range.rest, pieces, tail_bytes, Some(read(rows, Priority::Normal)))?;
    if let Some(copy) = copy {
        // The fork waits for memory while the first body holds some.
        body.allow_fork(move || read(copy, Priority::High));
    }
    Ok(ResponseBody::Pieces(body))
}

/// Handles `RangeStream`.
pub(crate) async fn handle_range_stream<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut call = head.begin().await?;
    let request = call.decode(|| RangeRequest::decode(message))?;
    let _step = call.caller.trace.step(|| tracing::of_range_stream(&request));
    head.context.counters.read_ranges(1);
    let keys = proto::KeyRange::new(request.key.clone(), request.range_end.clone());
    let permission = (call.caller.principal.clone(), keys);
    let account = call.account();
    let (range, sorted) = match range_stream(&*head.context.member, request, &call.caller, account.clone()).await {
        Ok((chunks, sorted)) => (Some(chunks), sorted),
        Err(error) => return Err(call.refuse(&error).await),
    };
    let tracker = call.into_stream().await?;
    let chunks = Chunks {
        context: head.context,
        tracker,
        permission,
        range,
        account,
        sorted,
    };
    let encode = |(chunk, claim)| Ok(attach(claim, prefixed(&chunk, 0)?));
    Ok(ResponseBody::encoded_stream(chunks, encode))
}

/// Handles `Txn`.
pub(crate) async fn handle_txn<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut call = head.begin().await?;
    let member = &*head.context.member;
    let result = match call.decode(|| proto::decode_txn(message))? {
        Ok(request) if validate::txn_read(&request) == TxnRead::No => {
            write_txn(member, request, &call.caller, &write_account(&head.context, &call)).await
        }
        Ok(request) => {
            call.mark_read_only();
            let result = read_txn(member, request, &call.caller, call.account()).await;
            result.inspect(|(reply, _)| head.context.counters.read_ranges(reply.responses.len()))
        }
        Err(error) => Err(error),
    };
    let (reply, claim) = call.end(result, |(reply, _)| Summary::of_txn(reply)).await?;
    Pieces::built(reply, claim).map(ResponseBody::Pieces)
}

/// Handles `DeleteRange`. A response with many previous values is encoded incrementally as it is sent.
pub(crate) async fn handle_delete_range<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut call = head.begin().await?;
    let op = Op::DeleteRange(call.decode(|| DeleteRangeRequest::decode(message))?);
    let member = &*head.context.member;
    let result = write_charged(member, op, &call.caller, &write_account(&head.context, &call)).await;
    let result = result.map(|(applied, claim)| (delete_response(member, applied), claim));
    let (reply, claim) = call.end(result, |(reply, _)| Summary::of_delete(reply)).await?;
    Pieces::built(reply, claim).map(ResponseBody::Pieces)
}

/// Handles `Put`.
pub(crate) async fn handle_put<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, message) = request.message().await?;
    let mut call = head.begin().await?;
    let op = Op::Put(call.decode(|| PutRequest::decode(message))?);
    let member = &*head.context.member;
    let result = write_charged(member, op, &call.caller, &write_account(&head.context, &call)).await;
    let result = result.map(|(applied, claim)| (put_response(member, applied), claim));
    let (reply, claim) = call.end(result, |(reply, _)| Summary::of(reply.header)).await?;
    Ok(ResponseBody::Pieces(Pieces::whole(attach(claim, prefixed(&reply, 0)?))))
}

/// Returns the account for the response to a write, which must also fit the JSON gateway if it passes through that.
fn write_account<M: Member>(context: &Context<M>, call: &Call<'_, M>) -> Account {
    let mut account = call.account();
    if context.via != Via::Grpc {
        account.response_bytes_max = account.response_bytes_max.min(GATEWAY_RESPONSE_BYTES_MAX);
    }
    account
}

fn put_response<M: Member>(member: &M, applied: Applied) -> PutResponse {
    match applied {
        Applied::Put(reply) => PutResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        },
        other => panic!("a put was applied as {other:?}"),
    }
}

pub async fn delete_range<M: Member>(
    member: &M,
    request: DeleteRangeRequest,
    caller: &Caller,
) -> Result<DeleteRangeResponse, Error> {
    let applied = write(member, Op::DeleteRange(request), caller).await?;
    Ok(delete_response(member, applied))
}

fn delete_response<M: Member>(member: &M, applied: Applied) -> DeleteRangeResponse {
    match applied {
        Applied::DeleteRange(reply) => DeleteRangeResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        },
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

/// Runs a transaction of a lock or an election, which writes and reads single keys.
pub async fn txn<M: Member>(member: &M, request: TxnRequest, caller: &Caller) -> Result<TxnResponse, Error> {
    let applied = write(member, Op::Txn(ReplicatedTxn::new(request)?), caller).await?;
    Ok(txn_response(member, applied))
}

async fn write_txn<M: Member>(
    member: &M,
    request: TxnRequest,
    caller: &Caller,
    account: &Account,
) -> Result<Claimed<TxnResponse>, Error> {
    let (applied, claim) = write_charged(member, Op::Txn(ReplicatedTxn::new(request)?), caller, account).await?;
    Ok((txn_response(member, applied), claim))
}

fn txn_response<M: Member>(member: &M, applied: Applied) -> TxnResponse {
    match applied {
        Applied::Txn(reply) => TxnResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        },
        other => panic!("a transaction was applied as {other:?}"),
    }
}

/// Runs a read-only transaction.
pub(crate) async fn read_txn<M: Member>(
    member: &M,
    request: TxnRequest,
    caller: &Caller,
    account: Account,
) -> Result<Claimed<TxnResponse>, Error> {
    ::kv::check_txn(&request, member.limits().max_txn_ops)?;
    let view = if validate::txn_read(&request) == TxnRead::Linearizable {
        caller.read_index(member).await?
    } else {
        member.settled_view(caller.deadline).await?
    };
    view.auth().may_txn(&caller.principal, &request)?;
    let (payer, effort) = ((account, caller.deadline), Effort::of_txn(&request));
    let (mut reply, claim) = metered_read::read(member, payer, effort, move |reserve| {
        view.txn_metered(&request, reserve)
    })
    .await?;
    reply.header = Some(filled(member, reply.header));
    Ok((reply, claim))
}

/// Runs a write like [`write`], and charges its response to `account`.
pub(crate) async fn write_charged<M: Member>(
    member: &M,
    op: Op,
    caller: &Caller,
    account: &Account,
) -> Result<Claimed<Applied>, Error> {
    let known_bytes = write_memory::cached_bytes(member, &op);
    let reserved = if known_bytes.is_some_and(|bytes| bytes <= account.uncharged_bytes) {
        None
    } else {
        // The future is boxed to keep that of a small write small.
        Some(Box::pin(reserve(member, &op, known_bytes, caller, account)).await?)
    };
    let applied = write(member, op, caller).await?;
    let claim = account.hold_applied(&applied, reserved)?;
    Ok((applied, claim))
}

/// Waits for the memory of the values that `op` returns or copies. Fails first if the write would be rejected.
async fn reserve<M: Member>(
    member: &M,
    op: &Op,
    known_bytes: Option<usize>,
    caller: &Caller,
    account: &Account,
) -> Result<Claim, Error> {
    if authorize(member, op, caller).is_err_and(|refusal| may_be_stale(&refusal)) {
        catch_up(member, caller).await;
    }
    checked_command(member, op.clone(), caller)?;
    write_memory::reserve(member, op, known_bytes, caller, account).await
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
    command
        .op
        .iter()
        .try_for_each(|op| validate::validity(member.limits(), op))?;
    validate::size(member.limits(), &command)?;
    Ok(command)
}

/// Reads a range into memory, and charges it to `account`.
pub(crate) async fn range_charged<M: Member>(
    member: &M,
    request: RangeRequest,
    caller: &Caller,
    account: Account,
) -> Result<Claimed<RangeResponse>, Error> {
    let view = checked_view(member, &request, caller).await?;
    let (mut reply, claim) = if let Some(cached) = kv_memory::cached(&view, &request, || account.clone())? {
        cached
    } else {
        let (payer, effort) = ((account, caller.deadline), Effort::of_range(&request));
        metered_read::read(member, payer, effort, move |reserve| {
            view.range_metered(&request, reserve)
        })
        .await?
    };
    reply.header = Some(filled(member, reply.header));
    Ok((reply, claim))
}

/// Reads a range and encodes its records as they are read.
async fn range_encoded<M: Member>(
    member: &M,
    view: Arc<View<M::Engine>>,
    request: RangeRequest,
    call: &Call<'_, M>,
) -> Result<Claimed<EncodedRange<M::Engine>>, Error> {
    if let Some((rest, claim)) = kv_memory::cached(&view, &request, || call.account())? {
        let (pieces, tail) = (Vec::new(), None);
        return Ok((EncodedRange { rest, pieces, tail }, claim));
    }
    let (payer, effort) = ((call.account(), call.caller.deadline), Effort::of_range(&request));
    metered_read::read(member, payer, effort, move |reserve| {
        view.range_encoded(&request, reserve)
    })
    .await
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
        caller.read_index(member).await
    }?;
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    view.auth().may_read(&caller.principal, &range)?;
    Ok(view)
}

async fn range_stream<M: Member>(
    member: &M,
    request: RangeRequest,
    caller: &Caller,
    account: Account,
) -> Result<Claimed<RangeChunks<M::Engine>>, Error> {
    ::kv::check_range_stream(&request)?;
    let view = checked_view(member, &request, caller).await?;
    let (payer, effort) = ((account, caller.deadline), Effort::of_range(&request));
    metered_read::read(member, payer, effort, move |reserve| {
        view.range_chunks_metered(request.clone(), reserve)
    })
    .await
}

/// The response messages of a `RangeStream`. Only the last message has a header with the IDs and the revision.
struct Chunks<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    /// The user and the keys, which are authorized again for each message.
    permission: (::kv::Principal, proto::KeyRange),
    range: Option<RangeChunks<M::Engine>>,
    account: Account,
    /// The memory of a range that had to be sorted first.
    sorted: Option<Claim>,
}

impl<M: Member> Chunks<M> {
    /// Waits for memory, and reads the next chunk. Returns `None` after the last one.
    async fn read(&mut self, mut chunks: RangeChunks<M::Engine>) -> Result<Option<Claimed<RangeResponse>>, Error> {
        let member = &self.context.member;
        let mut claim = self.account.claim(Kind::Responses);
        // The last pair of a chunk can be as large as a request.
        let bytes = RANGE_CHUNK_BYTES + member.limits().max_request_bytes;
        let priority = if self.sorted.is_some() {
            Priority::High
        } else {
            Priority::Normal
        };
        claim
            .grow(bytes, priority, Instant::now() + RESPONSE_STEP_TIMEOUT)
            .await?;
        let read = move || {
            let chunk = chunks.next_chunk(RANGE_CHUNK_BYTES);
            (chunks, chunk, claim)
        };
        let (chunks, chunk, claim) = member.blocking(read).await?;
        self.range = Some(chunks);
        let Some(chunk) = chunk.transpose()? else {
            return Ok(None);
        };
        member.view().auth().may_read(&self.permission.0, &self.permission.1)?;
        let claim = claim.finish(chunk.encoded_len());
        Ok(Some((chunk, claim)))
    }
}

impl<M: Member> Source for Chunks<M> {
    type Item = Claimed<RangeStreamResponse>;

    async fn next(&mut self) -> Option<Result<Self::Item, Status>> {
        let chunks = self.range.take()?;
        match self.read(chunks).await.transpose() {
            None => {
                self.tracker.end(Code::Ok);
                None
            }
            Some(Ok((mut reply, claim))) => {
                self.tracker.sent(1, 0);
                reply.header = reply
                    .header
                    .map(|from_state| header(&*self.context.member, from_state.revision));
                let range_response = Some(reply);
                Some(Ok((RangeStreamResponse { range_response }, claim)))
            }
            Some(Err(error)) => {
                let status = self.context.status(&error);
                self.tracker.end(status.code());
                Some(Err(status))
            }
        }
    }
}
