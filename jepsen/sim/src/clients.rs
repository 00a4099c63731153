//! Simulated clients: closed loops that send workload requests to members. As in the gRPC services, a request is
//! validated and then either proposed and applied, or read from a sufficiently recent `View`.
//!
//! An operation is recorded when it ends. If its member goes down or a write times out, the outcome is unknown and the
//! client continues under a new process number.

use super::{
    engine::SimEngine,
    liveness::is_completed,
    member::Process,
    members::MachineRole,
    mutant::Mutant,
    replies::{failed, read_only, reply_of, time_to_live},
    swarm::{MS, S, Swarm, US},
    users::by_root,
    watching::Watcher,
    world::{Event, Index, OpId, World, id_of, trace_event},
};
use checkers::{
    history::{NEVER, Operation, Outcome, Record, Reply, Request},
    rng::Rng,
    workload::{Client, Kind, Step},
};
use kv::{Response, View};
use proto::{
    Error, ReplicatedTxn,
    etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest},
    node::{Command, command::Op},
};
use replica::{Answer, Input, LEASE_UNDECIDED, MemberId, Time};
use std::{collections::BTreeMap, sync::Arc};

/// The kind of a pending request.
pub enum RequestKind {
    Write(Command),
    Read,
    /// A keep-alive request, with the lease ID and the revision for the response header.
    Renew(i64, i64),
    /// A `LeaseTimeToLive` request that is waiting for its read index. Afterwards, the member queries the leader.
    Lease(i64),
    Remaining(i64, Arc<View<SimEngine>>),
    Move,
    /// A membership change, or an auth command from `users`.
    Change(Command),
}

/// Builds the replica's input from the operation's number and deadline.
type InputBuilder = Box<dyn FnOnce(OpId, Time) -> Input<OpId>>;

/// A pending operation.
pub struct PendingOp {
    pub asked: RequestKind,
    pub at: Index,
    /// The client's number, or `None` for a probe or an operator's request.
    pub client: Option<u32>,
    pub process: u32,
    pub invoked: Time,
    /// The main branch when the request was sent, and the newest revision that any client had seen on it.
    pub floor: (usize, i64),
    pub request: Request,
}

struct Loop {
    client: Client,
    rng: Rng,
    process: u32,
    pinned: Option<Index>,
}

pub struct Clients {
    loops: Vec<Loop>,
    pub open: BTreeMap<OpId, PendingOp>,
    pub next: OpId,
    /// The number of the first operation in the liveness phase, once that phase's probes have begun.
    pub probes_from: Option<OpId>,
    /// Descriptions of the probes that failed.
    pub failed_probes: Vec<String>,
}

/// Maximum number of concurrent client watches. The oldest is closed first.
const WATCHERS_MAX: usize = 6;
/// Maximum duration of a `Step::Rest`.
const REST: Time = Time::from_millis(400);
/// First process number for the liveness phase's probe requests, far above the numbers of workload clients.
pub const PROBES: u32 = 1_000_000_000;

impl Clients {
    pub fn new(swarm: &Swarm, rng: &mut Rng) -> Self {
        let loops = (0..swarm.clients).map(|number| Loop {
            client: Client::new(swarm.workloads[number as usize % swarm.workloads.len()], number),
            rng: rng.fork(),
            process: number,
            pinned: (number % 4 != 0).then(|| rng.below(swarm.members as u64) as usize),
        });
        Self {
            loops: loops.collect(),
            open: BTreeMap::new(),
            next: 0,
            probes_from: None,
            failed_probes: Vec::new(),
        }
    }

    /// Switches to workloads whose invariants hold even if a client writes what it has read on an abandoned branch.
    pub fn forget_what_was_read(&mut self) {
        let kinds = [Kind::Register, Kind::KvMix, Kind::RwTxn].into_iter().cycle();
        for (own, kind) in self.loops.iter_mut().zip(kinds) {
            own.client.continue_as(kind);
        }
    }

    /// Registers a pending operation and returns its number.
    pub fn put(&mut self, open: PendingOp) -> OpId {
        let op = self.next;
        self.next += 1;
        self.open.insert(op, open);
        op
    }
}

