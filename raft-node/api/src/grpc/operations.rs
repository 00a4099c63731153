//! Dipper's own service that multiplexes KV operations over one stream; see `proto/dipper/operations.proto`.
//!
//! ```text
//!   request --+-- writes, checked --> Member::submit --> mailbox --+
//!             +-- reads: a future each, as unary ones ------------+--> available outcomes --> response
//! ```
//! A write needs no task, future or wakeup of its own. Operations have the same semantics and errors as in the KV
//! service. For backpressure, no request is read while too much is in flight or the client does not read.
//!
//! A stopping member announces that and keeps responding to every request, until the client half-closes.

use super::{
    call::Context,
    caller::Caller,
    check::{self, TxnRead},
    counters::Started,
    ending::Ending,
    exact::exact_status,
    header::filled,
    held::encoding::{Large, PIECE_BYTES, Parts},
    kv,
    member::Member,
    pulled::{Pulled, Source},
    request::Request,
    response_body::{ResponseBody, prefixed, trailers},
    usage,
};
use crate::{
    limits::{OPERATIONS_BYTES_MAX, OPERATIONS_IN_FLIGHT_MAX, OUTCOMES_CHUNK_BYTES},
    mailbox::{Mailbox, Written},
};
use ::kv::Response as Applied;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use http_body::{Body, Frame};
use prost::Message;
use proto::{
    Error, ReplicatedTxn,
    etcdserverpb::{DeleteRangeResponse, PutResponse, TxnResponse},
    node::{Command, command::Op},
    operations::{
        Failure, Operation, OperationsRequest, OperationsResponse, Outcome, operation, outcome::Result as Outcomes,
    },
    usage::Asked,
};
use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    pin::Pin,
    sync::Arc,
    task::{self, Poll, ready},
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};
use tonic::{Code, Status, Streaming};

/// Handles an operations stream.
pub(super) async fn answer<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, requests) = request.messages()?;
    let call = head.begin().await?;
    let caller = call.caller.clone();
    let started = call.into_stream();
    let session = Session {
        started,
        ending: Some(Ending::new(&*head.context.member, false)),
        context: head.context,
        caller,
        requests: Some(requests),
        open: HashMap::new(),
        bytes: 0,
        mailbox: Arc::default(),
        written: VecDeque::new(),
        reads: FuturesUnordered::new(),
        long_reads: Arc::new(Semaphore::new(LONG_READS_MAX)),
        done: Vec::new(),
    };
    Ok(ResponseBody::Other(tonic::body::Body::new(Frames {
        responses: Pulled::new(session),
        large: None,
        has_ended: false,
    })))
}

/// Maximum reads of one stream that build a long response concurrently. One request can start thousands of reads.
const LONG_READS_MAX: usize = 2;

/// The encoded responses of a stream, then its status. A large response is encoded while it is sent.
struct Frames<M: Member> {
    responses: Pulled<Session<M>>,
    large: Option<Parts>,
    has_ended: bool,
}

impl<M: Member> Frames<M> {
    fn first_piece(&mut self, response: OperationsResponse) -> Result<Bytes, Status> {
        let bytes = response.encoded_len();
        if bytes <= PIECE_BYTES {
            return prefixed(&response, 0);
        }
        self.large = Some(response.into_pieces());
        prefixed(&(), bytes)
    }
}

