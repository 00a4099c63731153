//! Regression tests for pitfalls that would cause data loss, stale reads or unavailability. Replicas exchange messages
//! directly here, and a test can delay or drop any of them. Randomized testing is left to the simulator (`jepsen`).

mod backpressure;
mod blips;
mod catch_up;
mod large_values;
mod long_leases;
mod members;
mod quorum_loss;
mod rollback;
mod slow;
mod slow_members;
mod succession;
mod zones;

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use kv::{LogEntry, MemoryEngine, Response, Store, StoreOptions};
use prost::Message as _;
use proto::{
    Error,
    etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest},
    node::{
        Command, CommandBatch, LeaseExpire, Lineage, Member, Membership, PeerFrame, command::Op, peer_frame::Body,
        peer_reply::Body as ReplyBody,
    },
};
use protobuf::Message as _;
use raft::{
    RawNode, Storage as _,
    eraftpb::{Entry, HardState, Message, MessageType},
    storage::MemStorage,
};
use slog::{Discard, Logger, o};

use super::*;
use crate::{
    limits,
    log::{EntryId, Log as _, LogWrite, memory::MemoryLog},
};

const MS: Time = Time::from_millis(1);
const S: Time = Time::from_secs(1);
const IDS: [u64; 3] = [1, 2, 3];

fn logger() -> Logger {
    Logger::root(Discard, o!())
}

fn config(id: u64) -> ReplicaConfig {
    ReplicaConfig {
        id: MemberId(id),
        election_ticks: 15,
        heartbeat_ticks: 3,
        derived: Derived::ElectionTimeoutAndHeartbeat,
        catch_up_entries: 1000,
        queue_bytes: QueueBytes::MAX,
        checks_members: true,
        seed: id,
        logger: logger(),
    }
}

fn founders() -> Membership {
    let member = |id| Member {
        id,
        peer_urls: vec![format!("http://m{id}:1")],
        client_urls: vec![format!("http://m{id}:2")],
        ..Member::default()
    };
    Membership {
        version: proto::CLUSTER_VERSION,
        ..initial_membership(7, IDS.map(member).into())
    }
}

fn put(value: &str) -> Command {
    let put = PutRequest {
        key: Bytes::from_static(b"k"),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..PutRequest::default()
    };
    Command::from(Op::Put(put))
}

/// Like [`put`], with an incompressible value, so that the entry has at least `bytes` bytes.
fn put_noise(bytes: usize) -> Command {
    let words = (0..bytes.div_ceil(8) as u64).flat_map(|word| crate::mix(word).to_le_bytes());
    let put = PutRequest {
        key: Bytes::from_static(b"k"),
        value: words.take(bytes).collect(),
        ..PutRequest::default()
    };
    Command::from(Op::Put(put))
}

/// One member with its disk and its state machine.
struct Peer {
    replica: Replica<u64>,
    log: MemoryLog,
    store: Store<MemoryEngine>,
    /// Log writes that are queued while `hangs` is set.
    unsynced: VecDeque<Write>,
    hangs: bool,
    /// Committed entries that are queued while `apply_stalls` is set.
    unapplied: VecDeque<Committed<u64>>,
    apply_stalls: bool,
}

impl Peer {
    fn new(id: u64, log: MemoryLog, store: Store<MemoryEngine>) -> Self {
        Self::with_config(&config(id), log, store)
    }

    fn with_config(config: &ReplicaConfig, log: MemoryLog, mut store: Store<MemoryEngine>) -> Self {
        if store.is_empty() {
            store.bootstrap(founders());
        }
        let replica = Replica::new(config, log.recovered(), log.reader(), &store);
        Self {
            replica,
            log,
            store,
            unsynced: VecDeque::new(),
            hangs: false,
            unapplied: VecDeque::new(),
            apply_stalls: false,
        }
    }
}

/// A frame in flight.
#[derive(Clone)]
struct Sent {
    from: u64,
    to: u64,
    frame: PeerFrame,
}

impl Sent {
    fn new(from: u64, Outgoing { to, frame, .. }: Outgoing) -> Self {
        Self { from, to: to.0, frame }
    }

    fn raft(&self) -> Option<Message> {
        match &self.frame.body {
            Some(Body::Raft(bytes)) => Some(Message::parse_from_bytes(bytes).unwrap()),
            _ => None,
        }
    }

    fn is(&self, kind: MessageType) -> bool {
        self.raft().is_some_and(|message| message.get_msg_type() == kind)
    }

    fn is_reply(&self) -> bool {
        matches!(self.frame.body, Some(Body::Reply(_)))
    }
}

/// Three members and the frames in flight between them.
struct Trio {
    now: Time,
    peers: Vec<Peer>,
    wire: VecDeque<Sent>,
    answers: Vec<(u64, Answer)>,
    written: Vec<(u64, Result<Response, Error>)>,
}

impl Trio {
    /// Creates a cluster with member 1 as leader.
    fn led() -> Self {
        Self::led_with(config)
    }

    /// Like [`Self::led`], with the configuration that `config` returns for each member.
    fn led_with(config: impl Fn(u64) -> ReplicaConfig) -> Self {
        let mut trio = Self::new(config);
        for _ in 0..60 {
            trio.tick(1);
            trio.settle();
        }
        assert_eq!(trio.status(1).role, Role::Leader);
        assert!(trio.status(1).serving);
        trio
    }

    fn new(config: impl Fn(u64) -> ReplicaConfig) -> Self {
        let store = || Store::open(MemoryEngine::new(), StoreOptions::default());
        Self {
            now: 10 * S,
            peers: IDS
                .map(|id| Peer::with_config(&config(id), MemoryLog::new(), store()))
                .into(),
            wire: VecDeque::new(),
            answers: Vec::new(),
            written: Vec::new(),
        }
    }

    fn peer(&mut self, id: u64) -> &mut Peer {
        &mut self.peers[id as usize - 1]
    }

    fn status(&mut self, id: u64) -> RaftStatus {
        self.peer(id).replica.status().clone()
    }

