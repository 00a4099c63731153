//! Dipper's own service that multiplexes KV operations over one stream; see `proto/dipper/operations.proto`.
//!
//! ```text
//!   request --+-- writes, checked --> Member::submit --> mailbox --+
//!             +-- reads: a future each, as unary ones ------------+--> available outcomes --> response
//! ```
//! A write does not need its own task, future or wake-up. Operations have the same semantics and errors as in the KV
//! service. For backpressure, the stream stops reading requests while too many operations or bytes are in flight, or
//! while the client is not reading responses.
//!
//! On shutdown, and when a zone drain evicts the connection, the member sends a response with `closing` set. It then
//! keeps responding to every request until the client half-closes the stream.

use crate::{
    limits::{OPERATIONS_BYTES_MAX, OPERATIONS_IN_FLIGHT_MAX, OUTCOMES_CHUNK_BYTES},
    mailbox::{Mailbox, Written},
    member::Member,
    rpc::{
        call::Context,
        caller::Caller,
        counters::CallTracker,
        grpc_go_errors::grpc_go_status,
        incremental_encoding::{Large, PIECE_BYTES, Parts},
        lazy_stream::{LazyStream, Source},
        request::Request,
        response_body::{ResponseBody, prefixed, trailers},
        response_header::filled,
        stream_shutdown::StreamShutdown,
        usage_record::key_of_txn,
    },
    services::{
        kv,
        validate::{self, TxnRead},
    },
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
pub(crate) async fn handle<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, requests) = request.messages()?;
    let call = head.begin().await?;
    let caller = call.caller.clone();
    let tracker = call.into_stream();
    let session = Session {
        tracker,
        shutdown: Some(StreamShutdown::new(
            &*head.context.member,
            head.context.generation,
            false,
        )),
        context: head.context,
        caller,
        requests: Some(requests),
        in_flight: HashMap::new(),
        bytes: 0,
        mailbox: Arc::default(),
        written: VecDeque::new(),
        reads: FuturesUnordered::new(),
        large_reads: Arc::new(Semaphore::new(LARGE_READS_MAX)),
        done: Vec::new(),
    };
    Ok(ResponseBody::Other(tonic::body::Body::new(Frames {
        responses: LazyStream::new(session),
        large: None,
        has_ended: false,
    })))
}

/// Maximum reads per stream that may build a large response concurrently. The limit is needed because one request can
/// start thousands of reads.
const LARGE_READS_MAX: usize = 2;

/// The response body of an Operations stream: the encoded responses, then the gRPC status. Large responses are encoded
/// incrementally as they are sent.
struct Frames<M: Member> {
    responses: LazyStream<Session<M>>,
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

/// The server-side state of one Operations stream.
pub struct Session<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    caller: Caller,
    /// Signals that the member is stopping. Set to `None` once the client has been sent `closing`.
    shutdown: Option<StreamShutdown>,
    /// The client's request stream. `None` once the client has half-closed it.
    requests: Option<Streaming<OperationsRequest>>,
    in_flight: HashMap<u64, InFlight>,
    /// Total request bytes of the operations in `in_flight`.
    bytes: usize,
    mailbox: Arc<Mailbox>,
    /// Write results taken from the mailbox.
    written: VecDeque<Written>,
    reads: FuturesUnordered<Read>,
    large_reads: Arc<Semaphore>,
    /// Outcomes that are ready to be sent.
    done: Vec<Outcome>,
}

/// An operation in flight.
struct InFlight {
    bytes: usize,
    is_wanted: bool,
}

impl<M: Member> Source for Session<M> {
    type Item = OperationsResponse;

    async fn next(&mut self) -> Option<Result<OperationsResponse, Status>> {
        loop {
            let outcomes = self.collect();
            if !outcomes.is_empty() {
                self.tracker.sent(1, 0);
                let closing = false;
                return Some(Ok(OperationsResponse { outcomes, closing }));
            }
            if self.requests.is_none() && self.in_flight.is_empty() {
                self.tracker.end(Code::Ok);
                return None;
            }
            let has_capacity = self.bytes < OPERATIONS_BYTES_MAX && self.in_flight.len() < OPERATIONS_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                _ = shutdown_reason(&mut self.shutdown) => {
                    self.shutdown = None;
                    return Some(Ok(OperationsResponse { outcomes: Vec::new(), closing: true }));
                }
                () = self.mailbox.arrived() => {}
                Some((id, result)) = self.reads.next() => self.end(id, result),
                request = message(&mut self.requests), if has_capacity => match request {
                    Ok(Some(request)) => {
                        self.tracker.received(1);
                        if let Err(status) = self.begin(request) {
                            self.tracker.end(status.code());
                            return Some(Err(status));
                        }
                    }
                    Ok(None) => self.requests = None,
                    Err(status) => {
                        let status = grpc_go_status(status);
                        self.tracker.end(status.code());
                        return Some(Err(status));
                    }
                },
            }
        }
    }
}

