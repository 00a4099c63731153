//! Property tests that compare the store with a naive model: responses, historical reads, counts, events, hashes,
//! crashes.

#![allow(clippy::disallowed_types, reason = "a test may inspect state that is in use")]

mod generations;
mod held;
mod model;
mod prefixes;
mod restores;

use crate::{compressed, entry};
use bytes::Bytes;
use kv::{
    LeaseChange, LogEntry, MemoryEngine, PrevKv, Response, RocksEngine, RocksOptions, Store, StoreOptions,
    backup::{Export, Gap, Import, Status},
    bolt::Reader,
    engine::{Batch, Engine, Family, ObsoleteFiles, Rows},
};
use model::{Model, header};
use proptest::{collection::vec, option, prelude::*, sample::select};
use prost::{Message, encoding::decode_varint};
use proto::{
    CLUSTER_VERSION, COMMAND_VERSION, Error, FOLLOWS_FROM, KeyRange, ReplicatedTxn,
    etcdserverpb::{
        CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
        RangeRequest, RequestOp, TxnRequest, compare::TargetUnion, request_op::Request,
    },
    node::{Command, CommandBatch, Follow, LeaseExpire, Membership, Place, RaiseRevision, command::Op},
};
use std::{
    path::Path,
    sync::{Arc, Mutex},
};

/// A generated command. A compaction gives its revision relative to the model's latest revision, so that most
/// compactions are valid.
#[derive(Clone, Debug)]
enum Step {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Grant(i64),
    Revoke(i64),
    Expire(Vec<i64>, bool),
    Checkpoint(Vec<i64>, u64),
    Compact(i64),
    Raise(i64),
}

fn key() -> impl Strategy<Value = Bytes> {
    select(vec!["a", "b", "bb", "c", "d", "e", "f\0", "g"]).prop_map(Bytes::from)
}

fn end() -> impl Strategy<Value = Bytes> {
    select(vec!["", "", "\0", "b", "c", "e", "z"]).prop_map(Bytes::from)
}

/// Repeats about 5% of the generated values until they are large enough to be compressed.
fn enlarged(value: String) -> Bytes {
    if value.starts_with("zz") {
        value.repeat(9_000 / value.len()).into()
    } else {
        value.into()
    }
}

fn put() -> impl Strategy<Value = PutRequest> {
    let flags = prop_oneof![8 => Just((false, false)), 1 => Just((true, false)), 1 => Just((false, true))];
    (
        key(),
        "[xyz]{0,3}",
        select(vec![0, 0, 0, 1, 2, 3]),
        any::<bool>(),
        flags,
    )
        .prop_map(
            |(key, value, lease, prev_kv, (ignore_value, ignore_lease))| PutRequest {
                key,
                value: if ignore_value { Bytes::new() } else { enlarged(value) },
                lease: if ignore_lease { 0 } else { lease },
                prev_kv,
                ignore_value,
                ignore_lease,
            },
        )
}

fn delete() -> impl Strategy<Value = DeleteRangeRequest> {
    (key(), end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| DeleteRangeRequest {
        key,
        range_end,
        prev_kv,
    })
}

fn range() -> impl Strategy<Value = RangeRequest> {
    let bound = || prop_oneof![6 => Just(0_i64), 1 => 1..20_i64];
    (
        (
            prop_oneof![key(), Just(Bytes::from("\0"))],
            end(),
            0..6_i64,
            prop_oneof![2 => Just(0), 3 => -3..30_i64],
        ),
        (
            0..3_i32,
            0..5_i32,
            any::<bool>(),
            prop_oneof![4 => Just(false), 1 => Just(true)],
        ),
        (bound(), bound(), bound(), bound()),
    )
        .prop_map(
            |((key, range_end, limit, revision), (order, target, keys_only, count_only), bounds)| RangeRequest {
                key,
                range_end,
                limit,
                revision,
                sort_order: order,
                sort_target: target,
                keys_only,
                count_only,
                serializable: false,
                min_mod_revision: bounds.0,
                max_mod_revision: bounds.1,
                min_create_revision: bounds.2,
                max_create_revision: bounds.3,
            },
        )
}

fn compare() -> impl Strategy<Value = Compare> {
    let union = prop_oneof![
        (0..4_i64).prop_map(TargetUnion::Version),
        (0..12_i64).prop_map(TargetUnion::CreateRevision),
        (0..12_i64).prop_map(TargetUnion::ModRevision),
        (0..4_i64).prop_map(TargetUnion::Lease),
        "[xyz]{0,2}".prop_map(|value| TargetUnion::Value(enlarged(value))),
    ];
    (0..4_i32, 0..5_i32, key(), end(), option::of(union)).prop_map(|(result, target, key, range_end, target_union)| {
        Compare {
            result,
            target,
            key,
            range_end,
            target_union,
        }
    })
}