    fn give(&mut self, id: u64, input: Input<u64>) {
        let now = self.now;
        self.peer(id).replica.handle(now, input);
    }

    fn ask(&mut self, id: u64, input: Input<u64>) {
        self.give(id, input);
        self.turn(id);
    }

    fn tick(&mut self, id: u64) {
        self.now += limits::TICK;
        self.ask(id, Input::Tick);
    }

    /// Runs member `id` until it is idle: takes its outputs, persists its log writes and applies its committed entries.
    fn turn(&mut self, id: u64) {
        for _ in 0..10 {
            let output = self.peer(id).replica.take_output();
            let frames = output.frames.into_iter();
            self.wire.extend(frames.map(|outgoing| Sent::new(id, outgoing)));
            self.answers.extend(output.answers);
            let peer = self.peer(id);
            peer.unsynced.extend(output.writes);
            let mut is_done = true;
            while !self.peer(id).hangs
                && let Some(write) = self.peer(id).unsynced.pop_front()
            {
                self.peer(id).log.write(&[write.group]);
                is_done = false;
                self.give(id, Input::Persisted { number: write.number });
            }
            self.peer(id).unapplied.extend(output.committed);
            while !self.peer(id).apply_stalls
                && let Some(committed) = self.peer(id).unapplied.pop_front()
            {
                let changes_members = committed.entry.changes_members;
                let outcome = self.peer(id).store.apply(&[committed.entry]).remove(0);
                for (offset, waiter) in committed.waiters {
                    self.written.push((waiter, outcome.results[offset].clone()));
                }
                let members = changes_members.then(|| Arc::clone(self.peer(id).store.membership()));
                let (index, lease_changes) = (outcome.index, outcome.lease_changes);
                let applied = Input::Applied {
                    index,
                    lease_changes,
                    members,
                };
                self.give(id, applied);
                is_done = false;
            }
            if is_done {
                break;
            }
        }
    }

    fn deliver(&mut self, sent: Sent) {
        let Sent { from, to, frame } = sent;
        self.ask(
            to,
            Input::Frame {
                from: MemberId(from),
                frame,
            },
        );
    }

    /// Delivers the frames for which `passes` is true, and drops the rest.
    fn settle_if(&mut self, passes: impl Fn(&Sent) -> bool) {
        for _ in 0..10_000 {
            let Some(sent) = self.wire.pop_front() else { return };
            if passes(&sent) {
                self.deliver(sent);
            }
        }
        panic!("the members never stop sending");
    }

    fn settle(&mut self) {
        self.settle_if(|_| true);
    }

    /// Ticks member 1 until the time `end`, and delivers all frames after each tick.
    fn run_until(&mut self, end: Time) {
        while self.now < end {
            self.tick(1);
            self.settle();
        }
    }

    /// Removes and returns the matching frames in flight.
    fn hold(&mut self, matches: impl Fn(&Sent) -> bool) -> Vec<Sent> {
        let (held, rest): (Vec<Sent>, Vec<Sent>) = std::mem::take(&mut self.wire).into_iter().partition(matches);
        self.wire = rest.into();
        held
    }

    fn read(&mut self, id: u64, waiter: u64) {
        let deadline = self.now + 100 * S;
        self.ask(id, Input::Read { waiter, deadline });
    }

    fn propose(&mut self, id: u64, command: Command, waiter: u64) {
        let deadline = self.now + 100 * S;
        self.ask(
            id,
            Input::Propose {
                command,
                waiter,
                deadline,
            },
        );
    }

    /// Elects member `id` while member `without` is partitioned from the other two.
    fn elect(&mut self, id: u64, without: u64) {
        self.elect_if(id, without, |_| true);
    }

    fn elect_if(&mut self, id: u64, without: u64, passes: impl Fn(&Sent) -> bool) {
        let other = IDS.into_iter().find(|own| *own != id && *own != without).unwrap();
        for _ in 0..40 {
            self.tick(id);
            // Advance the election timer of `other` far enough that it grants its vote, but not so far that it starts
            // its own campaign.
            self.peer(other).replica.raft().raw().raft.election_elapsed = 15;
            self.settle_if(|sent| sent.from != without && sent.to != without && passes(sent));
            if self.status(id).role == Role::Leader {
                return;
            }
        }
        panic!("member {id} was not elected");
    }

    fn answer(&self, waiter: u64) -> Option<Answer> {
        self.answers
            .iter()
            .find(|(own, _)| *own == waiter)
            .map(|(_, answer)| answer.clone())
    }

    /// Returns, for each member, how many times the key used by [`put`] has been written.
    fn versions(&self) -> [i64; 3] {
        IDS.map(|id| {
            let view = self.peers[id as usize - 1].store.view();
            let request = RangeRequest {
                key: Bytes::from_static(b"k"),
                ..RangeRequest::default()
            };
            view.range(&request).unwrap().kvs.first().map_or(0, |kv| kv.version)
        })
    }

    fn outcome(&self, waiter: u64) -> Option<Result<Response, Error>> {
        self.written
            .iter()
            .find(|(own, _)| *own == waiter)
            .map(|(_, result)| result.clone())
    }
}

/// A cluster of plain raft-rs nodes with `MemStorage`.
struct Raw {
    nodes: Vec<RawNode<MemStorage>>,
    wire: VecDeque<Message>,
    reads: Vec<(u64, Vec<u8>, u64)>,
}

impl Raw {
    fn new() -> Self {
        let node = |id| {
            let config = raft::Config {
                id,
                election_tick: 10,
                heartbeat_tick: 1,
                ..raft::Config::default()
            };
            RawNode::new(
                &config,
                MemStorage::new_with_conf_state((IDS.to_vec(), vec![])),
                &logger(),
            )
            .unwrap()
        };
        Self {
            nodes: IDS.map(node).into(),
            wire: VecDeque::new(),
            reads: Vec::new(),
        }
    }

    fn node(&mut self, id: u64) -> &mut RawNode<MemStorage> {
        &mut self.nodes[id as usize - 1]
    }