impl World {
    /// Runs a client's next step.
    pub fn client(&mut self, number: u32) {
        if !self.is_faulty {
            return;
        }
        let random = self.random_node();
        let own = &mut self.clients.loops[number as usize];
        own.pinned = own.pinned.filter(|at| self.nodes[*at].role != MachineRole::Removed);
        let at = own.pinned.filter(|_| own.rng.permille(900)).unwrap_or(random);
        // A scenario that sets `has_long_timeouts` may require that no request fails. In such a scenario, clients use
        // only members that are serving, as if behind a load balancer.
        let serves = |process: &Process| !self.swarm.has_long_timeouts || process.replica.status().serving;
        if !self.nodes[at].process.as_ref().is_some_and(serves) {
            self.client_rests(number, 50 * MS);
            return;
        }
        match own.client.next(&mut own.rng) {
            Step::Rest => self.client_rests(number, REST),
            Step::Watch(request) => {
                let number_of_watcher = self.watchers.len() as u32 + 1;
                self.watchers.push(Watcher::new(number_of_watcher, at, request));
                if self.watchers.len() > WATCHERS_MAX {
                    let oldest = self.watchers.len() - WATCHERS_MAX - 1;
                    self.watchers[oldest].is_over = true;
                }
                self.after(US, Event::Watch(number_of_watcher as usize - 1));
                self.client_rests(number, MS);
            }
            Step::Request(request) => {
                let process = own.process;
                let invoked = self.now;
                self.send_request(at, Some(number), process, &request, invoked);
            }
        }
    }

    fn client_rests(&mut self, number: u32, most: Time) {
        let pause = self.rng.between(US, most);
        self.after(pause, Event::Client(number));
    }

    /// Sends a request to a member.
    pub fn send_request(
        &mut self,
        at: Index,
        client: Option<u32>,
        process: u32,
        request: &Request,
        invoked: Time,
    ) -> OpId {
        let op = self.clients.next;
        self.clients.next += 1;
        let wait = if self.is_faulty && !self.swarm.has_long_timeouts && self.rng.permille(100) {
            self.rng.between(MS, 100 * MS)
        } else {
            let wait = self.rng.between(S, 7 * S);
            self.scaled_timeout(wait)
        };
        let asked = self.prepare_request(at, request);
        let open = |asked| PendingOp {
            asked,
            at,
            client,
            process,
            invoked,
            floor: (self.judge.main, self.judge.main().floor),
            request: request.clone(),
        };
        let deadline = self.local(at) + wait;
        match asked {
            Err(outcome) => {
                let open = open(RequestKind::Read);
                self.clients.open.insert(op, open);
                self.end(op, outcome);
            }
            Ok((asked, input)) => {
                let open = open(asked);
                self.clients.open.insert(op, open);
                self.queue_input(at, input(op, deadline));
            }
        }
        op
    }

    /// Returns `timeout` plus an allowance for this run's network latency and apply time.
    pub fn scaled_timeout(&self, timeout: Time) -> Time {
        timeout + 8 * self.swarm.latency + 16 * self.swarm.healthy_apply
    }

    /// Queues an input for a member. As in `inbox.rs`, a proposal does not wake the Raft thread if the replica would
    /// only hold it for a later batch.
    fn queue_input(&mut self, at: Index, input: Input<OpId>) {
        let process = self.process(at);
        if process.replica.idle().writes > 1 && matches!(input, Input::Propose { .. }) {
            process.inbox.push(input);
        } else {
            self.push(at, input);
        }
    }