fn txn() -> impl Strategy<Value = TxnRequest> {
    let leaf = prop_oneof![
        3 => put().prop_map(Request::RequestPut),
        2 => delete().prop_map(Request::RequestDeleteRange),
        3 => range().prop_map(Request::RequestRange),
    ]
    .prop_map(|request| RequestOp { request: Some(request) });
    let build = |op: BoxedStrategy<RequestOp>| {
        let parts = (vec(compare(), 0..3), vec(op.clone(), 0..4), vec(op, 0..4));
        parts.prop_map(|(compare, success, failure)| TxnRequest {
            compare,
            success,
            failure,
        })
    };
    let op = leaf.prop_recursive(2, 8, 3, move |op| {
        build(op.boxed()).prop_map(|txn| RequestOp {
            request: Some(Request::RequestTxn(txn)),
        })
    });
    build(op.boxed())
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => put().prop_map(Step::Put),
        4 => delete().prop_map(Step::Delete),
        8 => txn().prop_map(Step::Txn),
        2 => (1..4_i64).prop_map(Step::Grant),
        1 => (1..4_i64).prop_map(Step::Revoke),
        1 => (vec(1..4_i64, 1..3), any::<bool>()).prop_map(|(ids, current)| Step::Expire(ids, current)),
        1 => (vec(1..4_i64, 0..3), 0..9_u64).prop_map(|(ids, clock_ms)| Step::Checkpoint(ids, clock_ms)),
        1 => (-2..8_i64).prop_map(Step::Compact),
    ]
}

/// Adds raises of the revision, across which no copy of the store can follow.
fn step_or_raise() -> impl Strategy<Value = Step> {
    prop_oneof![30 => step(), 1 => (1..5_i64).prop_map(Step::Raise)]
}

fn command(step: &Step, model: &Model) -> Command {
    let op = match step {
        Step::Put(put) => Op::Put(put.clone()),
        Step::Delete(delete) => Op::DeleteRange(delete.clone()),
        Step::Txn(txn) => Op::Txn(ReplicatedTxn::new(txn.clone()).unwrap()),
        Step::Grant(id) => Op::LeaseGrant(LeaseGrantRequest { ttl: 10 + id, id: *id }),
        Step::Revoke(id) => Op::LeaseRevoke(LeaseRevokeRequest { id: *id }),
        Step::Expire(ids, current) => Op::LeaseExpire(LeaseExpire {
            term: if *current { 7 } else { 6 },
            ids: ids.clone(),
        }),
        Step::Checkpoint(ids, clock_ms) => Op::CheckpointLeases(proto::node::CheckpointLeases {
            clock_ms: *clock_ms,
            start_ms: clock_ms + 5,
            ids: ids.clone(),
        }),
        Step::Compact(ago) => Op::Compact(CompactionRequest {
            revision: model.revision() - ago,
            physical: false,
        }),
        Step::Raise(amount) => Op::RaiseRevision(RaiseRevision {
            amount: *amount,
            cause: None,
        }),
    };
    Command::from(op)
}

/// Applies `step` to the model and returns the response that the store must give.
fn expected(step: &Step, model: &mut Model) -> Result<Response, Error> {
    Ok(match step {
        Step::Put(put) => Response::Put(model.put(put)?),
        Step::Delete(delete) => Response::DeleteRange(model.delete(delete)?),
        Step::Txn(txn) => Response::Txn(model.txn(txn)?),
        Step::Grant(id) => {
            model.grant(*id)?;
            let header = header(model.revision());
            Response::LeaseGrant(proto::etcdserverpb::LeaseGrantResponse {
                header,
                id: *id,
                ttl: 10 + id,
                error: String::new(),
            })
        }
        Step::Revoke(id) => {
            let header = header(model.revoke(*id)?);
            Response::LeaseRevoke(proto::etcdserverpb::LeaseRevokeResponse { header })
        }
        Step::Expire(ids, current) => {
            let ended = ids.iter().filter(|id| *current && model.revoke(**id).is_ok());
            Response::LeaseExpire(ended.copied().collect())
        }
        Step::Checkpoint(..) => Response::CheckpointLeases,
        Step::Raise(amount) => {
            model.raise(*amount as usize);
            Response::RaiseRevision(model.revision())
        }
        Step::Compact(ago) => {
            let header = header(model.compact(model.revision() - ago)?);
            Response::Compact(proto::etcdserverpb::CompactionResponse { header })
        }
    })
}

type Results = Vec<Result<Response, Error>>;

/// Groups `steps` into log entries. Returns the entries, their expected responses and the final model.
fn script(steps: &[Step], sizes: &[usize]) -> (Vec<LogEntry>, Vec<Results>, Model) {
    let mut model = Model::new();
    let (mut entries, mut answers) = (vec![], vec![]);
    let mut steps = steps.iter();
    for size in sizes.iter().cycle() {
        let mut batch = CommandBatch {
            version: COMMAND_VERSION,
            commands: vec![],
            ..CommandBatch::default()
        };
        let mut results = vec![];
        for step in steps.by_ref().take(*size) {
            batch.commands.push(command(step, &model));
            results.push(expected(step, &mut model));
        }
        if results.is_empty() {
            return (entries, answers, model);
        }
        let index = entries.len() as u64 + 1;
        entries.push(LogEntry {
            index,
            term: 7,
            data: compressed(batch),
            changes_members: false,
        });
        answers.push(results);
    }
    unreachable!("sizes are not empty")
}

fn start<E: Engine>(engine: E, options: StoreOptions) -> Store<E> {
    let mut store = Store::open(engine, options);
    if store.is_empty() {
        store.bootstrap(Membership {
            cluster_id: 5,
            version: CLUSTER_VERSION,
            ..Default::default()
        });
    }
    store
}