    fn work(&mut self, id: u64) {
        while self.node(id).has_ready() {
            let mut ready = self.node(id).ready();
            self.wire.extend(ready.take_messages());
            let reads = ready.take_read_states().into_iter();
            self.reads
                .extend(reads.map(|state| (id, state.request_ctx, state.index)));
            let store = self.node(id).mut_store().clone();
            store.wl().append(ready.entries()).unwrap();
            if let Some(hard_state) = ready.hs() {
                store.wl().set_hardstate(hard_state.clone());
            }
            self.wire.extend(ready.take_persisted_messages());
            let mut light = self.node(id).advance(ready);
            if let Some(commit) = light.commit_index() {
                store.wl().mut_hard_state().commit = commit;
            }
            self.wire.extend(light.take_messages());
            self.node(id).advance_apply();
        }
    }

    fn deliver(&mut self, message: Message) {
        let to = message.to;
        let _ = self.node(to).step(message);
        self.work(to);
    }

    fn settle(&mut self, passes: impl Fn(&Message) -> bool) {
        while let Some(message) = self.wire.pop_front() {
            if passes(&message) {
                self.deliver(message);
            }
        }
    }
}

/// Replays the message order that made etcd serve stale reads (etcd #20418). The first half shows that raft-rs 0.7.0
/// has the same bug when a read context is repeated. The second half shows that `Replica` avoids the bug, because it
/// sends its own read requests instead of `MsgReadIndex`.
#[test]
fn reusing_a_read_index_context_causes_a_stale_read_in_raft_rs_but_not_in_dipper() {
    let mut raw = Raw::new();
    raw.node(1).campaign().unwrap();
    raw.work(1);
    raw.settle(|_| true);
    assert_eq!(raw.node(1).raft.state, raft::StateRole::Leader);
    let ask = || {
        let mut ask = Message::default();
        ask.set_msg_type(MessageType::MsgReadIndex);
        (ask.from, ask.to) = (2, 1);
        let entry = Entry {
            data: Bytes::from_static(b"A"),
            ..Entry::default()
        };
        ask.set_entries(vec![entry].into());
        ask
    };
    // Read A completes, but the responses to its first heartbeats are held back.
    let mut held = Vec::new();
    raw.deliver(ask());
    for round in 0..2 {
        for _ in 0..raw.wire.len() {
            let message = raw.wire.pop_front().unwrap();
            raw.deliver(message);
        }
        let (late, rest): (Vec<Message>, Vec<Message>) = std::mem::take(&mut raw.wire)
            .into_iter()
            .partition(|message| round == 0 && message.get_msg_type() == MessageType::MsgHeartbeatResponse);
        held.extend(late);
        raw.wire = rest.into();
        raw.node(1).tick();
        raw.work(1);
    }
    raw.settle(|_| true);
    assert!(!held.is_empty());
    // Member 2 becomes leader and commits an entry, without member 1 noticing.
    raw.node(2).campaign().unwrap();
    raw.work(2);
    raw.settle(|message| message.to != 1 && message.from != 1);
    assert_eq!(raw.node(2).raft.state, raft::StateRole::Leader);
    raw.node(2).propose(vec![], b"newer".to_vec()).unwrap();
    raw.work(2);
    raw.settle(|message| message.to != 1 && message.from != 1);
    let committed = raw.node(2).raft.raft_log.committed;
    // Member 1 receives a new read B, then a duplicate of read A, then the held heartbeat responses.
    raw.node(1).read_index(b"B".to_vec());
    raw.work(1);
    raw.wire.clear();
    raw.deliver(ask());
    raw.wire.clear();
    for message in held {
        raw.deliver(message);
    }
    let stale = raw.reads.iter().find(|(_, context, _)| context == b"B");
    let (_, _, index) = stale.expect("raft-rs 0.7.0 confirms this read; if a newer version does not, remove this half");
    assert!(
        *index < committed,
        "raft 0.7.0 answers {index} while {committed} is committed"
    );

    // Repeat the same message order with `Replica`.
    let mut trio = Trio::led();
    trio.wire.clear();
    trio.read(2, 10);
    let questions = trio.hold(|sent| matches!(sent.frame.body, Some(Body::Request(_))));
    let question = questions[0].frame.clone();
    trio.give(
        1,
        Input::Frame {
            from: MemberId(2),
            frame: question.clone(),
        },
    );
    trio.turn(1);
    for heartbeat in trio.hold(|sent| sent.is(MessageType::MsgHeartbeat)) {
        trio.deliver(heartbeat);
    }
    let held = trio.hold(|sent| sent.is(MessageType::MsgHeartbeatResponse));
    assert_eq!(held.len(), 2);
    for _ in 0..3 {
        trio.tick(1);
        trio.settle();
    }
    assert_eq!(
        trio.answer(10),
        Some(Answer::Read),
        "confirmed by the heartbeats of a tick"
    );
    trio.elect(2, 1);
    trio.propose(2, put("newer"), 11);
    trio.settle_if(|sent| sent.from != 1 && sent.to != 1);
    assert!(matches!(trio.outcome(11), Some(Ok(_))));
    assert_eq!(
        trio.status(1).role,
        Role::Leader,
        "member 1 has not seen the new term yet"
    );
    trio.read(1, 12);
    trio.give(
        1,
        Input::Frame {
            from: MemberId(2),
            frame: question,
        },
    );
    trio.turn(1);
    trio.wire.clear();
    for late in held {
        trio.deliver(late);
    }
    assert_eq!(trio.answer(12), None, "a stale read");
}