    /// Handles a request as the gRPC services do. Returns the input to submit, or an immediate outcome as `Err`.
    fn prepare_request(&mut self, at: Index, request: &Request) -> Result<(RequestKind, InputBuilder), Outcome> {
        let write = |op: Op| -> Result<(RequestKind, InputBuilder), Outcome> {
            let command = by_root(op);
            let own = command.clone();
            let input = move |waiter, deadline| Input::Propose {
                command,
                waiter,
                deadline,
            };
            Ok((RequestKind::Write(own), Box::new(input)))
        };
        let refused = |error: Error| Outcome::Failed(error.text().to_owned());
        let read = |asked| -> Result<(RequestKind, InputBuilder), Outcome> {
            Ok((asked, Box::new(|waiter, deadline| Input::Read { waiter, deadline })))
        };
        match request {
            Request::Range(range) => {
                kv::check_range(&messages::range(range)).map_err(refused)?;
                if range.serializable {
                    return Err(self.serializable_read(at, request));
                }
                read(RequestKind::Read)
            }
            Request::Put(put) => {
                let put = messages::put(put);
                kv::check_put(&put).map_err(refused)?;
                write(Op::Put(put))
            }
            Request::DeleteRange(delete) => {
                let delete = messages::delete(delete);
                kv::check_delete(&delete).map_err(refused)?;
                write(Op::DeleteRange(delete))
            }
            Request::Txn(txn) => {
                let txn = messages::txn(txn);
                kv::check_txn(&txn, 128).map_err(refused)?;
                match read_only(&txn) {
                    None => write(Op::Txn(ReplicatedTxn::new(txn).map_err(refused)?)),
                    Some(true) => Err(self.serializable_read(at, request)),
                    Some(false) => read(RequestKind::Read),
                }
            }
            Request::Compact { revision } => write(Op::Compact(CompactionRequest {
                revision: *revision,
                physical: false,
            })),
            Request::LeaseGrant { id, ttl_s } => write(Op::LeaseGrant(LeaseGrantRequest { id: *id, ttl: *ttl_s })),
            Request::LeaseRevoke { id } => write(Op::LeaseRevoke(LeaseRevokeRequest { id: *id })),
            Request::LeaseKeepAlive { id } => {
                let id = *id;
                let revision = self.process(at).store().view().revision();
                let ids = vec![id];
                let input = move |waiter, deadline| Input::LeaseRenew { ids, waiter, deadline };
                Ok((RequestKind::Renew(id, revision), Box::new(input)))
            }
            Request::LeaseTimeToLive { id } => read(RequestKind::Lease(*id)),
            Request::MoveLeader { to } => {
                let target = Some(MemberId(id_of(self.node_at(*to as usize % self.machines()))));
                let input = move |waiter, deadline| Input::MoveLeader {
                    target,
                    waiter,
                    deadline,
                };
                Ok((RequestKind::Move, Box::new(input)))
            }
        }
    }

    pub fn request_leader_transfer(&mut self, at: Index, target: Option<u64>) {
        if self.nodes[at].process.is_none() {
            return;
        }
        let open = self.operator_request(at);
        let op = self.clients.put(open);
        let deadline = self.local(at) + 3 * S;
        self.push(
            at,
            Input::MoveLeader {
                target: target.map(MemberId),
                waiter: op,
                deadline,
            },
        );
    }

    /// Creates the pending operation for an operator's request.
    pub fn operator_request(&self, at: Index) -> PendingOp {
        PendingOp {
            asked: RequestKind::Move,
            at,
            client: None,
            process: PROBES + self.clients.next as u32,
            invoked: self.now,
            floor: (0, 0),
            request: Request::MoveLeader { to: 0 },
        }
    }

    /// Completes a write that its member has applied in the entry at index `entry`.
    pub fn written(&mut self, op: OpId, entry: u64, command: &Command, result: &Result<Response, Error>) {
        let Some(open) = self.clients.open.get(&op) else {
            panic!("request {op} is answered twice");
        };
        let (RequestKind::Write(asked) | RequestKind::Change(asked)) = &open.asked else {
            panic!("request {op} is not a write")
        };
        assert_eq!(asked, command, "request {op} got the outcome of another one");
        if matches!(open.asked, RequestKind::Change(_)) {
            self.check_guest(command, result);
        }
        let open = &self.clients.open[&op];
        let outcome = match result {
            Ok(response) => {
                self.judge
                    .acknowledged(self.branch_number(open.at), open.invoked, response);
                Outcome::Ok(reply_of(response))
            }
            Err(error) => Outcome::Failed(error.text().to_owned()),
        };
        self.end_after(op, Some(entry), outcome);
    }