/// Opens a store after a crash or a restore, flushes it and opens it again, which reads what the recovery has saved.
fn recover(engine: MemoryEngine, options: StoreOptions) -> Store<MemoryEngine> {
    let mut store = start(engine, options);
    store.flush();
    // The next open would rebuild a wrong index without a trace.
    assert_eq!(
        saved_count(store.engine()),
        store.view().keys_total(),
        "keys in the saved count index"
    );
    let reopened = start(store.engine().crash(), options);
    assert_eq!(reopened.state_hash(), store.state_hash());
    reopened
}

fn saved_count(engine: &MemoryEngine) -> u64 {
    let mut keys = 0;
    for (_, mut block) in engine.snapshot().scan(Family::Meta, b"f", Some(b"g")) {
        while let Ok(boundary_bytes) = decode_varint(&mut block) {
            block = block.slice(boundary_bytes as usize..);
            keys += decode_varint(&mut block).unwrap();
        }
    }
    keys
}

fn assert_reads<E: Engine>(store: &Store<E>, model: &Model, ranges: &[RangeRequest]) {
    let view = store.view();
    assert_eq!(view.revision(), model.revision());
    assert_eq!(view.compact_revision(), model.compact);
    assert_eq!(view.keys_total(), model.latest().len() as u64);
    assert_eq!(view.leases_total(), model.leases.len());
    assert_eq!(view.leases(), model.leases.iter().copied().collect::<Vec<_>>());
    for lease in &model.leases {
        let attached: Vec<_> = model
            .latest()
            .values()
            .filter(|kv| kv.lease == *lease)
            .map(|kv| kv.key.clone())
            .collect();
        assert_eq!(view.lease_keys(*lease), attached);
    }
    assert_eq!(view.hash_kv(0).unwrap(), view.hash_kv_maintained());
    assert!(view.verify_rows(|| {}));
    for request in ranges {
        let wanted = model.range(request);
        assert_eq!(view.range(request), wanted, "{request:?}");
        assert_eq!(
            view.range_encoded(request, &mut |_| Ok(())).map(decoded),
            wanted,
            "{request:?}"
        );
        if let Some(cached) = view.range_cached(request) {
            assert_eq!(cached, wanted, "{request:?}");
        }
        if let Ok(page) = &wanted
            && page.more
            && let Some(last) = page.kvs.last()
        {
            let next = RangeRequest {
                key: [&last.key[..], &[0]].concat().into(),
                revision: if request.revision > 0 {
                    request.revision
                } else {
                    model.revision()
                },
                ..request.clone()
            };
            assert_eq!(view.range(&next), model.range(&next), "{next:?}");
        }
        let plain = RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            limit: request.limit,
            revision: request.revision,
            keys_only: request.keys_only,
            count_only: request.count_only,
            ..Default::default()
        };
        let wanted = model.range(&plain);
        match view.range_chunks(plain) {
            Err(error) => assert_eq!(Err(error), wanted),
            Ok(mut chunks) => {
                let mut merged = proto::etcdserverpb::RangeResponse::default();
                while let Some(chunk) = chunks.next_chunk(3) {
                    let chunk = chunk.unwrap();
                    assert!(merged.header.is_none(), "only the last has a header");
                    merged.kvs.extend(chunk.kvs);
                    (merged.header, merged.count, merged.more) = (chunk.header, chunk.count, chunk.more);
                }
                assert_eq!(Ok(merged), wanted);
            }
        }
    }
    assert_events(store, model, ranges);
}

fn assert_events<E: Engine>(store: &Store<E>, model: &Model, ranges: &[RangeRequest]) {
    let view = store.view();
    for request in ranges {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let from = request.revision.clamp(0, model.revision() + 1);
        if from < model.compact {
            assert_eq!(
                view.events(&range, from, 10, PrevKv::With)
                    .unwrap_err()
                    .compact_revision,
                model.compact
            );
            continue;
        }
        let (mut next, mut events) = (from, vec![]);
        while next <= model.revision() {
            let page = view.events(&range, next, 400, PrevKv::With).unwrap();
            if let Some(in_memory) = view.events_in_memory(&range, next, 400, PrevKv::With) {
                let in_memory = in_memory.unwrap();
                assert_eq!(in_memory.events, page.events);
                assert_eq!(in_memory.next_revision, page.next_revision);
            }
            assert!(page.next_revision > next);
            assert!(
                page.events
                    .iter()
                    .all(|event| (next..page.next_revision).contains(&event.revision))
            );
            next = page.next_revision;
            events.extend(page.events.iter().map(|event| event.to_proto(PrevKv::With)));
        }
        assert_eq!(events, model.events_from(&range, from), "from {from} in {range:?}");
    }
}

/// An engine that flushes after every write and records the state that a crash would leave.
#[derive(Clone, Default)]
pub struct Recorder {
    inner: MemoryEngine,
    pub images: Arc<Mutex<Vec<MemoryEngine>>>,
}

impl Engine for Recorder {
    type Snapshot = <MemoryEngine as Engine>::Snapshot;

    fn snapshot(&self) -> Self::Snapshot {
        self.inner.snapshot()
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.inner.get(family, key)
    }

    fn multi_get(&self, family: Family, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.inner.multi_get(family, keys)
    }