#[test]
fn delayed_append_rejection_leaves_next_index_above_match_index() {
    let mut trio = Trio::led();
    let matched = trio.peer(1).replica.raft().raw().raft.prs().get(2).unwrap().matched;
    assert!(matched > 0);
    // Put member 2 in the probe state, in which raft-rs acts on a rejection of index `next - 1`.
    trio.ask(1, Input::Unreachable { member: MemberId(2) });
    let mut late = Message::default();
    late.set_msg_type(MessageType::MsgAppendResponse);
    (late.from, late.to, late.term) = (2, 1, trio.status(1).term);
    (late.index, late.reject, late.reject_hint, late.log_term) = (matched, true, 0, 0);
    let frame = PeerFrame::from(Body::Raft(Bytes::from(late.write_to_bytes().unwrap())));
    trio.ask(
        1,
        Input::Frame {
            from: MemberId(2),
            frame,
        },
    );
    let progress = trio.peer(1).replica.raft().raw().raft.prs().get(2).unwrap().clone();
    assert!(
        progress.next_idx > progress.matched,
        "next {} is not above {}",
        progress.next_idx,
        progress.matched
    );
}

/// Regression test: raft-rs's `batch_append` added entries to a queued empty append that had a different start index.
/// The follower then acknowledged an entry that it did not have.
#[test]
fn an_append_with_a_gap_is_not_acknowledged() {
    let mut trio = Trio::led();
    let RaftStatus { term, last_index, .. } = trio.status(2);
    let entry = |index| Entry {
        index,
        term,
        ..Entry::default()
    };
    let mut append = Message::default();
    append.set_msg_type(MessageType::MsgAppend);
    (append.from, append.to, append.term) = (1, 2, term);
    (append.index, append.log_term) = (last_index, term);
    append.set_entries(vec![entry(last_index)].into());
    let frame = PeerFrame::from(Body::Raft(Bytes::from(append.write_to_bytes().unwrap())));
    trio.ask(
        2,
        Input::Frame {
            from: MemberId(1),
            frame,
        },
    );
    let told = trio.hold(|sent| sent.is(MessageType::MsgAppendResponse));
    let most = told.iter().filter_map(Sent::raft).map(|message| message.index).max();
    assert!(
        most.is_none_or(|index| index <= last_index),
        "entry {most:?} of {last_index} is acknowledged"
    );
}

#[test]
fn up_to_date_member_is_not_probed_after_reconnect() {
    // Counts how many of 3 writes are sent to member 3 while it acknowledges none.
    let sent_after = |away_for: &[&str]| {
        let mut trio = Trio::led();
        trio.ask(1, Input::Unreachable { member: MemberId(3) });
        for value in away_for {
            trio.propose(1, put(value), 0);
        }
        for _ in 0..6 {
            trio.tick(1);
            trio.settle_if(|sent| sent.to != 3 || sent.is(MessageType::MsgHeartbeat));
        }
        let before = trio.status(1).last_index;
        for value in ["a", "b", "c"] {
            trio.propose(1, put(value), 0);
        }
        let appends = trio.hold(|sent| sent.to == 3);
        let entries = appends.iter().filter_map(Sent::raft).flat_map(|append| append.entries);
        entries.filter(|entry| entry.index > before).count()
    };
    assert_eq!(sent_after(&[]), 3);
    assert_eq!(sent_after(&["missed"]), 0, "one that lacks an entry is still probed");
}

#[test]
fn reads_wait_until_leader_commits_in_its_term() {
    let mut trio = Trio::led();
    // Member 2 wins, but its first entry reaches no follower.
    trio.elect_if(2, 1, |sent| !sent.is(MessageType::MsgAppend));
    trio.read(2, 20);
    trio.settle_if(|sent| sent.to != 1 && sent.from != 1 && !sent.is(MessageType::MsgAppend));
    assert_eq!(
        trio.answer(20),
        None,
        "answered before anything of the term is committed"
    );
    for _ in 0..6 {
        trio.tick(2);
        trio.settle();
    }
    assert_eq!(trio.answer(20), Some(Answer::Read));
}

#[test]
fn startup_raises_commit_index_to_applied_index() {
    let mut log = MemoryLog::new();
    let entry = |index| Entry {
        index,
        term: 1,
        ..Entry::default()
    };
    let hard_state = HardState {
        term: 1,
        vote: 1,
        commit: 1,
        ..HardState::default()
    };
    let group = LogWrite {
        entries: (1..=3).map(entry).collect(),
        hard_state: Some(hard_state),
    };
    log.write(&[group]);
    log.crash(0);
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    store.bootstrap(founders());
    for index in 1..=3 {
        let entry = LogEntry {
            index,
            term: 1,
            ..LogEntry::default()
        };
        store.apply(&[entry]);
    }
    let mut peer = Peer::new(1, log, store);
    drop(peer.replica.take_output());
    assert_eq!(peer.replica.status().committed, 3);
    assert_eq!(peer.replica.status().applied, 3);
}

#[test]
fn lagging_member_receives_missing_entries_in_one_message() {
    let mut trio = Trio::led();
    for waiter in 0..20 {
        trio.propose(1, put("x"), waiter);
        trio.settle_if(|sent| sent.to != 3 && sent.from != 3);
    }
    // Member 3 reconnects. Its missing entries come in one message, not one message each.
    trio.ask(1, Input::Unreachable { member: MemberId(3) });
    for _ in 0..4 {
        trio.tick(1);
        for heartbeat in trio.hold(|sent| sent.to == 3 && sent.is(MessageType::MsgHeartbeat)) {
            trio.deliver(heartbeat);
        }
        for answer in trio.hold(|sent| sent.from == 3) {
            trio.deliver(answer);
        }
        trio.settle_if(|sent| sent.to != 3 || sent.from == 3 || sent.is(MessageType::MsgAppend));
    }
    assert_eq!(trio.status(3).last_index, trio.status(1).last_index);
    let view = trio.peer(1).replica.raft().log().entries(
        2,
        12,
        limits::APPEND_BYTES_MAX,
        raft::GetEntriesContext::empty(false),
    );
    assert!(view.unwrap().len() >= 10, "a message may hold many entries");
    assert_eq!(
        trio.peer(1).replica.raft().raw().raft.max_msg_size,
        limits::APPEND_BYTES_MAX
    );
}

