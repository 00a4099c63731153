//! The invariants that are checked after every event, under any fault:
//!
//! ```text
//!    1 one leader in a term                        check_status
//!    2 equal entries at equal indexes (hash chain) check_entry
//!    3 committed: durable on a quorum              check_committed
//!    4 applied <= committed <= last                check_status
//!    5 vote and term never go back                 durable.rs, check_message
//!    6 an acknowledged write is in the log         ended, check_end
//!    7 a read sees all acknowledged writes         check_fresh
//!    8 equal states at equal indexes               check_state, check_outcome
//!    9 a member's served revision never decreases  check_served
//!   10 raft's voters are the member table          check_member_table
//!   11 next > matched                              asserted in the replica itself
//!   12 a read context is used once                 check_contexts
//!   13 only the leader expires leases, never early first_applied, renewals.rs
//!   14 every member has the same events            check_events
//!   15 queues are bounded                          check_status
//!   16 a healed quorum makes progress              liveness.rs
//!   17 a member's lineage describes its log        check_lineage
//!   18 a leader counts only entries that are held  check_matched
//!   19 a reader has its leader's history           check_reader
//!   20 a unanimous election picks the newest log   check_unanimous_winner
//!   21 only data that the cluster has is deleted   check_disposal
//! ```
//! `members.rs` defines the quorum for invariant 3 and the invariants of membership changes. After a
//! restore, the invariants hold for each branch (`branch.rs`) and epoch (`restores/epochs.rs`).

use super::{
    branch::Branch,
    clients::PendingOp,
    digests::{command_hash, hash, revision_of, unique_value, unique_value_of},
    engine::SimEngine,
    entries::Position,
    members::Tables,
    renewals::{Arrivals, lifetime},
    restores::RestoreCounts,
    world::{Index, World, id_of, trace_event},
};
use bytes::Bytes;
use checkers::{
    history::{Event, Outcome, Record, Request, WatchStep},
    rng::mix,
};
use kv::{EntryOutcome, LeaseChange, LogEntry, PrevKv, Response, Store};
use prost::Message as _;
use proto::{
    KeyRange,
    node::{CommandBatch, command::Op},
};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use replica::{Committed, Outgoing, Role, Time, limits};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Judge {
    pub branches: Vec<Branch>,
    /// See [`Judge::main`].
    pub main: usize,
    /// The highest entry that any member considered committed.
    pub committed: Position,
    /// The membership changes that any member considered committed.
    pub changes_committed: BTreeSet<Position>,
    pub restores: RestoreCounts,
    pub changes: u64,
    pub wipes: u64,
    pub rollbacks: u64,
    pub repairs: u64,
    leaders: BTreeMap<u64, u64>,
    /// The earliest time at which each lease may expire.
    leases: BTreeMap<i64, Time>,
    pub arrivals: Arrivals,
    /// The time at which each lease's revocation or expiry was applied.
    ended: BTreeMap<i64, Time>,
    /// Writes that clients were told had definitely failed. These writes must not appear in the log.
    denied: Vec<(u64, String)>,
    acknowledged: Vec<u64>,
    pub history: Vec<Record>,
    pub elections: u64,
    pub crashes: u64,
    pub faults: u64,
    pub snapshots: u64,
    pub refusals: u64,
    pub operations: u64,
    pub unknown: u64,
    pub failed: u64,
    pub reads: u64,
    pub renewals: u64,
    pub expiries: u64,
}

impl Judge {
    pub fn new(founders: usize) -> Self {
        Self {
            branches: vec![Branch {
                tables: Tables::new(founders),
                ..Branch::default()
            }],
            ..Self::default()
        }
    }

    /// Forgets the promises that a restore may break.
    pub fn forget_promises(&mut self) {
        self.leaders.clear();
        self.leases.clear();
        self.arrivals.lives_until.clear();
        self.denied.clear();
        self.acknowledged.clear();
    }