    fn write(&self, batch: &Batch) {
        self.inner.write(batch);
        self.inner.flush();
        self.images.lock().unwrap().push(self.inner.crash());
    }

    fn flush(&self) {
        self.inner.flush();
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.inner.get_persisted(family, key)
    }

    fn prepare_reclaim(&self, family: Family, last: &[u8]) {
        self.inner.prepare_reclaim(family, last);
    }

    fn reclaim(&self, family: Family, last: &[u8]) -> ObsoleteFiles {
        self.inner.reclaim(family, last)
    }

    fn checkpoint(&self, directory: &Path) -> Result<(), String> {
        self.inner.checkpoint(directory)
    }

    fn disk_bytes(&self) -> u64 {
        self.inner.disk_bytes()
    }
}

fn options(
    event_cache_bytes: usize,
    reference_window_bytes: usize,
    write_bytes_max: usize,
    out_of_line_bytes_min: usize,
) -> StoreOptions {
    StoreOptions {
        event_cache_bytes,
        reference_window_bytes,
        // Small enough to cause evictions.
        cached_keys: 4,
        growth_max: 2,
        read_buffer_bytes: 1 << 20,
        response_bytes_max: usize::MAX,
        write_bytes_max,
        out_of_line_bytes_min,
        ..StoreOptions::default()
    }
}

/// Returns a configuration with a fixed seed, so every run tests the same cases. Set `PROPTEST_RNG_SEED` to test other
/// cases.
fn seeded(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        // This seed covers a rare case: one revision puts and deletes the same key, and is then the compaction
        // revision.
        rng_seed: proptest::test_runner::RngSeed::Fixed(109),
        ..ProptestConfig::default()
    }
}

/// Generates values of `reference_window_bytes` that let an event reference no, a few, or all earlier events.
fn reach() -> impl Strategy<Value = usize> {
    select(vec![0, 150, 1 << 20])
}

/// Generates thresholds that store all, some or no values out of line.
fn large() -> impl Strategy<Value = usize> {
    select(vec![0, 2, usize::MAX])
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn responses_match_the_model(
        steps in vec(step_or_raise(), 1..60),
        sizes in vec(1..5_usize, 1..4),
        per_apply in 1..4_usize,
        ring in select(vec![0, 600, 5_000, 1 << 20]),
        reach in reach(),
        piece in select(vec![100, 2_000, 1 << 20]),
        large in large(),
        seed in any::<u64>(),
        ranges in vec(range(), 30),
    ) {
        let (entries, answers, model) = script(&steps, &sizes);
        let engine = MemoryEngine::new();
        let mut store = start(engine.clone(), options(ring, reach, piece, large).shrunk(seed));
        let mut outcomes = vec![];
        for chunk in entries.chunks(per_apply) {
            outcomes.extend(store.apply_and_respond(chunk, |_| 0..));
            prop_assert_eq!(store.view().hash_kv(0).unwrap(), store.view().hash_kv_maintained());
        }
        for ((outcome, entry), wanted) in outcomes.iter().zip(&entries).zip(answers) {
            prop_assert_eq!(outcome.index, entry.index);
            prop_assert_eq!(&outcome.results, &wanted);
        }
        let mut follower = start(MemoryEngine::new(), options(ring, reach, piece, large).shrunk(!seed));
        for (silent, outcome) in follower.apply(&entries).iter().zip(&outcomes) {
            prop_assert_eq!((silent.response_bytes, silent.tally), (0, outcome.tally));
        }
        prop_assert_eq!(follower.state_hash(), store.state_hash());
        assert_reads(&store, &model, &ranges);
        store.flush();
        prop_assert_eq!(store.flushed(), store.applied());
        let reopened = recover(engine.crash(), options(ring, reach, piece, large).shrunk(!seed));
        prop_assert_eq!(reopened.state_hash(), store.state_hash());
        assert_reads(&reopened, &model, &ranges);
    }

    #[test]
    fn replay_recovers_from_a_crash_at_any_write(
        steps in vec(step_or_raise(), 1..25),
        sizes in vec(1..4_usize, 1..3),
        flush_every in 1..9_usize,
        reach in reach(),
        large in large(),
        seed in any::<u64>(),
        ranges in vec(range(), 10),
    ) {
        let (entries, _, model) = script(&steps, &sizes);
        let recorder = Recorder { inner: MemoryEngine::new(), images: Arc::default() };
        let mut store = start(recorder.clone(), options(1000, reach, 300, large).shrunk(seed));
        for chunk in entries.chunks(2) {
            store.apply(chunk);
            if (chunk[0].index as usize).is_multiple_of(flush_every) {
                store.flush();
            }
        }
        let images = std::mem::take(&mut *recorder.images.lock().unwrap());
        for image in images {
            let mut replayed = recover(image, options(1 << 20, reach, 1 << 20, large).shrunk(!seed));
            let from = replayed.applied().index as usize;
            replayed.apply(&entries[from..]);
            prop_assert_eq!(replayed.state_hash(), store.state_hash());
            assert_reads(&replayed, &model, &ranges);
        }
    }

    #[test]
    fn later_writes_do_not_change_an_old_view(steps in vec(step_or_raise(), 2..40), ranges in vec(range(), 20), ring in select(vec![0, 1 << 20]), reach in reach(), large in large(), seed in any::<u64>()) {
        let half = steps.len() / 2;
        let (_, _, model) = script(&steps[..half], &[1]);
        let (entries, _, _) = script(&steps, &[1]);
        let mut store = start(MemoryEngine::new(), options(ring, reach, 1 << 20, large).shrunk(seed));
        store.apply(&entries[..half]);
        let view = store.view();
        for entry in &entries[half..] {
            store.apply(std::slice::from_ref(entry));
        }
        for request in &ranges {
            prop_assert_eq!(view.range(request), model.range(request));
            prop_assert_eq!(view.range_encoded(request, &mut |_| Ok(())).map(decoded), model.range(request));
        }
        prop_assert_eq!(view.hash_kv(0).unwrap(), view.hash_kv_maintained());
    }

    #[test]
    fn restored_backup_matches_the_model_and_accepts_writes(
        steps in vec(step_or_raise(), 0..40),
        later in vec(step(), 0..20),
        bump in select(vec![0_usize, 0, 5]),
        seed in any::<u64>(),
        on_disk in proptest::bool::weighted(0.05),
        ranges in vec(range(), 10),
    ) {
        let (entries, _, mut model) = script(&steps, &[3]);
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("kv");
        let backup = directory.path().join("backup");
        if on_disk {
            let engine = RocksEngine::open(&place, &RocksOptions::default()).unwrap();
            save(engine, &entries, seed, &backup);
        } else {
            save(MemoryEngine::new(), &entries, seed, &backup);
        }
        let engine = MemoryEngine::new();
        let members = |_| Membership { cluster_id: 5, ..Default::default() };
        let file = Reader::open(&backup, std::fs::metadata(&backup).unwrap().len()).unwrap();
        let status = Status::read(&file, |_| {}).unwrap();
        prop_assert_eq!(status.total_keys, model.latest().len());
        let made = Import { bump_revision: bump as i64, ..Import::default() }.run_with(&engine, &options(0, 0, 0, 2).shrunk(seed), &file, members, |_| {}).unwrap();
        model.raise(bump);
        prop_assert_eq!((made.revision, made.keys), (model.revision(), model.latest().len() as i64));
        let mut restored = recover(engine.crash(), options(1000, 1000, 1000, 2).shrunk(seed));
        assert_reads(&restored, &model, &ranges);
        for (index, step) in later.iter().enumerate() {
            let batch = CommandBatch { version: COMMAND_VERSION, commands: vec![command(step, &model)], ..CommandBatch::default() };
            let entry = LogEntry { index: index as u64 + 1, term: 7, data: compressed(batch), changes_members: false };
            let outcome = restored.apply_and_respond(&[entry], |_| [0]).remove(0);
            prop_assert_eq!(outcome.results, vec![expected(step, &mut model)]);
        }
        assert_reads(&restored, &model, &ranges);
    }
}

