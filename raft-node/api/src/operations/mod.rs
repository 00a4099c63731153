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

mod body;
mod charging;

use self::body::Frames;
use crate::{
    client_limits::Limit,
    limits::{OPERATIONS_BYTES_MAX, OPERATIONS_IN_FLIGHT_MAX, OUTCOMES_CHUNK_BYTES, SMALL_OUTCOME_BYTES_MAX},
    mailbox::Mailbox,
    member::Member,
    rpc::{
        admission::{Account, Claim, Kind},
        audit::{self, Duty, Receipt, Requester, Summary, details},
        call::Context,
        caller::Caller,
        counters::CallTracker,
        decoded_size::decoded_bytes,
        incremental_encoding::PIECE_BYTES,
        lazy_stream::Source,
        leaderless::lacks_leader,
        metered_read::Claimed,
        request::{Messages, Request},
        response_body::ResponseBody,
        response_header::filled,
        stream_shutdown::StreamShutdown,
        table::Rpc,
        usage_record::key_of_txn,
    },
    services::{
        kv,
        validate::{self, TxnRead},
        write_memory,
    },
};
use ::kv::{Response as Applied, SMALL_RESPONSE_BYTES};
use bytes::Bytes;
use charging::{Charged, ChargingMailbox};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use host::audit::Fields;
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
    sync::Arc,
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};
use tonic::{Code, Status};

/// Handles an operations stream.
pub(crate) async fn handle<M: Member>(request: Request<M>) -> Result<ResponseBody, Status> {
    let (head, requests) = request.messages().await?;
    let call = head.begin().await?;
    let caller = call.caller.clone();
    let mut account = call.account();
    account.uncharged_bytes = SMALL_OUTCOME_BYTES_MAX;
    let tracker = call.into_stream().await?;
    let requester = head.context.requester(caller.principal.name.clone());
    let session = Session {
        tracker,
        audit: requester.map(|requester| (requester.data_duty(), requester)),
        receipt: None,
        shutdown: Some(StreamShutdown::new(&head.context, head.rpc, false)),
        context: head.context,
        caller,
        requests: Some(requests),
        in_flight: HashMap::new(),
        bytes: 0,
        mailbox: Arc::default(),
        written: VecDeque::new(),
        reads: FuturesUnordered::new(),
        charging_mailbox: None,
        account,
        done: Vec::new(),
        done_claim: None,
    };
    Ok(ResponseBody::Other(tonic::body::Body::new(Frames::new(session))))
}

const UNREADABLE: Error = Error::InvalidArgument("the transaction is not an etcdserverpb.TxnRequest");

type Read = BoxFuture<'static, (u64, Result<Claimed<Outcomes>, Error>)>;

/// The server-side state of one Operations stream.
struct Session<M: Member> {
    context: Context<M>,
    tracker: CallTracker,
    caller: Caller,
    /// The duty and the sender of each operation, if the audit log is enabled.
    audit: Option<(Duty, Requester)>,
    /// The audit log's last line for the outcomes in `done`.
    receipt: Option<Receipt>,
    /// Signals that the member is stopping. Set to `None` once the client has been sent `closing`.
    shutdown: Option<StreamShutdown>,
    /// The client's request stream. `None` once the client has half-closed it.
    requests: Option<Messages<OperationsRequest>>,
    in_flight: HashMap<u64, InFlight>,
    /// Total request bytes of the operations in `in_flight`.
    bytes: usize,
    mailbox: Arc<Mailbox>,
    /// Created by the first write that returns values.
    charging_mailbox: Option<ChargingMailbox>,
    /// Write results taken from the mailboxes.
    written: VecDeque<Charged>,
    reads: FuturesUnordered<Read>,
    account: Account,
    /// Outcomes that are ready to be sent.
    done: Vec<Outcome>,
    /// The memory of the large outcomes in `done`.
    done_claim: Option<Claim>,
}

/// An operation in flight.
struct InFlight {
    bytes: usize,
    is_wanted: bool,
    /// The request, if the audit log is enabled and has admitted it.
    audited: Option<Box<operation::Op>>,
}

impl<M: Member> Drop for Session<M> {
    fn drop(&mut self) {
        for in_flight in std::mem::take(&mut self.in_flight).into_values() {
            self.audit(&in_flight, audit::Outcome::Canceled);
        }
    }
}

impl<M: Member> Source for Session<M> {
    type Item = Claimed<OperationsResponse>;

