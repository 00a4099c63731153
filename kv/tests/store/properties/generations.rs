//! One store lives through several generations, each with other thresholds. A generation ends with a crash at any write,
//! and with more crashes during the recovery. The lost entries are not applied again: other ones take their revisions, as
//! after a forced recovery.

use std::sync::Arc;

use kv::{
    LogEntry, MemoryEngine, RocksEngine, RocksOptions, Store, StoreOptions,
    engine::{Batch, Engine, Family, Rows},
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
};
use proto::{
    BLOB_REFERENCES_FROM, CLUSTER_VERSION, COMMAND_VERSION,
    etcdserverpb::{PutRequest, RangeRequest},
    node::{Command, CommandBatch, Member, Membership, RaiseVersion, command::Op},
};

use super::{
    Model, Recorder, Step, assert_events, assert_reads, command, expected, large, options, range, reach, recover,
    seeded, step,
};
use crate::compressed;

const BUMP: usize = 3;
/// The last cluster version that stores large values inline.
const INLINE_VERSION: u32 = 3;

#[derive(Clone, Debug)]
struct Generation {
    entries: Vec<Vec<Step>>,
    /// The position of the entry that raises the cluster version. There may be no such entry.
    raise_at: usize,
    flush_every: usize,
    options: StoreOptions,
    /// The last write that survives, first of the entries and then of each recovery.
    crashes: Vec<Index>,
    ending: Ending,
}

/// What happens to the recovered store.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Restart,
    ForcedRecovery,
    Restore,
}

/// Generates puts of adjacent keys, which lie between those of `step`.
fn fill() -> impl Strategy<Value = Vec<Step>> {
    let value = select(vec!["", "v", "vvv"]);
    (select(vec!["a", "c", "e"]), 0..12_usize, 1..12_usize, value).prop_map(|(prefix, first, count, value)| {
        let put = |number| PutRequest {
            key: format!("{prefix}{number:02}").into(),
            // Some are long enough for a sweep to drop their copies.
            value: value.repeat(1 + number % 2 * 40).into(),
            ..PutRequest::default()
        };
        (first..first + count).map(put).map(Step::Put).collect()
    })
}

fn thresholds() -> impl Strategy<Value = StoreOptions> {
    let bytes = || select(vec![0, 1_500, 1 << 20]);
    (bytes(), reach(), bytes(), bytes(), any::<u64>()).prop_map(|(cache, reach, write, read, seed)| StoreOptions {
        read_buffer_bytes: read,
        ..options(cache, reach, write, 0).shrunk(seed)
    })
}

fn generation() -> impl Strategy<Value = Generation> {
    let compaction = (0..3_i64).prop_map(|ago| vec![Step::Compact(ago)]);
    let entries = vec(prop_oneof![6 => vec(step(), 1..4), 3 => fill(), 1 => compaction], 1..14);
    let ending = prop_oneof![6 => Just(Ending::Restart), 1 => Just(Ending::ForcedRecovery), 1 => Just(Ending::Restore)];
    let parts = (
        entries,
        0..20_usize,
        1..14_usize,
        thresholds(),
        vec(any::<Index>(), 1..4),
        ending,
    );
    parts.prop_map(
        |(entries, raise_at, flush_every, options, crashes, ending)| Generation {
            entries,
            raise_at,
            flush_every,
            options,
            crashes,
            ending,
        },
    )
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn store_matches_the_model_through_generations_of_crashes(
        generations in vec(generation(), 1..6),
        version in select(vec![INLINE_VERSION, BLOB_REFERENCES_FROM - 1, CLUSTER_VERSION]),
        large in large(),
        ranges in vec(range(), 6),
    ) {
        let (mut engine, mut model) = (bootstrapped(version), Model::new());
        for mut generation in generations {
            generation.options.out_of_line_bytes_min = large;
            let store = run_until_crash(engine, &generation, &mut model, &ranges);
            assert_recent_reads(&store, &model, &ranges);
            let store = recover(end(store, generation.ending, &mut model), generation.options);
            engine = store.engine().crash();
            assert_compaction_leaves_only_live_rows(store, model.clone(), (version > INLINE_VERSION).then_some(large));
        }
    }

    #[test]
    fn watch_of_quiet_keys_finds_its_stored_events_among_many_others(
        bursts in vec((vec(step(), 1..5), 0..70_usize), 2..8),
        version in select(vec![BLOB_REFERENCES_FROM - 1, CLUSTER_VERSION]),
        reach in reach(),
        large in large(),
        skipped_events_max in 1..150_usize,
        ranges in vec(range(), 10),
    ) {
        let options = StoreOptions { skipped_events_max, ..options(0, reach, 1 << 20, large) };
        let (mut store, mut model) = (Store::open(bootstrapped(version), options), Model::new());
        let foreign = Step::Put(PutRequest { key: "0".into(), ..PutRequest::default() });
        for (steps, others) in bursts {
            apply(&mut store, &mut model, &[steps, vec![foreign.clone(); others]].concat(), None);
        }
        store.flush();
        assert_events(&store, &model, &after_compaction(&ranges, &model));
    }
}