/// Applies entries and writes a backup of the resulting state.
fn save<E: Engine>(engine: E, entries: &[LogEntry], seed: u64, to: &Path) {
    let mut store = start(engine, options(1000, 1000, 1000, 2).shrunk(seed));
    store.apply(entries);
    export(&store, to);
}

pub fn export<E: Engine>(store: &Store<E>, to: &Path) -> Place {
    let directory = to.parent().unwrap();
    let export = Export::begin(|| store.view(), directory, &mut |_| Ok(())).unwrap();
    let (bytes, place) = (export.file_bytes(), export.place());
    export
        .write(std::fs::File::create(to).unwrap(), &mut |_| Ok(()))
        .unwrap();
    assert_eq!(std::fs::metadata(to).unwrap().len(), bytes);
    place
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn standby_store_matches_its_source_even_if_changes_are_delivered_twice(
        steps in vec(step(), 1..60),
        sizes in vec(1..5_usize, 1..4),
        again in 0..4_usize,
        piece in select(vec![100, 1 << 20]),
        large in large(),
        seed in any::<u64>(),
    ) {
        let (entries, _, _) = script(&steps, &sizes);
        let open = |engine| Store::open(engine, options(1000, 1000, piece, large).shrunk(seed));
        let (mut source, mut follower) = (start(MemoryEngine::new(), StoreOptions::default()), open(MemoryEngine::new()));
        follower.bootstrap(Membership { cluster_id: 6, version: [FOLLOWS_FROM, CLUSTER_VERSION][again % 2], follows: true, ..Default::default() });
        let mut sent = Vec::new();
        for entry in &entries {
            let place = source.view().place();
            source.apply(std::slice::from_ref(entry));
            // Stop if the entry compacted its own revisions, because its changes can then no longer be read.
            let Ok(changes) = source.view().changes_after(&place, usize::MAX) else { break };
            let known = sent.len();
            sent.extend(changes);
            // The second request simulates a delayed duplicate.
            let requests = [&sent[known.saturating_sub(again)..], &sent[..known / 2]];
            let commands = requests.map(|entries| Op::Follow(Follow { entries: entries.to_vec(), ..Follow::default() }).into());
            let batch = CommandBatch { version: COMMAND_VERSION, commands: commands.to_vec(), time_ms: 1, ..CommandBatch::default() };
            follower.apply(&[LogEntry { data: compressed(batch), ..entry.clone() }]);
            if entry.index % 3 == 0 {
                follower.flush();
                follower = open(follower.engine().crash());
            }
            let (ours, theirs) = (source.view(), follower.view());
            let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
            prop_assert_eq!(theirs.range(&all), ours.range(&all));
            prop_assert_eq!(theirs.leases(), ours.leases());
            assert!(theirs.verify_rows(|| {}));
        }
    }

    #[test]
    fn backup_and_archived_changes_restore_the_state(
        steps in vec(step(), 1..60),
        sizes in vec(1..5_usize, 1..4),
        cut in 0..20_usize,
        back in select(vec![0_i64, 0, 1, 2, 5]),
        page_bytes in select(vec![1_usize, 200, 1 << 20]),
        large in large(),
        seed in any::<u64>(),
    ) {
        let (entries, _, _) = script(&steps, &sizes);
        let (before, behind) = entries.split_at(cut.min(entries.len()));
        let mut store = start(MemoryEngine::new(), options(1000, 1000, 300, large).shrunk(seed));
        store.apply(before);
        let directory = tempfile::tempdir().unwrap();
        let backup = directory.path().join("backup");
        let mut place = export(&store, &backup);
        let last = store.view().revision();
        for entry in behind {
            store.apply(std::slice::from_ref(entry));
        }
        let (view, mut changes) = (store.view(), Vec::new());
        loop {
            match view.changes_after(&place, page_bytes) {
                Ok(page) if page.is_empty() => break,
                Ok(page) => {
                    place = page.last().unwrap().place.unwrap();
                    let last = page.last().unwrap();
 prop_assert_eq!(view.journal_at(last.place.unwrap()), Ok(last.journal.clone()));
                    changes.extend(page);
                }
                Err(Gap) => {
                    prop_assert!(view.compact_revision() > place.revision, "nothing else explains a gap");
                    return Ok(());
                }
            }
        }
        let last = last.max(view.revision() - back);
        let engine = MemoryEngine::new();
        let members = |_| Membership { cluster_id: 5, version: CLUSTER_VERSION, ..Default::default() };
        let file = Reader::open(&backup, std::fs::metadata(&backup).unwrap().len()).unwrap();
        Import::default().run_with(&engine, &options(0, 0, 0, large).shrunk(seed), &file, members, |_| {}).unwrap();
        let mut made = start(engine.clone(), options(1000, 1000, 300, large).shrunk(seed));
        for page in changes.chunks(3) {
            made.replay(page, last).unwrap();
        }
        made.finish_restore(0, members);
        let made = recover(engine.crash(), options(1000, 1000, 300, large).shrunk(seed)).view();
        prop_assert_eq!(made.revision(), last);
        assert!(made.verify_rows(|| {}));
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), revision: last, ..Default::default() };
        prop_assert_eq!(made.range(&all).unwrap().kvs, view.range(&all).unwrap().kvs);
        prop_assert_eq!(made.changes_after(&made.place(), 1), Ok(vec![]), "its own archive can begin here");
        if back == 0 {
            prop_assert_eq!(made.leases(), view.leases());
            for lease in view.leases() {
                prop_assert_eq!(made.lease_keys(lease), view.lease_keys(lease));
            }
        }
    }
}