#[test]
fn leader_with_slow_disk_transfers_leadership() {
    let mut trio = Trio::led();
    trio.peer(1).hangs = true;
    trio.propose(1, put("slow"), 30);
    trio.settle();
    for _ in 0..40 {
        trio.tick(1);
        trio.settle();
    }
    assert_ne!(trio.status(1).role, Role::Leader);
    assert_eq!(trio.status(1).departure, Some(Departure::SlowDisk));
    assert_eq!(trio.status(1).slow_disk_departures, 1);
    assert_eq!(IDS.map(|id| trio.status(id).leader_transfers), [1; 3]);
    assert!(
        IDS.into_iter().any(|id| trio.status(id).role == Role::Leader),
        "no follower took over"
    );

    // The leader steps down even if no follower takes over.
    let mut trio = Trio::led();
    trio.peer(1).hangs = true;
    trio.propose(1, put("slow"), 31);
    for _ in 0..50 {
        trio.tick(1);
        trio.settle_if(|sent| !sent.is(MessageType::MsgTimeoutNow));
    }
    assert_ne!(trio.status(1).role, Role::Leader);
}

#[test]
fn leader_keeps_leadership_when_all_disks_hang() {
    let mut trio = Trio::led();
    let term = trio.status(1).term;
    for id in IDS {
        trio.peer(id).hangs = true;
    }
    trio.propose(1, put("slow"), 38);
    let end = trio.now + 4 * limits::SLOW_SYNC;
    while trio.now < end {
        trio.tick(1);
        trio.ask(2, Input::Tick);
        trio.ask(3, Input::Tick);
        trio.settle();
    }
    assert_eq!((trio.status(1).role, trio.status(1).term), (Role::Leader, term));
    assert_eq!(trio.outcome(38), None);
    for id in IDS {
        trio.peer(id).hangs = false;
        trio.tick(id);
    }
    trio.settle();
    assert!(matches!(trio.outcome(38), Some(Ok(_))), "{:?}", trio.answer(38));
}

#[test]
fn leader_with_slow_disk_transfers_leadership_even_right_after_check_quorum_reset() {
    let mut trio = Trio::led();
    // Move to a point between two of check-quorum's periodic resets.
    let now = trio.now;
    trio.run_until(now + 5 * limits::TICK);
    trio.peer(1).hangs = true;
    let begun_at = trio.now;
    trio.propose(1, put("slow"), 37);
    trio.settle();
    trio.run_until(begun_at + limits::SLOW_SYNC.saturating_sub(limits::TICK));
    assert_eq!(trio.status(1).role, Role::Leader);
    let progress = trio.peer(1).replica.raft().raw().raft.mut_prs();
    for id in [2, 3] {
        progress.get_mut(id).unwrap().recent_active = false;
    }
    trio.run_until(begun_at + limits::SLOW_SYNC);
    assert!([2, 3].into_iter().any(|id| trio.status(id).role == Role::Leader));
}

#[test]
fn heartbeat_responses_are_distinguished_from_other_peer_messages() {
    let frame = |kind: MessageType| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.set_term(9);
        let bytes = Bytes::from(message.write_to_bytes().expect("it is in memory"));
        PeerFrame::from(Body::Raft(bytes))
    };
    assert!(is_heartbeat_response_frame(&frame(MessageType::MsgHeartbeatResponse)));
    for other in [
        MessageType::MsgHeartbeat,
        MessageType::MsgAppendResponse,
        MessageType::MsgHup,
        MessageType::MsgReadIndexResp,
    ] {
        assert!(!is_heartbeat_response_frame(&frame(other)), "{other:?}");
    }
    assert!(!is_heartbeat_response_frame(&PeerFrame::from(Body::Ping(9))));
}

#[test]
fn idle_member_sleeps_between_heartbeats() {
    let mut trio = Trio::led();
    // A follower's election timeout is randomized, so cap the tick counts to make them comparable.
    let ticks = |trio: &mut Trio| IDS.map(|id| trio.peer(id).replica.idle_ticks().min(4));
    assert_eq!(ticks(&mut trio), [3, 4, 4]);
    trio.propose(2, put("forwarded"), 80);
    assert_eq!(ticks(&mut trio), [3, 1, 4], "a write waits for its answer");
    trio.settle();
    assert_eq!(ticks(&mut trio), [3, 4, 4]);
    let grant = Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 1 });
    trio.propose(1, Command::from(grant), 81);
    trio.settle();
    assert_eq!(ticks(&mut trio), [3, 4, 4]);
    trio.now += S.saturating_sub(2 * limits::TICK);
    let now = trio.now;
    trio.peer(1).replica.step(now, None);
    assert_eq!(trio.peer(1).replica.idle_ticks(), 1, "a lease is about to end");
    trio.ask(2, Input::Unreachable { member: MemberId(1) });
    trio.now += S;
    for _ in 0..40 {
        trio.tick(2);
    }
    assert_eq!(trio.status(2).leader, None);
    assert_eq!(trio.peer(2).replica.idle_ticks(), 1, "an election");
}

#[test]
fn follower_never_sleeps_past_its_election_timeout() {
    let mut trio = Trio::led();
    let mut silence = 0;
    while trio.status(3).role == Role::Follower {
        let planned = trio.peer(3).replica.idle_ticks();
        assert!(planned > 0 && silence < 40);
        for passed in 1..=planned {
            trio.tick(3);
            let stands = trio.status(3).role != Role::Follower;
            assert!(
                !stands || passed == planned,
                "slept past the election timeout: {passed} of {planned} ticks"
            );
        }
        silence += planned;
    }
    assert!(silence >= 15, "an election after {silence} ticks");
}

#[test]
fn follower_does_not_campaign_right_after_a_long_process_pause() {
    let mut trio = Trio::led();
    // A pause of 60 s counts as one tick, so the follower does not campaign.
    trio.now += 60 * S;
    trio.tick(2);
    assert_eq!(trio.status(2).role, Role::Follower);
    trio.tick(2);
    assert_eq!(trio.status(2).role, Role::Follower);
    assert!(
        trio.wire.iter().all(|sent| sent.raft().is_none()),
        "the follower requested votes"
    );
}

