//! Tests of the history hold: held changes are exact, bounded, and invisible to clients and other members.

use std::{cell::Cell, path::Path, sync::Arc};

use bytes::Bytes;
use kv::{
    HistoryHold, LogEntry, MemoryEngine, RocksEngine, RocksOptions, Store, StoreOptions, View,
    backup::{Export, Gap},
    engine::{Batch, Engine, Family, Rows},
};
use proptest::{collection::vec, prelude::*, sample::select};
use prost::Message;
use proto::{
    COMMAND_VERSION,
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest},
    node::{ArchivedEntry, CommandBatch, Member, Place, command::Op},
};

use super::{Model, Step, assert_reads, large, options, range, reach, script, seeded, start, step};

const UNLIMITED: u64 = u64::MAX;

/// What happens to the member after an entry.
#[derive(Clone, Copy, Debug)]
enum Action {
    None,
    /// The archive reaches the revision this far before the latest.
    Release(i64),
    Limit(u64),
    Flush,
    KeepView,
    Restart,
    /// A store without a hold opens the state and only sweeps it, before the member restarts.
    SweepWithoutHold,
    /// The same, but it only flushes, which drops events.
    FlushWithoutHold,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => Just(Action::None),
        4 => (0..10_i64).prop_map(Action::Release),
        1 => select(vec![0, 150, 600, UNLIMITED]).prop_map(Action::Limit),
        8 => Just(Action::Flush),
        2 => Just(Action::KeepView),
        3 => Just(Action::Restart),
        1 => Just(Action::SweepWithoutHold),
        1 => Just(Action::FlushWithoutHold),
    ]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    vec(prop_oneof![4 => step(), 1 => (0..3_i64).prop_map(Step::Compact)], 1..70)
}

fn start_holding<E: Engine>(engine: E, options: StoreOptions, bytes_max: u64) -> (Store<E>, HistoryHold) {
    let (mut store, hold) = (start(engine, options), HistoryHold::new(bytes_max));
    store.hold_history(&hold);
    (store, hold)
}

fn open_rocks(path: &Path) -> RocksEngine {
    let options = RocksOptions {
        block_cache_bytes: 8 << 20,
        ..RocksOptions::default()
    };
    RocksEngine::open(path, &options).unwrap()
}

/// Returns the changes of all entries, after checking their events against the model.
fn all_changes(entries: &[LogEntry], model: &Model) -> Vec<ArchivedEntry> {
    let (mut store, _) = start_holding(MemoryEngine::new(), StoreOptions::default(), UNLIMITED);
    let origin = store.view().place();
    store.apply(entries);
    let changes = store.view().changes_after(&origin, usize::MAX).unwrap();
    let events = changes.iter().flat_map(|entry| &entry.events);
    let events: Vec<_> = events.map(|event| (event.revision, &event.key, &event.value)).collect();
    let expected = model.events.iter().map(|(revision, event)| {
        let kv = event.kv.as_ref().unwrap();
        (*revision, &kv.key, &kv.value)
    });
    assert_eq!(events, expected.collect::<Vec<_>>());
    changes
}

/// Asserts that a view returns exact history or a gap, and no gap from revision `kept` on.
fn assert_history<E: Engine>(view: &View<E>, places: &[Place], all: &[ArchivedEntry], kept: i64) {
    let last = view.applied().index;
    for place in places.iter().filter(|place| place.index <= last) {
        let is_later = |entry: &&ArchivedEntry| (place.index + 1..=last).contains(&entry.place.unwrap().index);
        match view.changes_after(place, usize::MAX) {
            Ok(changes) => assert_eq!(changes, all.iter().filter(is_later).cloned().collect::<Vec<_>>()),
            Err(Gap) => assert!(place.revision < kept, "the changes after {place:?} are not held"),
        }
        let entry = all.iter().find(|entry| entry.place == Some(*place));
        match view.journal_at(*place) {
            Ok(journal) => assert_eq!(journal, entry.and_then(|entry| entry.journal.clone())),
            Err(Gap) => assert!(place.revision < kept, "the journal at {place:?} is not held"),
        }
    }
}