    /// Records a write that was acknowledged on `branch`.
    pub fn acknowledged(&mut self, branch: usize, invoked: Time, response: &Response) {
        let is_change = match response {
            Response::Put(_) => true,
            Response::DeleteRange(reply) => reply.deleted > 0,
            _ => false,
        };
        if let Response::LeaseGrant(grant) = response {
            self.leases.insert(grant.id, invoked + lifetime(grant.ttl));
            self.arrivals.ttl_s.insert(grant.id, grant.ttl);
        }
        self.main = branch;
        let (branch, revision) = (&mut self.branches[branch], revision_of(response));
        if is_change {
            assert!(
                branch.changes_at.insert(revision),
                "two changes were acknowledged at revision {revision}"
            );
        }
        branch.floor = branch.floor.max(revision);
    }

    pub fn renewed(&mut self, id: i64, invoked: Time, seconds: i64) {
        if seconds > 0 {
            let ended = self.ended.get(&id);
            assert!(
                ended.is_none_or(|at| *at >= invoked),
                "lease {id} was renewed, but had ended before"
            );
            let until = self.leases.entry(id).or_default();
            *until = (*until).max(invoked + lifetime(seconds));
            self.renewals += 1;
        } else {
            assert!(
                self.ended.contains_key(&id),
                "lease {id} was reported missing, but never ended"
            );
        }
    }

    pub fn remaining(&self, id: i64, seconds: i64) {
        let is_known = seconds >= 0 || self.ended.contains_key(&id);
        assert!(is_known, "lease {id} was reported missing, but never ended");
    }

    /// Records the outcome of an operation. It is binding only if the operation began after `epoch_began`.
    pub fn ended(&mut self, open: &PendingOp, outcome: &Outcome, epoch_began: Time) {
        self.operations += 1;
        let value = unique_value(&open.request).filter(|_| open.invoked >= epoch_began);
        let value = value.map(|value| hash(value.as_bytes()));
        match outcome {
            Outcome::Ok(_) => {
                self.acknowledged
                    .extend(value.filter(|_| matches!(open.request, Request::Put(_))));
                self.reads += u64::from(matches!(open.request, Request::Range(_)));
            }
            Outcome::Failed(text) => {
                let is_unavailable =
                    text.contains("leader") || text.contains("timed out") || text.contains("too many requests");
                self.failed += u64::from(is_unavailable && !matches!(open.request, Request::MoveLeader { .. }));
                self.denied.extend(value.map(|value| (value, text.clone())));
            }
            Outcome::Unknown(_) => self.unknown += u64::from(!matches!(open.request, Request::MoveLeader { .. })),
        }
    }

    /// Checks that the log contains every acknowledged write and no rejected write.
    pub fn check_log(&self) {
        for value in &self.acknowledged {
            assert!(
                self.main().in_log.contains_key(value),
                "an acknowledged write is not in the log"
            );
        }
        for (value, text) in &self.denied {
            let is_raft = text.contains("leader") || text.contains("too many requests");
            assert!(
                !is_raft || !self.main().in_log.contains_key(value),
                "a write was reported as failed ({text}), but is in the log"
            );
        }
    }

    /// Returns the time at which the lease's revocation or expiry was first applied.
    pub fn ended_at(&self, id: i64) -> Option<Time> {
        self.ended.get(&id).copied()
    }

    /// Returns the time until which acknowledged grants and renewals guarantee that the lease lives.
    pub fn promised_until(&self, id: i64) -> Option<Time> {
        self.leases.get(&id).copied()
    }
}