/// Returns a cluster in which member 2 forwarded its first write of the term to leader 1, and then lost the connection
/// before any response arrived. `what_arrives` selects which other frames are delivered.
fn broken(what_arrives: impl Fn(&Sent) -> bool) -> Trio {
    let mut trio = Trio::led();
    trio.propose(2, put("once"), 40);
    let is_forward = |sent: &Sent| forwarded_writes(&sent.frame) > 0;
    let forwards = trio.hold(is_forward);
    assert_eq!(forwards.len(), 1);
    for forward in forwards {
        trio.deliver(forward);
    }
    trio.settle_if(|sent| !sent.is_reply() && what_arrives(sent));
    trio.ask(2, Input::Unreachable { member: MemberId(1) });
    for _ in 0..30 {
        trio.tick(2);
    }
    assert!(
        trio.hold(is_forward).is_empty(),
        "a write that may have been executed was resent"
    );
    trio
}

#[test]
fn forwarded_write_with_lost_reply_completes_when_its_entry_commits() {
    let trio = broken(|_| true);
    assert!(matches!(trio.outcome(40), Some(Ok(_))), "{:?}", trio.answer(40));
}

/// Replaces leader 1 with member 2 while member 3 still waits for the response to a forwarded write. Member 3 knows
/// that leader 1's entries record the origins of forwarded writes.
fn succeeded(what_arrives: impl Fn(&Sent) -> bool) -> (Trio, Vec<Sent>) {
    let mut trio = Trio::led();
    trio.propose(3, put("first"), 41);
    trio.settle();
    trio.propose(3, put("once"), 42);
    let forwards = trio.hold(|sent| matches!(sent.frame.body, Some(Body::Request(_))));
    assert_eq!(forwards.len(), 1);
    if forwards.iter().all(&what_arrives) {
        trio.deliver(forwards[0].clone());
    }
    trio.settle_if(|sent| !sent.is_reply() && what_arrives(sent));
    trio.ask(3, Input::Unreachable { member: MemberId(1) });
    trio.elect(2, 1);
    (trio, forwards)
}

/// Asserts that members 2 and 3 execute the write forwarded in [`succeeded`] exactly once.
fn assert_done_without_the_former_leader(mut trio: Trio) {
    for _ in 0..8 {
        trio.tick(2);
        trio.settle_if(|sent| sent.from != 1 && sent.to != 1);
    }
    assert!(matches!(trio.outcome(42), Some(Ok(_))), "{:?}", trio.answer(42));
    assert_eq!(trio.versions()[1..], [2; 2]);
}

#[test]
fn forwarded_write_is_retried_if_dead_leader_never_received_it() {
    let (trio, _) = succeeded(|_| false);
    assert_done_without_the_former_leader(trio);
}

#[test]
fn forwarded_write_executes_once_if_leader_dies_after_replicating_it() {
    let (trio, _) = succeeded(|_| true);
    assert_done_without_the_former_leader(trio);
}

#[test]
fn reelected_leader_rejects_write_forwarded_in_earlier_term() {
    let (mut trio, forwards) = succeeded(|_| false);
    for _ in 0..8 {
        trio.tick(2);
        trio.settle();
    }
    assert!(matches!(trio.outcome(42), Some(Ok(_))), "{:?}", trio.answer(42));
    trio.elect(1, 2);
    for forward in forwards {
        trio.deliver(forward);
    }
    for _ in 0..8 {
        trio.tick(1);
        trio.settle();
    }
    assert_eq!(trio.versions(), [2; 3]);
}

#[test]
fn move_leader_fails_when_another_member_wins() {
    let mut trio = Trio::led();
    let deadline = trio.now + 100 * S;
    let (target, waiter) = (Some(2), 45);
    trio.ask(
        1,
        Input::MoveLeader {
            target: target.map(MemberId),
            waiter,
            deadline,
        },
    );
    trio.wire.clear();
    trio.elect(3, 1);
    for _ in 0..8 {
        trio.tick(3);
        trio.settle();
    }
    assert_eq!(trio.answer(waiter), Some(Answer::Failed(Error::LeaderChanged)));
}

#[test]
fn forwarded_write_rejected_by_former_leader_goes_to_next_leader() {
    let mut trio = Trio::led();
    trio.propose(3, put("moved"), 41);
    let forwards = trio.hold(|sent| matches!(sent.frame.body, Some(Body::Request(_))));
    trio.elect(2, 1);
    assert_eq!(trio.answer(41), None, "given up before the old leader could answer");
    for _ in 0..4 {
        trio.tick(2);
        trio.settle();
    }
    // The old leader knows the new one by now, and responds with `NotDone`.
    for forward in forwards {
        trio.deliver(forward);
    }
    trio.settle();
    assert!(matches!(trio.outcome(41), Some(Ok(_))), "{:?}", trio.answer(41));
}

#[test]
fn forwarded_write_without_response_does_not_block_later_writes() {
    let mut trio = Trio::led();
    for waiter in 100..100 + limits::FORWARDS_MAX as u64 {
        trio.propose(2, put("lost"), waiter);
        trio.wire.clear();
    }
    trio.propose(2, put("next"), 60);
    trio.now += limits::FORWARD_SLOT_TIMEOUT;
    trio.tick(2);
    trio.settle();
    assert!(matches!(trio.outcome(60), Some(Ok(_))));
    assert_eq!(trio.answer(100), None, "the write may still commit");
}

#[test]
fn write_forwarded_to_former_leader_does_not_block_later_writes() {
    let mut trio = Trio::led();
    for waiter in 100..100 + limits::FORWARDS_MAX as u64 {
        trio.propose(3, put("lost"), waiter);
        trio.wire.clear();
    }
    trio.elect(2, 1);
    let elected = trio.now;
    trio.propose(3, put("next"), 60);
    while trio.outcome(60).is_none() {
        assert!(
            trio.now < elected + limits::FORWARD_SLOT_TIMEOUT / 4,
            "the write is blocked by requests to the former leader"
        );
        trio.tick(2);
        trio.settle();
    }
}

