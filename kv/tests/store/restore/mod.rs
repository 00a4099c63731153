//! A restore into a running store: its result, its refusals, and members that crash or batch differently.

mod direct;
mod leases;
mod refill;
mod staged;

use bytes::Bytes;
use kv::{
    HistoryHold, LeaseChange, LogEntry, MemoryEngine, PrevKv, Response, Store, StoreOptions, View, engine::Engine,
};
use proptest::{
    prelude::Rng as _,
    test_runner::{RngAlgorithm, TestRng},
};
use proto::{
    Error, KeyRange,
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest},
    mvccpb::KeyValue,
    node::{
        Command, CommandBatch, Membership, RestoreClose, RestoreStep, command::Op, restore::Phase, restore_step::Step,
    },
};

use crate::{compressed, properties::Recorder};

const LONG_TTL: i64 = 3_600;
const LARGE_BYTES: usize = 9_000;

/// A store and its log.
struct Leader {
    store: Store<MemoryEngine>,
    log: Vec<LogEntry>,
    lease_changes: Vec<LeaseChange>,
}

fn open<E: Engine>(engine: E, options: StoreOptions) -> Store<E> {
    let mut store = Store::open(engine, options);
    store.hold_history(&HistoryHold::new(1 << 30));
    if store.is_empty() {
        store.bootstrap(Membership {
            version: proto::CLUSTER_VERSION,
            ..Membership::default()
        });
    }
    store
}

impl Leader {
    fn new() -> Self {
        Self {
            store: open(MemoryEngine::new(), StoreOptions::default()),
            log: Vec::new(),
            lease_changes: Vec::new(),
        }
    }

    fn apply_all(&mut self, ops: Vec<Op>) -> Vec<Result<Response, Error>> {
        let command = |op| Command {
            user: "root".into(),
            auth_revision: u64::MAX - 1,
            ..Command::from(op)
        };
        let entry = LogEntry {
            index: self.log.len() as u64 + 1,
            term: 1,
            data: compressed(CommandBatch {
                version: proto::COMMAND_VERSION,
                commands: ops.into_iter().map(command).collect(),
                ..CommandBatch::default()
            }),
            changes_members: false,
        };
        let outcome = self.store.apply(std::slice::from_ref(&entry)).remove(0);
        self.log.push(entry);
        self.lease_changes.extend(outcome.lease_changes);
        outcome.results
    }

    fn apply(&mut self, op: Op) -> Result<Response, Error> {
        self.apply_all(vec![op]).remove(0)
    }

    fn step(&mut self, id: u64, step: Step) -> Result<Response, Error> {
        self.apply(op(id, step))
    }

    fn phase(&self) -> Phase {
        self.store.membership().restore.as_ref().unwrap().phase()
    }

    fn close(&mut self, id: u64) {
        self.step(id, close(id - 1)).unwrap();
    }
}

fn op(id: u64, step: Step) -> Op {
    let step = Some(step);
    Op::RestoreStep(RestoreStep { id, step })
}

fn close(previous_id: u64) -> Step {
    Step::Close(RestoreClose {
        previous_id,
        ..RestoreClose::default()
    })
}

fn put(key: &str, value: impl Into<Bytes>, lease: i64) -> Op {
    Op::Put(PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        lease,
        ..PutRequest::default()
    })
}

fn delete(key: &str) -> Op {
    Op::DeleteRange(DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    })
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl: LONG_TTL + id })
}

fn with(ops: Vec<Op>) -> Leader {
    let mut leader = Leader::new();
    for op in ops {
        leader.apply(op).unwrap();
    }
    leader
}

fn range(from: &str, to: &str) -> RangeRequest {
    RangeRequest {
        key: from.to_owned().into(),
        range_end: to.to_owned().into(),
        ..RangeRequest::default()
    }
}

/// Returns all keys, with the TTL and the keys of each lease in place of its ID.
fn contents<E: Engine>(view: &View<E>) -> Vec<(KeyValue, Vec<Bytes>)> {
    let kvs = view.range(&range("\0", "\0")).unwrap().kvs.into_iter();
    kvs.map(|kv| {
        let peers = view.lease_keys(kv.lease);
        let lease = view.lease(kv.lease).map_or(0, |lease| lease.ttl);
        (KeyValue { lease, ..kv }, peers)
    })
    .collect()
}

struct Dice(TestRng);

impl Dice {
    fn new(seed: u64) -> Self {
        Self(TestRng::from_seed(
            RngAlgorithm::ChaCha,
            &[seed.to_be_bytes(); 4].concat(),
        ))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0.next_u64() as usize % end
    }

    /// Returns a write. Large values have one length, so those of two histories collide in `val`.
    fn write(&mut self, revision: i64) -> Op {
        let key = format!("{:02}", self.below(25));
        match self.below(12) {
            0 => grant(1 + self.below(3) as i64),
            1 => delete(&key),
            2 => Op::Compact(CompactionRequest {
                revision,
                physical: false,
            }),
            3..7 => put(&key, vec![self.below(256) as u8; LARGE_BYTES], 0),
            _ => put(&key, key.repeat(self.below(4)), self.below(4) as i64),
        }
    }

    fn write_some(&mut self, leader: &mut Leader) {
        for _ in 0..self.below(60) {
            // Some writes name a lease or a revision that does not exist.
            drop(leader.apply(self.write(leader.store.view().revision())));
        }
    }
}

/// Checks everything that a member derives locally.
fn assert_consistent<E: Engine>(store: &Store<E>) {
    let view = store.view();
    assert!(view.verify_rows(|| {}));
    if view.membership().recorded_custody().is_partial() {
        return assert_eq!(view.range(&range("00", "")), Err(Error::NoLeader));
    }
    for (from, to) in [("00", "12"), ("05", "20"), ("12", "99")] {
        let kvs = view.range(&range(from, to)).unwrap().kvs;
        let count = RangeRequest {
            count_only: true,
            ..range(from, to)
        };
        assert_eq!(view.range(&count).unwrap().count, kvs.len() as i64);
    }
    let all = KeyRange::new("\0".into(), "\0".into());
    let events = view.events(&all, view.compact_revision().max(1), usize::MAX, PrevKv::With);
    assert!(events.is_ok());
}

/// Applies the leader's log to a member that batches it differently, and that crashes after any write.
fn assert_members_agree(leader: &Leader, dice: &mut Dice, seed: u64) {
    let options = StoreOptions {
        write_bytes_max: 300,
        ..StoreOptions::default().shrunk(seed)
    };
    let recorder = Recorder::default();
    let mut member = open(recorder.clone(), options);
    let mut rest = &leader.log[..];
    while !rest.is_empty() {
        let batch = rest.split_off(..rest.len().min(1 + dice.below(12))).unwrap();
        member.apply(batch);
        if dice.below(3) == 0 {
            member.flush();
        }
        assert_consistent(&member);
    }
    assert_eq!(member.state_hash(), leader.store.state_hash(), "seed {seed}");
    let images = std::mem::take(&mut *recorder.images.lock().unwrap());
    for image in images {
        let mut member = open(image, options);
        assert_consistent(&member);
        if member.membership().unfinished_restore().is_none() && dice.below(10) > 0 {
            continue;
        }
        member.apply(&leader.log[member.applied().index as usize..]);
        while member.sweep() {}
        assert_consistent(&member);
        assert_eq!(member.state_hash(), leader.store.state_hash(), "seed {seed}");
        assert_eq!(contents(&member.view()), contents(&leader.store.view()), "seed {seed}");
    }
}