proptest! {
    #![proptest_config(seeded(20))]

    #[test]
    fn rocksdb_responses_match_the_model(steps in vec(step_or_raise(), 1..80), ranges in vec(range(), 30), piece in select(vec![100, 1 << 20]), reach in reach(), large in large(), seed in any::<u64>()) {
        let directory = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(&directory.path().join("kv"), &RocksOptions { block_cache_bytes: 8 << 20, background_jobs: 1, ..RocksOptions::default() });
        let (entries, answers, model) = script(&steps, &[2]);
        let mut store = start(open().unwrap(), options(0, reach, piece, large).shrunk(seed));
        let mut outcomes = vec![];
        for chunk in entries.chunks(3) {
            outcomes.extend(store.apply_and_respond(chunk, |_| 0..));
            if chunk[0].index % 4 == 0 {
                store.flush();
            }
        }
        let results: Vec<_> = outcomes.into_iter().map(|outcome| outcome.results).collect();
        prop_assert_eq!(results, answers);
        assert_reads(&store, &model, &ranges);
        store.flush();
        prop_assert_eq!(store.flushed(), store.applied());
        let hash = store.state_hash();
        drop(store);
        let reopened = start(open().unwrap(), options(0, reach, piece, large).shrunk(seed));
        prop_assert_eq!(reopened.state_hash(), hash);
        assert_reads(&reopened, &model, &ranges);
    }
}