impl<M: Member> Body for Frames<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(piece) = self.large.as_mut().and_then(Iterator::next) {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        self.large = None;
        let response = ready!(self.responses.poll_next_unpin(cx));
        let status = match response.map(|response| self.first_piece(response?)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.has_ended = true;
        Poll::Ready(Some(trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

const UNREADABLE: Error = Error::InvalidArgument("the transaction is not an etcdserverpb.TxnRequest");

type Read = BoxFuture<'static, (u64, Result<Outcomes, Error>)>;

/// One client's stream.
pub struct Session<M: Member> {
    context: Context<M>,
    started: Started,
    caller: Caller,
    /// `None` once the client has been told that the member is stopping.
    ending: Option<Ending>,
    /// `None` once the client has half-closed.
    requests: Option<Streaming<OperationsRequest>>,
    open: HashMap<u64, Open>,
    /// Total request bytes of the operations in `open`.
    bytes: usize,
    mailbox: Arc<Mailbox>,
    /// Write results taken from the mailbox.
    written: VecDeque<Written>,
    reads: FuturesUnordered<Read>,
    long_reads: Arc<Semaphore>,
    /// Outcomes that are ready to be sent.
    done: Vec<Outcome>,
}

/// An operation in flight.
struct Open {
    bytes: usize,
    is_wanted: bool,
}

impl<M: Member> Source for Session<M> {
    type Item = OperationsResponse;

    async fn next(&mut self) -> Option<Result<OperationsResponse, Status>> {
        loop {
            let outcomes = self.collect();
            if !outcomes.is_empty() {
                self.started.sent(1, 0);
                let closing = false;
                return Some(Ok(OperationsResponse { outcomes, closing }));
            }
            if self.requests.is_none() && self.open.is_empty() {
                self.started.end(Code::Ok);
                return None;
            }
            let has_room = self.bytes < OPERATIONS_BYTES_MAX && self.open.len() < OPERATIONS_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                _ = ended(&mut self.ending) => {
                    self.ending = None;
                    return Some(Ok(OperationsResponse { outcomes: Vec::new(), closing: true }));
                }
                () = self.mailbox.arrived() => {}
                Some((id, result)) = self.reads.next() => self.end(id, result),
                request = message(&mut self.requests), if has_room => match request {
                    Ok(Some(request)) => {
                        self.started.received(1);
                        if let Err(status) = self.begin(request) {
                            self.started.end(status.code());
                            return Some(Err(status));
                        }
                    }
                    Ok(None) => self.requests = None,
                    Err(status) => {
                        let status = exact_status(status);
                        self.started.end(status.code());
                        return Some(Err(status));
                    }
                },
            }
        }
    }
}

async fn ended(ending: &mut Option<Ending>) -> Error {
    match ending {
        Some(ending) => ending.ended().await,
        None => std::future::pending().await,
    }
}

async fn message(requests: &mut Option<Streaming<OperationsRequest>>) -> Result<Option<OperationsRequest>, Status> {
    match requests {
        Some(requests) => requests.message().await,
        None => std::future::pending().await,
    }
}

impl<M: Member> Session<M> {
    /// Returns the available outcomes, up to the size limit of one response.
    fn collect(&mut self) -> Vec<Outcome> {
        self.written.extend(self.mailbox.take());
        let mut bytes = self.done.iter().map(Outcome::encoded_len).sum::<usize>();
        while bytes < OUTCOMES_CHUNK_BYTES {
            let (id, result) = match self.written.pop_front() {
                Some((id, result)) => (id, result.map(|applied| reply(&*self.context.member, applied))),
                None => match self.reads.next().now_or_never().flatten() {
                    Some(read) => read,
                    None => break,
                },
            };
            self.end(id, result);
            bytes += self.done.last().map_or(0, Outcome::encoded_len);
        }
        std::mem::take(&mut self.done)
    }

    /// Starts a request's operations. Fails if the client reuses the id of an operation in flight.
    fn begin(&mut self, request: OperationsRequest) -> Result<(), Status> {
        for id in request.cancels {
            if let Some(open) = self.open.get_mut(&id) {
                open.is_wanted = false;
            }
        }
        let is_leaderless = self.context.member.cluster_status().leader == 0;
        if self.context.counters.usage().is_looked_at() {
            request.operations.iter().for_each(|operation| self.note(operation));
        }
        let mut writes = Vec::new();
        for operation in request.operations {
            let (id, bytes) = (operation.id, operation.encoded_len());
            match self.open.entry(id) {
                Entry::Vacant(place) => place.insert(Open { bytes, is_wanted: true }),
                Entry::Occupied(_) => {
                    let text = format!("operation {id} is in flight on this stream already");
                    return Err(Status::invalid_argument(text));
                }
            };
            self.bytes += bytes;
            if is_leaderless && operation.requires_leader {
                self.end(id, Err(Error::NoLeader));
                continue;
            }
            match self.step(operation) {
                Ok(Step::Write(command, deadline)) => writes.push((id, command, deadline)),
                Ok(Step::Read(read)) => self.reads.push(read),
                Err(error) => self.end(id, Err(error)),
            }
        }
        for id in self.context.member.submit(writes, &self.mailbox) {
            self.end(id, Err(Error::RequestTooManyRequests));
        }
        Ok(())
    }

    /// Counts an operation in the usage statistics.
    fn note(&self, operation: &Operation) {
        let (method, key) = match &operation.op {
            Some(operation::Op::Put(request)) => ("Put", request.key.clone()),
            Some(operation::Op::DeleteRange(request)) => ("DeleteRange", request.key.clone()),
            Some(operation::Op::Range(request)) => ("Range", request.key.clone()),
            Some(operation::Op::Txn(request)) => ("Txn", usage::key_of_txn(request)),
            None => return,
        };
        let asked = Asked {
            operations: 1,
            received_bytes: operation.encoded_len() as u64,
            ..Asked::default()
        };
        usage::count_parts(&self.context, &self.caller.principal.name, method, &key, asked);
    }

    fn step(&self, operation: Operation) -> Result<Step, Error> {
        let timeout = (operation.timeout_ms > 0).then(|| Duration::from_millis(operation.timeout_ms.into()));
        let caller = Caller {
            deadline: self.context.deadline(timeout),
            ..self.caller.clone()
        };
        let (id, member) = (operation.id, Arc::clone(&self.context.member));
        let op = match operation.op {
            Some(operation::Op::Put(request)) => Op::Put(request),
            Some(operation::Op::DeleteRange(request)) => Op::DeleteRange(request),
            Some(operation::Op::Txn(request)) => {
                let request = proto::decode_txn(request).map_err(|_| UNREADABLE)??;
                if check::txn_read(&request) != TxnRead::No {
                    let permits = Arc::clone(&self.long_reads);
                    let read = async move {
                        let reply = kv::txn_with(&*member, request, &caller, Some(&permits)).await;
                        (id, reply.map(Outcomes::Txn))
                    };
                    return Ok(Step::Read(Box::pin(read)));
                }
                Op::Txn(ReplicatedTxn::new(request)?)
            }
            Some(operation::Op::Range(request)) => {
                let permits = Arc::clone(&self.long_reads);
                let read = async move {
                    let reply = kv::range_with(&*member, request, &caller, Some(&permits)).await;
                    (id, reply.map(Outcomes::Range))
                };
                return Ok(Step::Read(Box::pin(read)));
            }
            // The operation comes from a newer client.
            None => return Err(Error::Unimplemented("this member does not know the operation")),
        };
        if kv::may(&*member, &op, &caller).is_err() {
            // Take the unary path, which waits for permission changes that are not applied here yet.
            let written = async move {
                let written = kv::write(&*member, op, &caller).await;
                (id, written.map(|applied| reply(&*member, applied)))
            };
            return Ok(Step::Read(Box::pin(written)));
        }
        Ok(Step::Write(kv::admitted(&*member, op, &caller)?, caller.deadline))
    }

    /// Completes an operation and queues its outcome, unless the client canceled it.
    fn end(&mut self, id: u64, result: Result<Outcomes, Error>) {
        let open = self
            .open
            .remove(&id)
            .expect("an operation completes once, after it started");
        self.bytes -= open.bytes;
        if open.is_wanted {
            let result = result.unwrap_or_else(|error| {
                Outcomes::Failure(Failure {
                    code: error.code() as i32,
                    message: error.text().to_owned(),
                    leader: self.context.hint(&error).unwrap_or_default(),
                })
            });
            let result = Some(result);
            self.done.push(Outcome { id, result });
        }
    }
}

fn reply<M: Member>(member: &M, applied: Applied) -> Outcomes {
    match applied {
        Applied::Put(reply) => Outcomes::Put(PutResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        Applied::DeleteRange(reply) => Outcomes::DeleteRange(DeleteRangeResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        Applied::Txn(reply) => Outcomes::Txn(TxnResponse {
            header: Some(filled(member, reply.header)),
            ..reply
        }),
        other => panic!("an operation of a stream was applied as {other:?}"),
    }
}

#[allow(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
enum Step {
    Write(Command, Instant),
    Read(Read),
}