    pub fn answered(&mut self, index: Index, op: OpId, answer: Answer) {
        let Some(open) = self.clients.open.get(&op) else {
            panic!("request {op} is answered twice, with {answer:?}");
        };
        assert_eq!(open.at, index);
        let (invoked, floor) = (open.invoked, open.floor);
        let outcome = match (&open.asked, answer) {
            (asked, Answer::Failed(error)) => failed(asked, &error),
            _ if invoked < self.epoch.began => Outcome::Unknown("the epoch has ended".to_owned()),
            (RequestKind::Read, Answer::Read) => {
                let request = open.request.clone();
                self.check_fresh(index, floor);
                self.read(index, &request)
            }
            (RequestKind::Lease(id), Answer::Read) => {
                let id = *id;
                self.check_fresh(index, floor);
                self.request_remaining_ttl(index, op, id);
                return;
            }
            (RequestKind::Renew(id, _), Answer::Leases(seconds)) if seconds[0] == LEASE_UNDECIDED => {
                // The lease's state is still undecided, so resubmit the renewal, as the real keep-alive stream does.
                let (ids, deadline) = (vec![*id], self.local(index) + self.scaled_timeout(7 * S));
                return self.push(
                    index,
                    Input::LeaseRenew {
                        ids,
                        waiter: op,
                        deadline,
                    },
                );
            }
            (RequestKind::Renew(id, revision), Answer::Leases(seconds)) => {
                let (id, revision, seconds) = (*id, *revision, seconds[0]);
                self.judge.renewed(id, invoked, seconds);
                let ttl_s = seconds.max(0);
                Outcome::Ok(Reply::LeaseKeepAlive { revision, ttl_s })
            }
            (RequestKind::Remaining(id, view), Answer::Leases(seconds)) => {
                let seconds = seconds[0];
                let reply = time_to_live(*id, view, seconds);
                self.judge.remaining(*id, seconds);
                Outcome::Ok(reply)
            }
            (RequestKind::Move, Answer::Moved) => Outcome::Ok(Reply::MoveLeader),
            (_, answer) => panic!("request {op} was answered with {answer:?}"),
        };
        self.end(op, outcome);
    }

    fn request_remaining_ttl(&mut self, index: Index, op: OpId, id: i64) {
        let view = self.process(index).store().view();
        let deadline = self.local(index) + self.scaled_timeout(S);
        let open = self.clients.open.get_mut(&op).expect("the caller found the operation");
        open.asked = RequestKind::Remaining(id, view);
        self.push(
            index,
            Input::LeaseRemaining {
                id,
                waiter: op,
                deadline,
            },
        );
    }

    /// Ends all pending requests of a member that went down, with an unknown outcome.
    pub fn fail_pending_requests(&mut self, index: Index) {
        let lost: Vec<OpId> = self
            .clients
            .open
            .iter()
            .filter(|(_, open)| open.at == index)
            .map(|(op, _)| *op)
            .collect();
        for op in lost {
            self.end(op, Outcome::Unknown("the connection is gone".to_owned()));
        }
    }

    pub fn end(&mut self, op: OpId, outcome: Outcome) {
        self.end_after(op, None, outcome);
    }

    /// Ends an operation whose outcome depends on its member's branch up to `entry`, or on the whole branch.
    fn end_after(&mut self, op: OpId, entry: Option<u64>, outcome: Outcome) {
        self.note(op);
        let Some(open) = self.clients.open.remove(&op) else {
            panic!("request {op} is answered twice");
        };
        let is_unknown = matches!(outcome, Outcome::Unknown(_));
        let is_sent_again =
            is_unknown && self.mutant == Mutant::ClientRetries && matches!(open.request, Request::Txn(_));
        if is_sent_again && let Some(at) = (0..self.members()).find(|index| self.is_up(*index)) {
            self.send_request(at, open.client, open.process, &open.request, open.invoked);
            return;
        }
        trace_event!(
            self,
            "{op} of {} at {}: {:?} -> {outcome:?}",
            open.process,
            open.at,
            open.request
        );
        self.judge.ended(&open, &outcome, self.epoch.began);
        if !is_unknown {
            let entries = &self.branch(open.at).entries;
            self.note_seen(entry.map_or(entries.last(), |entry| entries.at(entry)), Some(&open));
        }
        if open.client.is_none() {
            let is_probe = self.clients.probes_from.is_some_and(|first| op >= first);
            if is_probe && !is_completed(&open, &outcome) {
                let (request, at) = (&open.request, open.at);
                let text = format!("{request:?} at {at}, asked at {:?}: {outcome:?}", open.invoked);
                self.clients.failed_probes.push(text);
            }
        }
        let record = Operation {
            process: open.process,
            member: open.at as u32,
            incarnation: self.nodes[open.at].incarnation,
            invoked: open.invoked.as_nanos() as u64,
            returned: if is_unknown { NEVER } else { self.now.as_nanos() as u64 },
            request: open.request,
            outcome,
        };
        if let Some(number) = open.client {
            let clients = self.clients.loops.len() as u32;
            let own = &mut self.clients.loops[number as usize];
            if open.invoked > self.epoch.began {
                own.client.done(&record.request, &record.outcome);
            }
            if is_unknown {
                own.process += clients;
            }
            let think = self.swarm.think;
            self.client_rests(number, think * 2);
        }
        self.judge.history.push(Record::Operation(record));
    }
}