/// A read from an old view returns correct data or `Compacted`, whether or not the compacted files are gone yet.
#[test]
fn old_view_returns_correct_data_or_compacted_error_after_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(&directory.path().join("kv"), &RocksOptions::default()).unwrap();
    let mut store = start(engine, options(0, 0, 1 << 20, 1));
    let put = |value: u64| {
        Op::Put(PutRequest {
            key: numbered(value % 100),
            value: numbered(value),
            ..Default::default()
        })
    };
    for index in 1..=50 {
        store.apply(&[entry(index, (0..100).map(|number| put(index * 100 + number)).collect())]);
    }
    let view = store.view();
    let all = |revision| RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..Default::default()
    };
    assert_eq!(view.range(&all(200)).unwrap().kvs.len(), 100);
    store.flush();
    store.apply(&[entry(
        51,
        vec![Op::Compact(CompactionRequest {
            revision: 4_000,
            physical: false,
        })],
    )]);
    store.flush();
    match view.range(&all(200)) {
        Ok(reply) => assert_eq!(reply.kvs.len(), 100),
        Err(error) => assert_eq!(error, Error::Compacted),
    }
    let range = KeyRange::From("\0".into());
    assert_eq!(
        view.events(&range, 200, 10, PrevKv::With).unwrap_err().compact_revision,
        4_000
    );
    assert_eq!(
        view.range_chunks(all(200)).unwrap().next_chunk(10).unwrap(),
        Err(Error::Compacted)
    );
    assert_eq!(store.view().range(&all(4_000)).unwrap().kvs.len(), 100);
    assert_eq!(
        store.view().events(&range, 4_000, 1, PrevKv::With).unwrap().events[0].revision,
        4_000
    );
}

/// A cached event holds only a reference to its previous value. If the referenced event is not in memory, a read with
/// `prev_kv` needs the disk.
#[test]
fn memory_only_event_read_returns_none_if_prev_kv_is_only_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(&directory.path().join("kv"), &RocksOptions::default()).unwrap();
    let mut store = start(
        engine,
        StoreOptions {
            // The event cache has space for only one event.
            event_cache_bytes: 100,
            ..StoreOptions::default()
        },
    );
    for (index, value) in [(1, "old"), (2, "new")] {
        let put = PutRequest {
            key: "k".into(),
            value: value.into(),
            ..Default::default()
        };
        store.apply(&[entry(index, vec![Op::Put(put)])]);
    }
    let range = KeyRange::Key("k".into());
    let in_memory = |store: &Store<RocksEngine>, prev_kv| {
        let page = store.view().events_in_memory(&range, 3, 1000, prev_kv)?.unwrap();
        let [event] = &page.events[..] else {
            panic!("one event was expected: {page:?}")
        };
        Some(event.prev.as_ref().map(|prev| prev.value.clone()))
    };
    let old = Some(Some(Bytes::from("old")));
    assert_eq!(in_memory(&store, PrevKv::With), old);
    store.flush();
    assert_eq!(in_memory(&store, PrevKv::Without), Some(None));
    assert_eq!(in_memory(&store, PrevKv::With), None);
    let page = store.view().events(&range, 3, 1000, PrevKv::With).unwrap();
    assert_eq!(page.events[0].prev.as_ref().unwrap().value, "old");
    assert_eq!(in_memory(&store, PrevKv::With), old, "it was read a moment ago");
}

fn numbered(number: u64) -> Bytes {
    format!("{number:06}").into()
}

/// Uses enough keys to create, split and merge count-index boundaries, and compares counts with a plain set.
#[test]
fn range_counts_stay_exact_when_the_count_index_is_split_or_merged() {
    let engine = MemoryEngine::new();
    let mut store = start(engine.clone(), options(1 << 20, 100_000, 100_000, 1));
    let mut live = std::collections::BTreeSet::new();
    let mut history = vec![];
    let mut random = 1_u64;
    let mut next = |below: u64| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    let mut index = 0;
    let mut crashed = false;
    while index < 120 {
        index += 1;
        let mut ops = vec![];
        if index % 10 == 0 {
            let from = next(20_000);
            let to = from + next(4_000);
            live.retain(|key| !(from..to).contains(key));
            let delete = DeleteRangeRequest {
                key: numbered(from),
                range_end: numbered(to),
                prev_kv: false,
            };
            ops.push(Op::DeleteRange(delete));
        } else {
            for _ in 0..200 {
                let key = next(20_000);
                live.insert(key);
                ops.push(Op::Put(PutRequest {
                    key: numbered(key),
                    value: "v".into(),
                    ..Default::default()
                }));
            }
        }
        store.apply(&[entry(index, ops)]);
        history.push((store.view(), live.clone()));
        if index % 17 == 0 {
            store.flush();
        }
        if index == 60 && !crashed {
            crashed = true;
            store = start(engine.crash(), options(1 << 20, 100_000, 100_000, 1));
            index = store.applied().index;
            assert_eq!(index, 51);
            history.truncate(index as usize);
            live = history.last().unwrap().1.clone();
        }
    }
    let check =
        |view: &kv::View<MemoryEngine>, live: &std::collections::BTreeSet<u64>, revision, from: u64, to: u64| {
            let request = RangeRequest {
                key: numbered(from),
                range_end: numbered(to),
                count_only: true,
                revision,
                ..Default::default()
            };
            let reply = view.range(&request).unwrap();
            let wanted = if from < to { live.range(from..to).count() } else { 0 };
            assert_eq!(reply.count, wanted as i64, "{from}..{to} at {revision}");
        };
    let latest = store.view();
    for (view, live) in &history {
        for _ in 0..20 {
            let (from, to) = (next(20_000), next(20_000));
            check(view, live, 0, from, to);
            check(&latest, live, view.revision(), from, to);
        }
    }
}