/// Applies the steps to a member with a hold and to one without. `restart` closes the engine and opens it again.
fn check<E: Engine>(
    engine: E,
    restart: impl Fn(E) -> E,
    options: StoreOptions,
    (steps, sizes): (&[Step], &[usize]),
    actions: &[Action],
    ranges: &[RangeRequest],
) {
    let (entries, responses, model) = script(steps, sizes);
    let all = all_changes(&entries, &model);
    let mut plain = start(MemoryEngine::new(), options);
    let (mut store, mut hold) = start_holding(engine, options, UNLIMITED);
    let (mut places, mut old_view) = (vec![store.view().place()], None);
    // The limits of the current hold, and the newest revision that any hold was allowed to give up.
    let (mut released, mut bytes_max, mut given_up) = (0_i64, UNLIMITED, 0_i64);
    for ((entry, responses), action) in entries.chunks(1).zip(responses).zip(actions.iter().cycle()) {
        plain.apply(entry);
        assert_eq!(store.apply_and_respond(entry, |_| 0..).remove(0).results, responses);
        let (place, compacted) = (plain.view().place(), plain.view().compact_revision());
        places.push(place);
        if bytes_max != UNLIMITED {
            given_up = given_up.max(compacted);
        }
        match *action {
            Action::None => {}
            Action::Release(back) => {
                hold.release_through(place.revision - back);
                released = released.max(place.revision - back);
            }
            Action::Limit(bytes) => {
                hold.set_bytes_max(bytes);
                bytes_max = bytes;
            }
            Action::Flush => store.flush(),
            Action::KeepView => old_view = Some(store.view()),
            Action::Restart | Action::SweepWithoutHold | Action::FlushWithoutHold => {
                let engine = store.engine().clone();
                drop((store, old_view.take()));
                let engine = restart(engine);
                if !matches!(action, Action::Restart) {
                    let mut other = Store::open(engine.clone(), options);
                    if matches!(action, Action::SweepWithoutHold) {
                        while other.sweep() {}
                    } else {
                        other.flush();
                    }
                    given_up = given_up.max(other.view().compact_revision());
                }
                (store, hold) = start_holding(engine, options, UNLIMITED);
                (released, bytes_max) = (0, UNLIMITED);
                let applied = store.applied().index as usize;
                store.apply(&entries[applied..place.index as usize]);
            }
        }
        while store.sweep() {}
        given_up = given_up.max(if bytes_max == UNLIMITED {
            released
        } else {
            released.max(compacted)
        });
        let view = store.view();
        assert_eq!(view.state_hash(), plain.state_hash());
        assert_eq!(view.hash_kv(compacted.max(0)), plain.view().hash_kv(compacted.max(0)));
        for view in old_view.iter().chain([&view]) {
            assert_history(view, &places, &all, given_up.min(compacted));
        }
        let dropped = if bytes_max == 0 {
            compacted
        } else {
            released.min(compacted)
        };
        for place in places.iter().filter(|place| place.revision < dropped) {
            assert_eq!(
                view.changes_after(place, usize::MAX),
                Err(Gap),
                "{place:?} is still held"
            );
        }
    }
    assert_reads(&store, &model, ranges);
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn history_retained_for_archiving_is_exact_and_invisible_to_clients(
        steps in steps(),
        sizes in vec(1..4_usize, 1..4),
        actions in vec(action(), 1..40),
        reach in reach(),
        large in large(),
        seed in any::<u64>(),
        ranges in vec(range(), 10),
    ) {
        let options = options(0, reach, 300, large).shrunk(seed);
        check(MemoryEngine::new(), |engine| engine.crash(), options, (&steps, &sizes), &actions, &ranges);
    }
}

proptest! {
    #![proptest_config(seeded(10))]

    #[test]
    fn history_retained_for_archiving_is_exact_and_invisible_to_clients_on_rocksdb(
        steps in steps(),
        actions in vec(action(), 1..40),
        large in large(),
        seed in any::<u64>(),
        ranges in vec(range(), 10),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kv");
        let restart = |engine: RocksEngine| {
            drop(engine);
            open_rocks(&path)
        };
        check(open_rocks(&path), restart, options(0, 0, 300, large).shrunk(seed), (&steps, &[2]), &actions, &ranges);
    }
}