impl World {
    pub fn check_status(&mut self, index: Index, frames: &[Outgoing]) {
        let process = self.nodes[index].process.as_ref().expect("the member has just stepped");
        let status = process.replica.status();
        let (term, role) = (status.term, status.role);
        assert!(
            status.rollbacks == 0 || !self.nodes[index].forgotten.is_empty(),
            "member {index} lacks what it has acknowledged: {status:?}"
        );
        assert!(
            status.applied <= status.committed && status.committed <= status.last_index,
            "{status:?}"
        );
        let are_bounded = process.inbox.len() <= limits::RAFT_INBOX_MAX
            && status.reads_waiting <= limits::READS_WAITING_MAX
            && status.proposals_waiting <= limits::PROPOSALS_WAITING_MAX
            && process.log_queue.len() <= 10_000
            && process.apply_queue.len() <= 10_000;
        assert!(are_bounded, "a queue of member {index} exceeds its bound: {status:?}");
        if role == Role::Leader {
            self.check_one_cluster(index);
            if std::mem::replace(&mut self.process(index).led_term, term) != term {
                let known = *self.judge.leaders.entry(term).or_insert(id_of(index));
                assert!(
                    known == id_of(index) || self.epoch.may_split,
                    "two leaders in term {term}"
                );
                self.check_unanimous_winner(index, term, frames);
                self.judge.elections += 1;
                trace_event!(self, "{index} leads in term {term}");
            }
        }
    }

    /// Checks that the entries that a member considers committed are durable on a quorum.
    pub fn check_committed(&mut self, index: Index, committed: &[Committed<u64>]) {
        for Committed { entry, .. } in committed {
            let position = self.process(index).entries.at(entry.index);
            self.check_quorum(index, entry, position);
            self.judge.committed = self.judge.committed.max(position);
            if entry.changes_members {
                self.judge.changes_committed.insert(position);
            }
        }
    }

    pub fn check_contexts(&self, index: Index) {
        let process = self.nodes[index].process.as_ref().expect("the member has just stepped");
        let status = process.replica.status();
        let used = process.contexts.len() as u64;
        // Skip the check if the cluster ever had a single voter, which confirms reads without sending heartbeats.
        let was_alone = self.judge.branches.iter().any(|branch| branch.tables.was_alone());
        assert!(
            was_alone || status.read_rounds == used,
            "member {index} used a read context twice"
        );
    }

    /// Checks that the term, vote or log entries that an outgoing message confirms are durable on the sender.
    pub fn check_message(&mut self, from: Index, bytes: &Bytes) {
        let message = Message::parse_from_bytes(bytes).expect("a replica encoded it");
        trace_event!(self, "{from} says {message:?}");
        let durable = &self.nodes[from].durable;
        let kind = message.get_msg_type();
        let is_promise = !matches!(
            kind,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse
        );
        assert!(
            !is_promise || message.term <= durable.term,
            "member {from} sent {kind:?} before term {} was durable",
            message.term
        );
        // Compare with the disk only in the same term. A later durable term may have replaced the vote or entries.
        let is_same_term = message.term == durable.term;
        if kind == MessageType::MsgRequestVoteResponse && !message.reject && is_same_term {
            assert_eq!(durable.vote, message.to, "a vote of {from} is not durable");
        }
        if matches!(
            kind,
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
        ) {
            self.check_answer_to_candidate(from, message.to);
        }
        let durable = &self.nodes[from].durable;
        if kind == MessageType::MsgAppendResponse && !message.reject && is_same_term {
            assert!(
                message.index <= durable.last(),
                "member {from} acknowledges entry {}, only {} are durable: {message:?}",
                message.index,
                durable.last()
            );
        }
        if kind == MessageType::MsgHeartbeat && !message.context.is_empty() {
            self.process(from).contexts.insert(message.context.to_vec());
        }
    }

    /// Checks a linearizable read that began when `floor` was the newest revision on `branch`.
    pub fn check_fresh(&mut self, index: Index, (branch, floor): (usize, i64)) {
        self.check_reader(index);
        let revision = self.process(index).store().view().revision();
        assert!(
            revision >= floor || branch != self.branch_number(index),
            "a stale read at {index}: revision {revision}, but {floor} had been acknowledged before it began"
        );
        let branch = self.branch_mut(index);
        branch.floor = branch.floor.max(revision);
    }

    pub fn check_served(&mut self, index: Index, revision: i64) {
        let served = &mut self.nodes[index].served;
        assert!(
            revision >= *served,
            "member {index} serves revision {revision}, and had served {served}"
        );
        *served = revision;
    }