#[test]
fn range_with_a_limit_truncates_the_result_but_counts_all_keys() {
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    let put = |key| {
        Op::Put(PutRequest {
            key: numbered(key),
            value: "v".into(),
            ..Default::default()
        })
    };
    store.apply(&[entry(1, (0..3_000).map(put).collect())]);
    let request = RangeRequest {
        key: numbered(10),
        range_end: "\0".into(),
        limit: 100,
        ..Default::default()
    };
    let reply = store.view().range(&request).unwrap();
    assert_eq!((reply.kvs.len(), reply.count, reply.more), (100, 2_990, true));
}

#[test]
fn large_response_is_encoded_in_chunks() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap();
    // Stores some of the values out of line.
    let options = StoreOptions {
        out_of_line_bytes_min: 1_000,
        ..StoreOptions::default()
    };
    let mut store = start(engine, options);
    // One value is larger than any encoding buffer, and some values are empty.
    let put = |key: u64| {
        Op::Put(PutRequest {
            key: numbered(key),
            value: vec![key as u8; if key == 777 { 300 << 10 } else { key as usize % 4_000 }].into(),
            ..Default::default()
        })
    };
    store.apply(&[entry(1, (0..4_000).map(put).collect())]);
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let view = store.view();
    let encoded = view.range_encoded(&all, &mut |_| Ok(())).unwrap();
    assert!(encoded.pieces.len() > 5, "{} pieces", encoded.pieces.len());
    assert!(
        encoded.tail.as_ref().unwrap().bytes() > 1 << 20,
        "the tail needs more than one call to encode"
    );
    assert_eq!(decoded(encoded), view.range(&all).unwrap());
    for limit in [1, 1_500, 3_000, 3_500, 3_999, 4_000] {
        let page = RangeRequest {
            limit,
            min_mod_revision: 7,
            ..all.clone()
        };
        let encoded = view.range_encoded(&page, &mut |_| Ok(())).unwrap();
        assert_eq!(decoded(encoded), view.range(&page).unwrap(), "{limit}");
    }
}

/// Decodes the response as a client would.
fn decoded<E: Engine>(encoded: kv::EncodedRange<E>) -> proto::etcdserverpb::RangeResponse {
    assert!(
        encoded.rest.kvs.is_empty() || encoded.pieces.is_empty(),
        "rows are either all encoded or all collected"
    );
    assert!(encoded.pieces.iter().all(|piece| !piece.is_empty()), "empty frame");
    let mut message = encoded.rest.encode_to_vec();
    message.extend(encoded.pieces.into_iter().flatten());
    if let Some(mut tail) = encoded.tail {
        let promised = message.len() + tail.bytes();
        while tail.bytes() > 0 {
            message.extend(tail.next_pieces().unwrap().into_iter().flatten());
        }
        assert_eq!(message.len(), promised);
        assert!(tail.next_pieces().unwrap().is_empty(), "there is no more");
    }
    proto::etcdserverpb::RangeResponse::decode(&*message).unwrap()
}

#[test]
fn apply_reports_lease_changes_and_rejects_requests_during_nospace_or_corrupt_alarms() {
    use proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
    let alarm = |action: AlarmAction, alarm: AlarmType| {
        Op::Alarm(AlarmRequest {
            action: action as i32,
            member_id: 9,
            alarm: alarm as i32,
        })
    };
    let put = || {
        Op::Put(PutRequest {
            key: "k".into(),
            lease: 4,
            ..Default::default()
        })
    };
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    let grant = || Op::LeaseGrant(LeaseGrantRequest { ttl: 5, id: 4 });
    let outcomes = store.apply(&[entry(
        1,
        vec![
            grant(),
            grant(),
            put(),
            alarm(AlarmAction::Activate, AlarmType::Nospace),
        ],
    )]);
    assert_eq!(outcomes[0].lease_changes, [LeaseChange::Granted { id: 4, ttl: 5 }]);
    assert_eq!(outcomes[0].results[1], Err(Error::LeaseExist));
    assert_eq!(store.view().alarms().len(), 1);
    let delete = || {
        Op::DeleteRange(DeleteRangeRequest {
            key: "k".into(),
            ..Default::default()
        })
    };
    let outcomes = store.apply(&[entry(
        2,
        vec![put(), grant(), delete(), Op::LeaseRevoke(LeaseRevokeRequest { id: 4 })],
    )]);
    assert_eq!(outcomes[0].results[..2], [Err(Error::NoSpace), Err(Error::NoSpace)]);
    assert!(outcomes[0].results[2].is_ok());
    assert_eq!(outcomes[0].lease_changes, [LeaseChange::Revoked { id: 4 }]);
    store.apply(&[entry(
        3,
        vec![
            alarm(AlarmAction::Deactivate, AlarmType::Nospace),
            alarm(AlarmAction::Activate, AlarmType::Corrupt),
        ],
    )]);
    let outcomes = store.apply(&[entry(4, vec![delete(), grant()])]);
    assert_eq!(outcomes[0].results, [Err(Error::Corrupt), Err(Error::Corrupt)]);
    let get = RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    assert_eq!(store.view().range(&get), Err(Error::Corrupt));
}

#[test]
#[should_panic(expected = "written by a newer dipper")]
fn command_from_newer_release_panics_in_apply() {
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    let data = CommandBatch {
        version: COMMAND_VERSION + 1,
        commands: vec![],
        ..CommandBatch::default()
    }
    .encode_to_vec()
    .into();
    store.apply(&[LogEntry {
        index: 1,
        term: 1,
        data,
        changes_members: false,
    }]);
}