    async fn next(&mut self) -> Option<Result<Self::Item, Status>> {
        loop {
            let outcomes = self.collect();
            if !outcomes.is_empty() {
                if let Err(error) = Receipt::wait(self.receipt.take()).await {
                    let status = self.context.status(&error);
                    self.tracker.end(status.code());
                    return Some(Err(status));
                }
                self.tracker.sent(1, 0);
                let response = OperationsResponse {
                    outcomes,
                    closing: false,
                    drained: self.context.member.lifecycle().is_avoided(),
                };
                return Some(Ok((response, self.done_claim.take())));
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
                    let response = OperationsResponse { closing: true, ..OperationsResponse::default() };
                    return Some(Ok((response, None)));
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

async fn message(requests: &mut Option<Messages<OperationsRequest>>) -> Result<Option<OperationsRequest>, Status> {
    match requests {
        Some(requests) => requests.message().await,
        None => std::future::pending().await,
    }
}

impl<M: Member> Session<M> {
    /// Returns the available outcomes, up to the size limit of one response.
    fn collect(&mut self) -> Vec<Outcome> {
        let small = |(id, result): (u64, Result<Applied, Error>)| (id, result.map(|applied| (applied, None)));
        self.written.extend(self.mailbox.take().into_iter().map(small));
        if let Some(mailbox) = &self.charging_mailbox {
            self.written.extend(mailbox.charged.take());
        }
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
        if bytes > PIECE_BYTES && self.done_claim.is_none() {
            // Thousands of operations have failed at once.
            self.done_claim = self.account.claim(Kind::Responses).finish(bytes);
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
        self.context.counters.count_operations(request.operations.len());
        let is_leaderless = lacks_leader(&*self.context.member, true);
        if self.context.counters.usage().has_subscribers() {
            request
                .operations
                .iter()
                .for_each(|operation| self.count_usage(operation));
        }
        let mut writes = Vec::new();
        for operation in request.operations {
            let (id, bytes) = (operation.id, operation.encoded_len());
            let mut admitted = if is_leaderless && operation.requires_leader {
                Err(Error::NoLeader)
            } else {
                self.admit_to_audit(&operation)
            };
            let Entry::Vacant(slot) = self.in_flight.entry(id) else {
                let text = format!("operation {id} is in flight on this stream already");
                return Err(Status::invalid_argument(text));
            };
            slot.insert(InFlight {
                bytes,
                is_wanted: true,
                audited: admitted.as_mut().ok().and_then(Option::take),
            });
            self.bytes += bytes;
            match admitted.and_then(|_| self.step(operation)) {
                Ok(Step::Write(command, deadline)) => writes.push((id, command, deadline)),
                Ok(Step::Read(read)) => self.reads.push(read),
                Err(error) => self.end(id, Err(error)),
            }
        }
        // All writes of a request use one mailbox, so that they are proposed in order.
        let mut ops = writes.iter().flat_map(|(_, command, _)| &command.op);
        let mailbox = if ops.any(write_memory::returns_values) {
            let new = || ChargingMailbox::new(self.account.clone(), Arc::clone(&self.mailbox));
            &self.charging_mailbox.get_or_insert_with(new).incoming
        } else {
            &self.mailbox
        };
        for id in self.context.member.submit(writes, mailbox) {
            self.end(id, Err(Limit::RAFT.refuse()));
        }
        Ok(())
    }

    /// Fails if the operation must be audited and the log cannot be written. Returns what its line needs.
    fn admit_to_audit(&self, operation: &Operation) -> Result<Option<Box<operation::Op>>, Error> {
        let Some((duty, requester)) = &self.audit else {
            return Ok(None);
        };
        duty.admit(&requester.log)?;
        Ok(operation.op.clone().map(Box::new))
    }

    fn audit(&mut self, in_flight: &InFlight, outcome: audit::Outcome<'_>) {
        let (Some((duty, requester)), Some(op)) = (&self.audit, in_flight.audited.as_deref()) else {
            return;
        };
        let details = || match op {
            operation::Op::Txn(txn) if self.is_too_large(txn) => Fields::default(),
            _ => details::of_operation(op),
        };
        let revision = || Some(self.context.member.view().revision());
        let receipt = requester.record((details::rpc_of(op), *duty), details, outcome, revision);
        Receipt::merge(&mut self.receipt, receipt);
    }

    /// Counts an operation in the usage statistics.
    fn count_usage(&self, operation: &Operation) {
        let (method, key) = match &operation.op {
            Some(operation::Op::Put(request)) => ("Put", request.key.clone()),
            Some(operation::Op::DeleteRange(request)) => ("DeleteRange", request.key.clone()),
            Some(operation::Op::Range(request)) => ("Range", request.key.clone()),
            Some(operation::Op::Txn(request)) if self.is_too_large(request) => ("Txn", Bytes::new()),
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

    /// Returns whether an encoded transaction has too many operations to be decoded.
    fn is_too_large(&self, txn: &[u8]) -> bool {
        decoded_bytes(Rpc::Txn, txn) > self.context.memory.decoded_bytes_max()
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
            Some(operation::Op::Txn(request)) if self.is_too_large(&request) => {
                Limit::REQUEST_SIZE.record();
                return Err(Error::TooManyOps);
            }
            Some(operation::Op::Txn(request)) => {
                let request = proto::decode_txn(request).map_err(|_| UNREADABLE)??;
                if validate::txn_read(&request) != TxnRead::No {
                    let account = self.account.clone();
                    let read = async move {
                        let reply = kv::read_txn(&*member, request, &caller, account).await;
                        (id, reply.map(|(reply, claim)| (Outcomes::Txn(reply), claim)))
                    };
                    return Ok(Step::Read(Box::pin(read)));
                }
                Op::Txn(ReplicatedTxn::new(request)?)
            }
            Some(operation::Op::Range(request)) => {
                let account = self.account.clone();
                let read = async move {
                    let reply = kv::range_charged(&*member, request, &caller, account).await;
                    (id, reply.map(|(reply, claim)| (Outcomes::Range(reply), claim)))
                };
                return Ok(Step::Read(Box::pin(read)));
            }
            // An unknown operation type, sent by a newer client.
            None => return Err(Error::Unimplemented("this member does not know the operation")),
        };
        // A write that reads large values must wait for their memory. A denied one must wait until this member has applied
        // recent permission changes, and a delete on a full disk until it is measured. Each gets a task, for the same
        // reason as `ChargingMailbox`.
        let is_measured = !self.needs_no_reservation(&op) || member.may_lack_space_for(&op);
        if is_measured || kv::authorize(&*member, &op, &caller).is_err() {
            let (account, mut task) = (self.account.clone(), JoinSet::new());
            task.spawn(async move {
                let written = kv::write_charged(&*member, op, &caller, &account).await;
                written.map(|applied| reply(&*member, applied))
            });
            let written = async move {
                (
                    id,
                    task.join_next()
                        .await
                        .and_then(Result::ok)
                        .unwrap_or(Err(Error::Stopped)),
                )
            };
            return Ok(Step::Read(Box::pin(written)));
        }
        Ok(Step::Write(
            kv::checked_command(&*member, op, &caller)?,
            caller.deadline,
        ))
    }

    fn needs_no_reservation(&self, op: &Op) -> bool {
        let bytes_max = if write_memory::returns_values(op) {
            self.account.uncharged_bytes
        } else {
            SMALL_RESPONSE_BYTES
        };
        write_memory::cached_bytes(&*self.context.member, op).is_some_and(|bytes| bytes <= bytes_max)
    }

    /// Completes an operation and queues its outcome, unless the client canceled it.
    fn end(&mut self, id: u64, result: Result<Claimed<Outcomes>, Error>) {
        let in_flight = self
            .in_flight
            .remove(&id)
            .expect("an operation completes once, after it started");
        self.bytes -= in_flight.bytes;
        match (&self.audit, &result) {
            (Some((Duty::Required, _)), Ok((outcome, _))) => {
                self.audit(&in_flight, audit::Outcome::Ok(&summary(outcome)));
            }
            (_, Ok(_)) => {}
            (_, Err(error)) => self.audit(&in_flight, audit::Outcome::of_error(error)),
        }
        if in_flight.is_wanted {
            let (result, claim) = result.unwrap_or_else(|error| {
                let failure = Failure {
                    code: error.code() as i32,
                    message: error.text().to_owned(),
                    leader: self.context.leader_hint(&error).unwrap_or_default(),
                };
                (Outcomes::Failure(failure), None)
            });
            match (&mut self.done_claim, claim) {
                (Some(done), Some(claim)) => done.join(claim),
                (done @ None, claim) => *done = claim,
                (Some(_), None) => {}
            }
            let result = Some(result);
            self.done.push(Outcome { id, result });
        }
    }
}

fn summary(outcome: &Outcomes) -> Summary {
    match outcome {
        Outcomes::Put(reply) => Summary::of(reply.header),
        Outcomes::DeleteRange(reply) => Summary::of_delete(reply),
        Outcomes::Range(reply) => Summary::of(reply.header),
        Outcomes::Txn(reply) => Summary::of_txn(reply),
        Outcomes::Failure(_) => Summary::default(),
    }
}

fn reply<M: Member>(member: &M, (applied, claim): Claimed<Applied>) -> Claimed<Outcomes> {
    let outcome = match applied {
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
    };
    (outcome, claim)
}

#[allow(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
enum Step {
    Write(Command, Instant),
    Read(Read),
}