/// Applies one command, and returns the position after it.
fn apply<E: Engine>(store: &mut Store<E>, op: Op) -> Place {
    let batch = CommandBatch {
        version: COMMAND_VERSION,
        commands: vec![op.into()],
        ..CommandBatch::default()
    };
    store.apply(&[LogEntry {
        index: store.applied().index + 1,
        term: 1,
        data: batch.encode_to_vec().into(),
        changes_members: false,
    }]);
    store.view().place()
}

fn put<E: Engine>(store: &mut Store<E>, key: usize, value_bytes: usize) -> Place {
    let put = PutRequest {
        key: key.to_string().into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    };
    apply(store, Op::Put(put))
}

fn delete_all<E: Engine>(store: &mut Store<E>) -> Place {
    let delete = DeleteRangeRequest {
        key: Bytes::from("\0"),
        range_end: Bytes::from("\0"),
        prev_kv: false,
    };
    apply(store, Op::DeleteRange(delete))
}

/// Compacts at the latest revision, and deletes all that may be deleted.
fn compact<E: Engine>(store: &mut Store<E>) {
    let revision = store.view().revision();
    let physical = true;
    apply(store, Op::Compact(CompactionRequest { revision, physical }));
    settle(store);
}

fn settle<E: Engine>(store: &mut Store<E>) {
    while store.sweep() {}
    store.flush();
}

fn rows<E: Engine>(store: &Store<E>, family: Family) -> usize {
    store.engine().snapshot().count(family, &[], None)
}

fn entries_after<E: Engine>(store: &Store<E>, place: &Place) -> Result<usize, Gap> {
    let changes = store.view().changes_after(place, usize::MAX);
    changes.map(|changes| changes.len())
}

/// Returns options without a back-reference window, which would keep compacted events too.
fn without_window() -> StoreOptions {
    StoreOptions {
        reference_window_bytes: 0,
        ..StoreOptions::default()
    }
}

#[test]
fn forced_recovery_keeps_retained_history() {
    let (mut store, _) = start_holding(MemoryEngine::new(), without_window(), UNLIMITED);
    let first = put(&mut store, 0, 1);
    put(&mut store, 0, 1);
    store.keep_only(&Member::default(), 1, None);
    compact(&mut store);
    assert_eq!(entries_after(&store, &first), Ok(1));
}

#[test]
fn truncated_flush_mark_does_not_vouch_for_retained_history() {
    let (mut store, _) = start_holding(MemoryEngine::new(), without_window(), UNLIMITED);
    let first = put(&mut store, 0, 1);
    put(&mut store, 0, 1);
    compact(&mut store);
    assert_eq!(entries_after(&store, &first), Ok(1));
    let mut batch = Batch::default();
    batch.put(Family::Meta, "r".into(), Bytes::new());
    store.engine().write(&batch);
    let (store, _) = start_holding(store.engine().clone(), without_window(), UNLIMITED);
    assert_eq!(entries_after(&store, &first), Err(Gap));
}

#[test]
fn oldest_retained_history_is_dropped_when_the_size_limit_is_exceeded() {
    const PUTS: usize = 3000;
    for compact_every in [10, PUTS] {
        let (mut store, hold) = start_holding(MemoryEngine::new(), without_window(), 100_000);
        let mut places = Vec::new();
        for key in 1..=PUTS {
            places.push(put(&mut store, key, 1000));
            if key % compact_every == 0 {
                compact(&mut store);
            }
        }
        let held = rows(&store, Family::Ev);
        assert!((80..100).contains(&held), "{held} events of 1 kB are held");
        assert_eq!(entries_after(&store, &places[PUTS - 1 - held]), Ok(held));
        assert_eq!(entries_after(&store, &places[PUTS - 2 - held]), Err(Gap));

        hold.set_bytes_max(0);
        while store.sweep() {}
        assert!(store.has_obsolete_files(), "the release schedules a flush");
        store.flush();
        assert_eq!(rows(&store, Family::Ev), 1);
        assert_eq!(entries_after(&store, &places[PUTS - 2]), Err(Gap));
    }
}

#[test]
fn retained_history_stays_within_its_size_limit_when_large_values_are_overwritten() {
    let (mut store, hold) = start_holding(MemoryEngine::new(), StoreOptions::default(), 200_000);
    let mut places = Vec::new();
    for _ in 0..100 {
        places.push(put(&mut store, 0, 10_000));
        compact(&mut store);
        assert!(rows(&store, Family::Val) <= 20);
    }
    assert_eq!(entries_after(&store, &places[94]), Ok(5));
    hold.release_through(store.view().revision());
    settle(&mut store);
    assert_eq!(rows(&store, Family::Val), 1);
}