async fn shutdown_reason(shutdown: &mut Option<StreamShutdown>) -> Error {
    match shutdown {
        Some(shutdown) => shutdown.wait().await,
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
            if let Some(in_flight) = self.in_flight.get_mut(&id) {
                in_flight.is_wanted = false;
            }
        }
        let is_leaderless = self.context.member.cluster_status().is_leaderless;
        if self.context.counters.usage().has_subscribers() {
            request
                .operations
                .iter()
                .for_each(|operation| self.count_usage(operation));
        }
        let mut writes = Vec::new();
        for operation in request.operations {
            let (id, bytes) = (operation.id, operation.encoded_len());
            match self.in_flight.entry(id) {
                Entry::Vacant(slot) => slot.insert(InFlight { bytes, is_wanted: true }),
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
    fn count_usage(&self, operation: &Operation) {
        let (method, key) = match &operation.op {
            Some(operation::Op::Put(request)) => ("Put", request.key.clone()),
            Some(operation::Op::DeleteRange(request)) => ("DeleteRange", request.key.clone()),
            Some(operation::Op::Range(request)) => ("Range", request.key.clone()),
            Some(operation::Op::Txn(request)) => ("Txn", key_of_txn(request)),
            None => return,
        };
        let asked = Asked {
            operations: 1,
            received_bytes: operation.encoded_len() as u64,
            ..Asked::default()
        };
        self.context
            .count_stream_messages(&self.caller.principal.name, method, &key, asked);
    }

    fn step(&self, operation: Operation) -> Result<Step, Error> {
        let timeout = (operation.timeout_ms > 0).then(|| Duration::from_millis(operation.timeout_ms.into()));
        let caller = Caller {
            accepts_status_token: false,
            deadline: self.context.deadline(timeout),
            ..self.caller.clone()
        };
        let (id, member) = (operation.id, Arc::clone(&self.context.member));
        let op = match operation.op {
            Some(operation::Op::Put(request)) => Op::Put(request),
            Some(operation::Op::DeleteRange(request)) => Op::DeleteRange(request),
            Some(operation::Op::Txn(request)) => {
                let request = proto::decode_txn(request).map_err(|_| UNREADABLE)??;
                if validate::txn_read(&request) != TxnRead::No {
                    let permits = Arc::clone(&self.large_reads);
                    let read = async move {
                        let reply = kv::txn_with(&*member, request, &caller, Some(&permits)).await;
                        (id, reply.map(Outcomes::Txn))
                    };
                    return Ok(Step::Read(Box::pin(read)));
                }
                Op::Txn(ReplicatedTxn::new(request)?)
            }
            Some(operation::Op::Range(request)) => {
                let permits = Arc::clone(&self.large_reads);
                let read = async move {
                    let reply = kv::range_with(&*member, request, &caller, Some(&permits)).await;
                    (id, reply.map(Outcomes::Range))
                };
                return Ok(Step::Read(Box::pin(read)));
            }
            // An unknown operation type, sent by a newer client.
            None => return Err(Error::Unimplemented("this member does not know the operation")),
        };
        if kv::authorize(&*member, &op, &caller).is_err() {
            // This member may not have applied a recent permission change yet. Fall back to `kv::write`, which catches
            // up and authorizes the write again.
            let written = async move {
                let written = kv::write(&*member, op, &caller).await;
                (id, written.map(|applied| reply(&*member, applied)))
            };
            return Ok(Step::Read(Box::pin(written)));
        }
        Ok(Step::Write(
            kv::checked_command(&*member, op, &caller)?,
            caller.deadline,
        ))
    }

    /// Completes an operation and queues its outcome, unless the client canceled it.
    fn end(&mut self, id: u64, result: Result<Outcomes, Error>) {
        let in_flight = self
            .in_flight
            .remove(&id)
            .expect("an operation completes once, after it started");
        self.bytes -= in_flight.bytes;
        if in_flight.is_wanted {
            let result = result.unwrap_or_else(|error| {
                Outcomes::Failure(Failure {
                    code: error.code() as i32,
                    message: error.text().to_owned(),
                    leader: self.context.leader_hint(&error).unwrap_or_default(),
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