    pub fn check_member_table(&self, index: Index, store: &Store<SimEngine>) {
        // A newly added member has no member table until it installs its first snapshot. With automatic membership, the
        // founders are known only after the first election.
        if store.is_empty() || (self.auto.is_some() && store.applied().index == 0) {
            return;
        }
        assert_eq!(
            store.membership(),
            self.branch(index).tables.at(store.applied().index),
            "member {index}: its member table differs from the reference"
        );
    }

    /// Checks and records the effects of an entry, the first time that any member applies it.
    pub fn first_applied(&mut self, index: Index, entry: &LogEntry, outcome: &EntryOutcome) {
        let batch = CommandBatch::decode(entry.data.clone()).expect("it was applied");
        let (now, branch) = (self.now, self.branch_number(index));
        let judge = &mut self.judge;
        for (command, result) in batch.commands.iter().zip(&outcome.results) {
            let branch = &mut judge.branches[branch];
            if let Some(value) = unique_value_of(command) {
                let is_new = branch.in_log.insert(hash(value), entry.index).is_none();
                let text = String::from_utf8_lossy(value);
                assert!(is_new, "the write of {text} is in the log 2 times");
            }
            if self.epoch.may_fork {
                branch.commands.entry(command_hash(command)).or_insert(entry.index);
            }
            if let (Some(Op::LeaseExpire(expire)), Ok(Response::LeaseExpire(ended))) = (&command.op, result) {
                assert!(
                    ended.is_empty() || expire.term == entry.term,
                    "leases ended by a deposed leader"
                );
                for id in ended {
                    judge.expiries += 1;
                    let received = judge.arrivals.lives_until.get(&(*id, entry.term)).copied();
                    let until = received.max(judge.promised_until(*id)).unwrap_or_default();
                    assert!(
                        until <= now,
                        "lease {id} ended at {now:?}, it was to live until {until:?}"
                    );
                }
            }
        }
        for change in &outcome.lease_changes {
            if let LeaseChange::Revoked { id } = change {
                judge.ended.insert(*id, now);
            }
        }
    }

    /// Checks that the member's events at or after revision `from` match the events of every other member.
    pub fn check_events(&mut self, index: Index, store: &Store<SimEngine>, from: i64) {
        let view = store.view();
        if view.revision() < from {
            return;
        }
        let everything = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let (mut next, mut events) = (from, Vec::new());
        while next <= view.revision() {
            let page = view
                .events(&everything, next, usize::MAX, PrevKv::With)
                .unwrap_or_else(|_| panic!("member {index}: the events of the entry just applied are compacted"));
            events.extend(page.events);
            next = page.next_revision;
        }
        let mut by_revision: BTreeMap<i64, u64> = (from..=view.revision()).map(|revision| (revision, 0)).collect();
        for event in &events {
            let known = by_revision.entry(event.revision).or_default();
            let record = event.record.as_ref().map_or(&[][..], |record| &record.value);
            *known = mix(*known ^ hash(&event.key) ^ hash(record).rotate_left(9) ^ u64::from(event.record.is_some()));
        }
        let branch = self.branch_mut(index);
        let known = branch.events.len() as i64 + 2;
        for (revision, events) in by_revision {
            assert_ne!(events, 0, "member {index}: revision {revision} has no event");
            match branch.events.get(revision as usize - 2) {
                Some(known) => assert_eq!(*known, events, "member {index}: events differ at revision {revision}"),
                None => branch.events.push(events),
            }
        }
        let new: Vec<Event> = events
            .iter()
            .filter(|event| event.revision >= known)
            .map(|event| messages::event(&event.to_proto(PrevKv::With)))
            .collect();
        if !new.is_empty() {
            self.note_seen(self.branch(index).entries.at(view.applied().index), None);
            self.record_canonical(WatchStep::Events {
                revision: view.revision(),
                events: new,
                fragment: false,
            });
        }
    }
}