#[test]
fn rollback_on_rocksdb_purges_only_the_undone_events() {
    let directory = tempfile::tempdir().unwrap();
    let mut options = options(0, 1 << 20, 0, 2);
    (options.page.rows, options.rollback_bytes_max) = (2, 1);
    let open = || {
        super::start(
            RocksEngine::open(directory.path(), &RocksOptions::default()).unwrap(),
            options,
        )
    };
    let put = |key: &'static str| PutRequest {
        key: key.into(),
        value: key.into(),
        ..PutRequest::default()
    };
    let (mut store, mut model, steps) = (open(), Model::new(), ["a", "bb", "cc"].map(put).map(Step::Put));
    apply(&mut store, &mut model, &steps, None);
    // Restoring the state row leaves the next entry's events unpublished.
    let mut batch = Batch::default();
    batch.put(
        Family::Meta,
        "s".into(),
        store.engine().get(Family::Meta, b"s").unwrap(),
    );
    apply(&mut store, &mut model.clone(), &steps, None);
    store.engine().write(&batch);
    store.engine().flush();
    drop(store);
    let all = [RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..RangeRequest::default()
    }];
    for _ in 0..2 {
        assert_reads(&open(), &model, &all);
    }
}

fn bootstrapped(version: u32) -> MemoryEngine {
    let engine = MemoryEngine::new();
    Store::open(engine.clone(), options(0, 0, 0, 0)).bootstrap(Membership {
        version,
        ..Membership::default()
    });
    engine
}

/// Applies `steps` and then `last` as one entry, and compares the responses with the model's.
fn apply<E: Engine>(store: &mut Store<E>, model: &mut Model, steps: &[Step], last: Option<Op>) {
    let pairs = steps.iter().map(|step| (command(step, model), expected(step, model)));
    let (mut commands, wanted): (Vec<_>, Vec<_>) = pairs.unzip();
    commands.extend(last.map(Command::from));
    let batch = CommandBatch {
        version: COMMAND_VERSION,
        commands,
        ..CommandBatch::default()
    };
    let entry = LogEntry {
        index: store.applied().index + 1,
        term: 7,
        data: compressed(batch),
        changes_members: false,
    };
    assert_eq!(
        store.apply_and_respond(&[entry], |_| 0..)[0].results[..steps.len()],
        wanted
    );
}

/// Returns the recovered store, and sets `model` to the last entry that has survived.
fn run_until_crash(
    engine: MemoryEngine,
    generation: &Generation,
    model: &mut Model,
    ranges: &[RangeRequest],
) -> Store<MemoryEngine> {
    let open = |inner: MemoryEngine| {
        let images = Arc::new(vec![inner.crash()].into());
        Store::open(Recorder { inner, images }, generation.options)
    };
    let mut store = open(engine);
    let (first, mut states) = (store.applied().index, vec![(model.clone(), store.state_hash())]);
    for (position, steps) in generation.entries.iter().enumerate() {
        let version = CLUSTER_VERSION;
        let raise = (position == generation.raise_at).then_some(Op::RaiseVersion(RaiseVersion { version }));
        apply(&mut store, model, steps, raise);
        states.push((model.clone(), store.state_hash()));
        if (position + 1).is_multiple_of(generation.flush_every) {
            store.flush();
        }
    }
    assert_recent_reads(&store, model, ranges);
    for crash in &generation.crashes {
        let image = crash.get(&store.engine().images.lock().unwrap()).clone();
        store = open(image);
    }
    let store = recover(store.engine().inner.crash(), generation.options);
    let (survived, hash) = states.swap_remove((store.applied().index - first) as usize);
    assert_eq!(store.state_hash(), hash);
    *model = survived;
    store
}

fn end(mut store: Store<MemoryEngine>, ending: Ending, model: &mut Model) -> MemoryEngine {
    let (engine, membership) = (store.engine().clone(), Membership::clone(store.membership()));
    match ending {
        Ending::Restart => {}
        Ending::ForcedRecovery => {
            model.raise(BUMP);
            store.keep_only(&Member::default(), 1, Some(model.revision()));
        }
        Ending::Restore => {
            model.raise(BUMP);
            store.finish_restore(BUMP as i64, |_| membership);
        }
    }
    engine.crash()
}

/// Makes the revisions of `ranges` count from the compacted one.
fn after_compaction(ranges: &[RangeRequest], model: &Model) -> Vec<RangeRequest> {
    let shifted = |range: &RangeRequest| RangeRequest {
        revision: range.revision + model.compact.max(0),
        ..range.clone()
    };
    ranges.iter().map(shifted).collect()
}

fn assert_recent_reads<E: Engine>(store: &Store<E>, model: &Model, ranges: &[RangeRequest]) {
    assert_reads(store, model, &[ranges, &after_compaction(ranges, model)].concat());
}

/// `large` is the size from which all values must be out of line, if there is one.
fn assert_compaction_leaves_only_live_rows(mut store: Store<MemoryEngine>, mut model: Model, large: Option<usize>) {
    // The changes of the compacted revision stay, so make that a single put.
    let put = PutRequest {
        key: "last".into(),
        ..PutRequest::default()
    };
    apply(&mut store, &mut model, &[Step::Put(put), Step::Compact(0)], None);
    while store.sweep() {}
    store.flush();
    // This loads every value.
    assert_reads(&store, &model, &[]);
    let (rows, live) = (store.engine().snapshot(), || model.latest().values());
    let blobs = match large {
        Some(large) => live().filter(|kv| kv.value.len() >= large).count(),
        // Format 1 is that of a record with an inline value.
        None => rows.scan(Family::Cur, &[], None).filter(|(_, row)| row[0] != 1).count(),
    };
    assert_eq!(
        [Family::Val, Family::Gone, Family::Ev].map(|family| rows.count(family, &[], None)),
        [blobs, 0, 1]
    );
    let attached = live().filter(|kv| kv.lease != 0).count();
    let indexed = b"gvk".map(|kind| rows.count(Family::Meta, &[kind], Some(&[kind + 1])));
    assert_eq!(indexed, [0, 0, attached]);
}