#[test]
fn deposed_leader_retries_a_write_only_after_its_log_entry_is_overwritten() {
    let mut trio = Trio::led();
    trio.propose(1, put("lonely"), 70);
    trio.wire.clear();
    trio.elect(2, 1);
    trio.propose(2, put("other"), 71);
    trio.settle_if(|sent| sent.from != 1 && sent.to != 1);
    assert_eq!(trio.answer(70), None);
    // Member 1 learns of the new leader, but does not know yet whether its own entry will commit.
    trio.tick(2);
    trio.tick(2);
    trio.tick(2);
    for heartbeat in trio.hold(|sent| sent.to == 1 && sent.is(MessageType::MsgHeartbeat)) {
        trio.deliver(heartbeat);
    }
    assert_eq!(trio.status(1).leader, Some(MemberId(2)));
    assert_eq!(trio.answer(70), None, "it may still be committed");
    for _ in 0..8 {
        trio.tick(2);
        trio.settle();
    }
    assert!(matches!(trio.outcome(70), Some(Ok(_))), "{:?}", trio.answer(70));
    assert!(matches!(trio.outcome(71), Some(Ok(_))));
    assert_eq!(trio.versions(), [2; 3]);
}

#[test]
fn reconnecting_to_same_leader_is_not_a_leader_change() {
    let mut trio = Trio::led();
    let seen = trio.status(2).leader_changes;
    assert_eq!(seen, 1);
    while trio.status(2).leader.is_some() {
        trio.tick(1);
        trio.ask(2, Input::Tick);
        trio.settle_if(|sent| sent.from != 2 && sent.to != 2);
    }
    let now = trio.now;
    trio.run_until(now + 5 * limits::TICK);
    assert_eq!(trio.status(2).leader, Some(MemberId(1)));
    assert_eq!(trio.status(2).leader_changes, seen);
    trio.elect(3, 1);
    trio.settle();
    assert_eq!(trio.status(2).leader_changes, seen + 1);
}

#[test]
fn lease_renewal_waits_until_a_pending_expiry_of_that_lease_is_decided() {
    let mut trio = Trio::led();
    let grant = LeaseGrantRequest { id: 7, ttl: 2 };
    trio.propose(1, Command::from(Op::LeaseGrant(grant)), 80);
    trio.settle();
    assert!(matches!(trio.outcome(80), Some(Ok(_))));
    // The leader proposes the lease's expiry. The client renews the lease before any follower has that entry.
    let end = trio.now + 3 * S;
    let mut appends = Vec::new();
    while appends.is_empty() {
        assert!(trio.now < end, "the lease does not expire");
        trio.tick(1);
        appends = trio.hold(|sent| sent.raft().is_some_and(|message| !message.entries.is_empty()));
        trio.settle();
    }
    let deadline = trio.now + 100 * S;
    trio.ask(
        1,
        Input::LeaseRenew {
            ids: vec![7],
            waiter: 81,
            deadline,
        },
    );
    trio.settle_if(|sent| !sent.is(MessageType::MsgAppend));
    assert_eq!(
        trio.answer(81),
        None,
        "a renewal was acknowledged for an expiring lease"
    );
    // Dropping an unrelated expiry proposal must not make this lease renewable again.
    trio.peer(1).replica.leases().expiry_refused(&[]);
    for append in appends {
        trio.deliver(append);
    }
    trio.settle();
    for _ in 0..4 {
        trio.tick(1);
        trio.settle();
    }
    assert_eq!(trio.answer(81), Some(Answer::Leases(vec![0])));
}

#[test]
fn lease_expiry_proposed_by_deposed_leader_is_rejected() {
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    store.bootstrap(Membership::default());
    let entry = |index, term, op| {
        let commands = vec![Command::from(op)];
        let version = proto::COMMAND_VERSION;
        let data = CommandBatch {
            version,
            commands,
            ..CommandBatch::default()
        }
        .encode_to_vec()
        .into();
        LogEntry {
            index,
            term,
            data,
            changes_members: false,
        }
    };
    let expire = |term| Op::LeaseExpire(LeaseExpire { term, ids: vec![7] });
    store.apply(&[entry(1, 1, Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 2 }))]);
    // An expiry that was created in term 1 is appended by the leader of term 2.
    let outcomes = store.apply(&[entry(2, 2, expire(1))]);
    assert_eq!(outcomes[0].results, [Ok(Response::LeaseExpire(vec![]))]);
    assert_eq!(store.view().leases(), [7]);
    let outcomes = store.apply(&[entry(3, 2, expire(2))]);
    assert_eq!(outcomes[0].results, [Ok(Response::LeaseExpire(vec![7]))]);
}

/// Returns an encoded `MsgSnapshot` from member 1 to `to`.
fn snapshot_at(index: u64, term: u64, to: u64) -> Bytes {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    (message.from, message.to, message.term) = (1, to, term);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    metadata.mut_conf_state().voters = IDS.to_vec();
    Bytes::from(message.write_to_bytes().unwrap())
}

/// Regression test from the simulator: ignoring the first copy of a snapshot removed the files of the second copy.
#[test]
fn snapshot_ignored_for_its_stale_term_keeps_its_files_so_a_resent_copy_can_be_installed() {
    let mut trio = Trio::led();
    let term = trio.status(2).term;
    let arrives = |sent_in: u64| {
        let mut message = Message::parse_from_bytes(&snapshot_at(100, term, 2)).unwrap();
        message.term = sent_in;
        let message = Bytes::from(message.write_to_bytes().unwrap());
        Input::SnapshotArrived {
            from: MemberId(1),
            message,
        }
    };
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.from, heartbeat.to, heartbeat.term) = (1, 2, term + 1);
    let frame = PeerFrame::from(Body::Raft(Bytes::from(heartbeat.write_to_bytes().unwrap())));
    trio.give(
        2,
        Input::Frame {
            from: MemberId(1),
            frame,
        },
    );
    trio.give(2, arrives(term));
    let output = trio.peer(2).replica.take_output();
    assert!(output.install.is_none(), "the snapshot is from a stale term");
    assert!(output.discard_snapshots.is_empty());
    trio.give(2, arrives(term + 1));
    let output = trio.peer(2).replica.take_output();
    let number = output.install.expect("the resent snapshot is accepted").number;
    assert!(output.discard_snapshots.is_empty());
    let leases = Vec::new();
    trio.give(
        2,
        Input::Installed {
            number,
            index: 100,
            leases,
            members: Arc::new(founders()),
            lineage: Lineage::default(),
        },
    );
    assert!(trio.peer(2).replica.take_output().discard_snapshots.is_empty());
    // A snapshot below the commit index is discarded.
    let late = snapshot_at(7, term, 2);
    trio.give(
        2,
        Input::SnapshotArrived {
            from: MemberId(1),
            message: late,
        },
    );
    let of_no_use = EntryId { index: 7, term };
    assert_eq!(trio.peer(2).replica.take_output().discard_snapshots, [of_no_use]);
}