#[test]
fn already_archived_values_are_freed_after_deletion_without_losing_unarchived_changes() {
    let (mut store, hold) = start_holding(MemoryEngine::new(), StoreOptions::default(), 50_000);
    for key in 0..50 {
        put(&mut store, key, 10_000);
    }
    let archived = put(&mut store, 50, 1);
    hold.release_through(archived.revision);
    delete_all(&mut store);
    compact(&mut store);
    assert_eq!(rows(&store, Family::Val), 0);
    assert_eq!(entries_after(&store, &archived), Ok(1));
}

#[test]
fn rocksdb_keeps_files_of_compacted_history_until_the_hold_is_released() {
    const ROUNDS: usize = 24;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv");
    let (mut store, _) = start_holding(open_rocks(&path), without_window(), UNLIMITED);
    let origin = store.view().place();
    // Each round writes a file. RocksDB moves them out of level 0, after which they can be dropped.
    for key in 0..ROUNDS {
        put(&mut store, key, 100);
        compact(&mut store);
        assert_eq!(entries_after(&store, &origin), Ok(key + 1));
    }
    drop(store);
    let (mut store, hold) = start_holding(open_rocks(&path), without_window(), UNLIMITED);
    settle(&mut store);
    assert_eq!(entries_after(&store, &origin), Ok(ROUNDS));

    let open_view = store.view();
    hold.release_through(i64::MAX);
    let is_dropped = (ROUNDS..200).any(|key| {
        put(&mut store, key, 100);
        compact(&mut store);
        rows(&store, Family::Ev) <= key
    });
    assert!(is_dropped, "no file of events was dropped");
    assert_eq!(open_view.changes_after(&origin, usize::MAX), Err(Gap));
}

#[test]
fn raft_snapshot_includes_compacted_history_only_if_the_sender_retained_it() {
    for sender_holds in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let mut sender = start(open_rocks(&directory.path().join("sender")), without_window());
        if sender_holds {
            sender.hold_history(&HistoryHold::new(UNLIMITED));
        }
        let origin = sender.view().place();
        for _ in 0..3 {
            put(&mut sender, 0, 10_000);
        }
        compact(&mut sender);
        let [held, plain] = ["held", "plain"].map(|name| {
            let path = directory.path().join(name);
            sender.engine().checkpoint(&path).unwrap();
            open_rocks(&path)
        });
        let (mut held, _) = start_holding(held, without_window(), UNLIMITED);
        let mut plain = start(plain, without_window());
        settle(&mut held);
        settle(&mut plain);
        assert_eq!(
            entries_after(&held, &origin),
            if sender_holds { Ok(3) } else { Err(Gap) }
        );
        assert_eq!(entries_after(&plain, &origin), Err(Gap));
        assert_eq!(rows(&plain, Family::Val), 1);
        assert_eq!([held.state_hash(), plain.state_hash()], [sender.state_hash(); 2]);
    }
}

#[test]
fn backup_export_is_unaffected_by_a_concurrent_compaction_at_the_latest_revision() {
    let directory = tempfile::tempdir().unwrap();
    let begin = |view: &Arc<View<MemoryEngine>>| {
        let attempts = Cell::new(0);
        let latest = || {
            assert_eq!(attempts.replace(1), 0, "the export started again");
            Arc::clone(view)
        };
        Export::begin(latest, directory.path(), &mut |_| Ok(())).unwrap()
    };
    let write = |export: Export<MemoryEngine>| {
        let mut file = Vec::new();
        export.write(&mut file, &mut |_| Ok(())).unwrap();
        file
    };
    let (mut store, hold) = start_holding(MemoryEngine::new(), without_window(), UNLIMITED);
    put(&mut store, 0, 10_000);
    delete_all(&mut store);
    let view = store.view();
    let expected = write(begin(&view));

    put(&mut store, 1, 1);
    compact(&mut store);
    let export = begin(&view);
    hold.release_through(store.view().revision());
    settle(&mut store);
    assert!(write(export) == expected, "the compaction changed the snapshot");
}