#[test]
fn entries_received_together_with_snapshot_survive_its_installation() {
    let mut trio = Trio::led();
    let term = trio.status(2).term;
    let message = snapshot_at(100, term, 2);
    let mut append = Message::default();
    append.set_msg_type(MessageType::MsgAppend);
    (append.from, append.to, append.term, append.index, append.log_term) = (1, 2, term, 100, term);
    append.commit = 102;
    let entry = |index| Entry {
        index,
        term,
        ..Entry::default()
    };
    append.set_entries(vec![entry(101), entry(102), entry(103)].into());
    let frame = PeerFrame::from(Body::Raft(Bytes::from(append.write_to_bytes().unwrap())));
    trio.give(
        2,
        Input::SnapshotArrived {
            from: MemberId(1),
            message,
        },
    );
    trio.give(
        2,
        Input::Frame {
            from: MemberId(1),
            frame,
        },
    );
    let output = trio.peer(2).replica.take_output();
    let install = output.install.expect("the snapshot is accepted");
    assert!(output.writes.is_empty(), "nothing is written before the installation");
    assert_eq!(install.group.entries.len(), 3);
    assert_eq!(
        trio.status(2).last_index,
        103,
        "the log view lost entries that will be persisted"
    );
    let (number, leases) = (install.number, Vec::new());
    trio.give(
        2,
        Input::Installed {
            number,
            index: 100,
            leases,
            members: Arc::new(founders()),
            lineage: Lineage::default(),
        },
    );
    let output = trio.peer(2).replica.take_output();
    assert_eq!(
        output
            .committed
            .iter()
            .map(|committed| committed.entry.index)
            .collect::<Vec<_>>(),
        [101, 102]
    );
    let told: Vec<u64> = output.frames.iter().filter_map(acknowledged).collect();
    assert_eq!(told.iter().max(), Some(&103));
}

fn acknowledged(outgoing: &Outgoing) -> Option<u64> {
    let Some(Body::Raft(bytes)) = &outgoing.frame.body else {
        return None;
    };
    let message = Message::parse_from_bytes(bytes).unwrap();
    (message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject).then_some(message.index)
}

#[test]
fn member_installing_snapshot_does_not_campaign() {
    let mut trio = Trio::led();
    let term = trio.status(2).term;
    let message = snapshot_at(100, term, 2);
    trio.give(
        2,
        Input::SnapshotArrived {
            from: MemberId(1),
            message: message.clone(),
        },
    );
    let install = trio
        .peer(2)
        .replica
        .take_output()
        .install
        .expect("the snapshot is accepted");
    // The leader dies. Member 2 must not campaign: raft-rs would look for entries replaced by the snapshot, and panic.
    for _ in 0..60 {
        trio.tick(2);
    }
    let mut now = Message::default();
    now.set_msg_type(MessageType::MsgTimeoutNow);
    (now.from, now.to, now.term) = (1, 2, term);
    let frame = PeerFrame::from(Body::Raft(Bytes::from(now.write_to_bytes().unwrap())));
    trio.ask(
        2,
        Input::Frame {
            from: MemberId(1),
            frame,
        },
    );
    assert_eq!(trio.status(2).role, Role::Follower);
    // A duplicate of the snapshot does not remove the files being installed.
    trio.give(
        2,
        Input::SnapshotArrived {
            from: MemberId(1),
            message,
        },
    );
    assert!(trio.peer(2).replica.take_output().discard_snapshots.is_empty());
    trio.wire.clear();
    let number = install.number;
    trio.give(
        2,
        Input::Installed {
            number,
            index: 100,
            leases: Vec::new(),
            members: Arc::new(founders()),
            lineage: Lineage::default(),
        },
    );
    for _ in 0..60 {
        trio.now += limits::TICK;
        trio.give(2, Input::Tick);
        drop(trio.peer(2).replica.take_output());
    }
    assert_ne!(trio.status(2).role, Role::Follower);
}

#[test]
fn forwarded_write_is_retried_if_it_could_not_be_sent() {
    let mut trio = Trio::led();
    trio.propose(2, put("later"), 90);
    let forwards = trio.hold(|sent| matches!(sent.frame.body, Some(Body::Request(_))));
    let Some(Body::Request(request)) = &forwards[0].frame.body else {
        panic!("a forward")
    };
    trio.ask(2, Input::NotForwarded { request: request.id });
    assert!(
        trio.wire.is_empty(),
        "an immediate retry would spin until the peer is reachable"
    );
    trio.tick(2);
    trio.settle();
    assert!(matches!(trio.outcome(90), Some(Ok(_))));
}

#[test]
fn replies_to_unknown_requests_are_dropped() {
    let mut trio = Trio::led();
    let accepted = proto::node::Accepted {
        index: 99,
        term: 1,
        offset: 0,
        names_origins: true,
    };
    let reply = proto::node::PeerReply {
        id: 12_345,
        body: Some(ReplyBody::Accepted(accepted)),
    };
    let frame = PeerFrame::from(Body::Reply(reply));
    trio.now += MS;
    trio.ask(
        2,
        Input::Frame {
            from: MemberId(1),
            frame,
        },
    );
    assert_eq!(trio.status(2).proposals_sent, 0);
}
