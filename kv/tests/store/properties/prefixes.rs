//! Moves of key prefixes: the destination serves what the source did, and the source keeps its hands off them.

mod arrivals;

use kv::backup::Loads;
use proto::{
    Prefixes, ReplicatedTxn,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request, response_op},
    mvccpb::KeyValue,
    node::{
        ExtendHistory, MoveStep, PrefixMove, RestoreClear, RestoreClose, RestoreStep, Standby, move_step, restore_step,
    },
};

use super::*;
use crate::counting::{Counting, WORK};

fn prefixes() -> impl Strategy<Value = Prefixes> {
    vec(select(vec!["a", "b", "bb", "d", "f", "x"]), 1..3)
        .prop_map(|all| Prefixes::new(all.into_iter().map(Bytes::from)))
}

fn apply(store: &mut Store<impl Engine>, op: Op) -> Result<Response, Error> {
    let entries = [entry(store.applied().index + 1, vec![op])];
    store.apply_and_respond(&entries, |_| [0]).remove(0).results.remove(0)
}

fn take(store: &mut Store<impl Engine>, step: move_step::Step) -> Result<Response, Error> {
    apply(store, Op::MoveStep(MoveStep { step: Some(step) }))
}

fn read(range: &KeyRange, revision: i64) -> RangeRequest {
    RangeRequest {
        key: range.from().clone(),
        range_end: range.to().unwrap_or_else(|| "\0".into()),
        revision,
        ..RangeRequest::default()
    }
}

fn all_keys(store: &Store<MemoryEngine>) -> Vec<KeyValue> {
    store.view().range(&read(&KeyRange::From("\0".into()), 0)).unwrap().kvs
}

fn events(store: &Store<MemoryEngine>, range: &KeyRange, mut from: i64) -> Vec<proto::mvccpb::Event> {
    let (view, mut events) = (store.view(), Vec::new());
    while from <= view.revision() {
        let page = view.events(range, from, 400, PrevKv::Without).unwrap();
        events.extend(page.events.iter().map(|event| event.to_proto(PrevKv::Without)));
        from = page.next_revision;
    }
    events
}

/// Restores the backup in `path`.
fn restore(path: &Path, options: StoreOptions) -> Store<MemoryEngine> {
    let engine = MemoryEngine::new();
    let file = Reader::open(path, path.metadata().unwrap().len()).unwrap();
    let members = |_| Membership {
        version: proto::RESTORED_VERSION,
        ..Membership::default()
    };
    Import::default()
        .run_with(&engine, &options, &file, members, |_| {})
        .unwrap();
    recover(engine.crash(), options)
}

/// Fills `store` with the keys of `backup` that `prefixes` select, and crashes it after some steps. Unless `opens`, the
/// fill stays unfinished.
fn fill(
    mut store: Store<MemoryEngine>,
    backup: &Store<MemoryEngine>,
    prefixes: &Prefixes,
    options: StoreOptions,
    opens: bool,
) -> Store<MemoryEngine> {
    let previous_id = store.membership().restore.as_ref().map_or(0, |previous| previous.id);
    let close = RestoreClose {
        previous_id,
        standby: Some(Standby {
            prefixes: prefixes.as_slice().to_vec(),
            ..Standby::default()
        }),
        ..RestoreClose::default()
    };
    let clear = RestoreClear {
        revision: backup.view().revision(),
        ..RestoreClear::default()
    };
    let mut loads = Loads::of_standby(backup.view(), &store.view().lease_page(0), prefixes);
    let mut steps = vec![restore_step::Step::Close(close), restore_step::Step::Clear(clear)];
    steps.extend(std::iter::from_fn(|| loads.next_leases()).map(restore_step::Step::Load));
    steps.extend(std::iter::from_fn(|| loads.next_keys()).map(restore_step::Step::Load));
    steps.extend(opens.then(|| restore_step::Step::Open(loads.into_open())));
    for step in steps {
        let step = RestoreStep {
            id: previous_id + 1,
            step: Some(step),
        };
        apply(&mut store, Op::RestoreStep(step)).unwrap();
        if store.applied().index.is_multiple_of(3) {
            store.flush();
            store = recover(store.engine().crash(), options);
        }
    }
    store
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn destination_serves_the_history_of_its_prefixes(
        steps in vec(step(), 1..60),
        cut in 0..30_usize,
        prefixes in prefixes(),
        large in large(),
        seed in any::<u64>(),
    ) {
        let steps: Vec<_> = steps.into_iter().filter(|step| !matches!(step, Step::Compact(_))).collect();
        let (entries, _, _) = script(&steps, &[2]);
        let (before, after) = entries.split_at(cut.min(entries.len()));
        let options = options(1000, 1000, 300, large).shrunk(seed);
        let mut source = start(MemoryEngine::new(), StoreOptions::default());
        source.apply(before);
        let directory = tempfile::tempdir().unwrap();
        let backup = directory.path().join("backup");
        let mut place = export(&source, &backup);
        let backup = restore(&backup, options);
        let mut destination = Store::open(MemoryEngine::new(), options);
        destination.bootstrap(Membership { version: CLUSTER_VERSION, ..Membership::default() });
        if seed % 2 == 0 {
            // An unfinished fill of all keys must leave nothing behind.
            destination = fill(destination, &backup, &Prefixes::default(), options, false);
        }
        let mut destination = fill(destination, &backup, &prefixes, options, true);
        let all = KeyRange::From("\0".into());
        let mut last_events = events(&backup, &all, place.revision);
        last_events.retain(|event| prefixes.contains(&event.kv.as_ref().unwrap().key));
        prop_assert_eq!(events(&destination, &all, place.revision), last_events);

        let changes = prefixes.ranges().flat_map(|range| events(&source, &range, 1));
        let from = changes.map(|event| event.kv.unwrap().mod_revision + 1).max().unwrap_or(1);
        let compacted = destination.view().compact_revision();
        take(&mut destination, move_step::Step::ExtendHistory(ExtendHistory { from, compacted })).unwrap();
        let oldest = destination.view().compact_revision().max(1);
        prop_assert_eq!(oldest, from.min(place.revision));

        for entry in after {
            source.apply(std::slice::from_ref(entry));
            let entries = source.view().changes_after(&place, usize::MAX).unwrap();
            place = source.view().place();
            for _ in 0..2 {
                apply(&mut destination, Op::Follow(Follow { entries: entries.clone(), ..Follow::default() })).unwrap();
            }
            if entry.index % 3 == 0 {
                destination.flush();
                destination = recover(destination.engine().crash(), options);
            }
        }
        let mut expected = all_keys(&source);
        expected.retain(|kv| prefixes.contains(&kv.key));
        prop_assert_eq!(all_keys(&destination), expected);
        assert!(destination.view().verify_rows(|| {}));
        prop_assert_eq!(destination.view().leases_within(&prefixes).0, source.view().leases_within(&prefixes).0);
        for range in prefixes.ranges() {
            prop_assert_eq!(events(&destination, &range, oldest), events(&source, &range, oldest));
            for revision in oldest..=place.revision {
                let request = read(&range, revision);
                prop_assert_eq!(destination.view().range(&request), source.view().range(&request));
            }
        }
    }

    #[test]
    fn closed_keys_never_change_and_the_move_survives_every_kind_of_restore(
        steps in vec(step(), 1..40),
        later in vec(step(), 0..30),
        prefixes in prefixes(),
        is_abandoned in any::<bool>(),
        large in large(),
        seed in any::<u64>(),
    ) {
        let (entries, _, model) = script(&steps, &[3]);
        let options = options(1000, 1000, 300, large).shrunk(seed);
        let mut source = start(MemoryEngine::new(), options);
        source.apply(&entries);
        let directory = tempfile::tempdir().unwrap();
        let [first, last] = ["first", "last"].map(|name| directory.path().join(name));
        let place = export(&source, &first);
        let (inside, outside): (Vec<_>, Vec<_>) = all_keys(&source).into_iter().partition(|kv| prefixes.contains(&kv.key));
        let leases = source.view().leases_within(&prefixes).0;
        let mut expected: Vec<_> = inside.iter().map(|kv| kv.lease).filter(|id| *id != 0).collect();
        expected.sort_unstable();
        expected.dedup();
        prop_assert_eq!(leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), expected);

        let moved = PrefixMove { id: 1, prefixes: prefixes.as_slice().to_vec(), ..PrefixMove::default() };
        let closed = take(&mut source, move_step::Step::Close(moved.clone()));
        let is_shared = outside.iter().any(|kv| leases.iter().any(|lease| lease.id == kv.lease));
        prop_assert_eq!(closed.is_err(), is_shared);
        if is_shared {
            return Ok(());
        }
        take(&mut source, move_step::Step::Confirm(moved.clone())).unwrap();
        for step in later.iter().filter(|step| !matches!(step, Step::Compact(_))) {
            // Some of these are refused.
            let batch = CommandBatch { version: COMMAND_VERSION, commands: vec![command(step, &model)], ..CommandBatch::default() };
            let index = source.applied().index + 1;
            source.apply(&[LogEntry { index, term: 7, data: compressed(batch), changes_members: false }]);
        }
        source.flush();
        source = recover(source.engine().crash(), options);
        for range in prefixes.ranges() {
            let stored = source.view().with_old_copies().events(&range, place.revision + 1, usize::MAX, PrevKv::Without);
            prop_assert!(stored.unwrap().events.is_empty());
            prop_assert!(matches!(source.view().range(&read(&range, 0)), Err(Error::Moved(_))));
        }
        prop_assert_eq!(&source.view().leases_within(&prefixes).0, &leases);
        let is_timed = |store: &Store<MemoryEngine>, lease: &kv::LeaseRow| {
            store.view().leases_as_changes().contains(&LeaseChange::Granted { id: lease.id, ttl: lease.ttl })
        };
        prop_assert!(!leases.iter().any(|lease| is_timed(&source, lease)));

        if is_abandoned {
            take(&mut source, move_step::Step::ForceAbandon(moved)).unwrap();
            prop_assert!(leases.iter().all(|lease| is_timed(&source, lease)));
        } else {
            take(&mut source, move_step::Step::RemoveCopy(moved)).unwrap();
            prop_assert!(leases.iter().all(|lease| source.view().lease(lease.id).is_none()));
        }
        let mut left = source.view().with_old_copies().range(&read(&KeyRange::From("\0".into()), 0)).unwrap().kvs;
        left.retain(|kv| prefixes.contains(&kv.key));
        prop_assert_eq!(left, if is_abandoned { inside } else { Vec::new() });

        let mut replayed = restore(&first, options);
        replayed.replay(&source.view().changes_after(&place, usize::MAX).unwrap(), i64::MAX).unwrap();
        prop_assert!(replayed.view().has_same_content(&source.view()));
        export(&source, &last);
        let restored = restore(&last, options);
        prop_assert!(restored.view().has_same_content(&source.view()));
        prop_assert_eq!(restored.membership().version, proto::MOVES_FROM);
    }
}

proptest! {
    #![proptest_config(seeded(300))]

    #[test]
    fn requests_cannot_tell_whether_the_old_copy_exists(
        steps in vec(step(), 1..40),
        later in vec(step(), 1..30),
        prefixes in prefixes(),
        large in large(),
        seed in any::<u64>(),
    ) {
        let steps: Vec<_> = steps.into_iter().filter(|step| !matches!(step, Step::Compact(_))).collect();
        let (entries, _, model) = script(&steps, &[3]);
        let options = options(1000, 1000, 300, large).shrunk(seed);
        let moved = PrefixMove { id: 1, prefixes: prefixes.as_slice().to_vec(), ..PrefixMove::default() };
        let mut stores = [(); 2].map(|()| start(MemoryEngine::new(), options));
        for store in &mut stores {
            store.apply(&entries);
            if take(store, move_step::Step::Close(moved.clone())).is_err() {
                return Ok(());
            }
            take(store, move_step::Step::Confirm(moved.clone())).unwrap();
        }
        let [kept, removed] = &mut stores;
        let all = KeyRange::From("\0".into());
        for revision in 1..=kept.view().revision() {
            let request = read(&all, revision);
            let mut expected = kept.view().with_old_copies().range(&request).unwrap().kvs;
            expected.retain(|kv| !prefixes.contains(&kv.key));
            let first = kept.view().range(&RangeRequest { limit: 1, ..request.clone() }).unwrap();
            prop_assert_eq!((first.count as usize, first.more), (expected.len(), expected.len() > 1));
            prop_assert_eq!(kept.view().range(&request).unwrap().kvs, expected);
        }
        take(removed, move_step::Step::RemoveCopy(moved)).unwrap();
        let copy = |store: &Store<MemoryEngine>| {
            let mut pairs = store.view().with_old_copies().range(&read(&all, 0)).unwrap().kvs;
            pairs.retain(|kv| prefixes.contains(&kv.key));
            pairs
        };
        let old_copy = copy(kept);
        prop_assert_eq!(events(kept, &all, 1), events(removed, &all, 1));
        prop_assert_eq!(kept.view().leases(), removed.view().leases());
        prop_assert_eq!(all_keys(kept), all_keys(removed));

        // Writes that span the prefixes, and any others, leave the copy alone.
        for step in later.iter().filter(|step| !matches!(step, Step::Compact(_))) {
            drop(apply(kept, command(step, &model).op.unwrap()));
        }
        let count = RangeRequest { count_only: true, ..read(&all, 0) };
        let delete = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
        let served = all_keys(kept);
        let operations = [Request::RequestRange(count), Request::RequestDeleteRange(delete)];
        let success = operations.map(|request| RequestOp { request: Some(request) }).to_vec();
        let Response::Txn(txn) = apply(kept, Op::Txn(ReplicatedTxn::new(TxnRequest { success, ..TxnRequest::default() }).unwrap())).unwrap() else {
            panic!("not the response to a transaction");
        };
        let responses: Vec<_> = txn.responses.into_iter().filter_map(|op| op.response).collect();
        let [response_op::Response::ResponseRange(counted), response_op::Response::ResponseDeleteRange(deleted)] = &responses[..] else {
            panic!("{responses:?}");
        };
        prop_assert_eq!(counted.count as usize, served.len());
        prop_assert_eq!(&deleted.prev_kvs, &served);
        prop_assert_eq!(copy(kept), old_copy);
    }
}

#[test]
fn write_that_spans_the_old_copy_is_refused_while_a_member_may_be_of_release_0_6() {
    for version in [proto::LEAVES_OUT_FROM - 1, proto::LEAVES_OUT_FROM] {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(Membership {
            version,
            ..Membership::default()
        });
        put_key(&mut store, "in/0".to_owned(), 1, 0);
        let moved = move_of(1, ["in/".to_owned()]);
        let delete = Op::DeleteRange(DeleteRangeRequest {
            key: "a".into(),
            range_end: "z".into(),
            prev_kv: false,
        });
        take(&mut store, move_step::Step::Close(moved.clone())).unwrap();
        assert!(matches!(apply(&mut store, delete.clone()), Err(Error::Moved(_))));
        take(&mut store, move_step::Step::Confirm(moved)).unwrap();
        let is_new = version == proto::LEAVES_OUT_FROM;
        assert_eq!(apply(&mut store, delete).is_ok(), is_new);
        assert_eq!(store.view().revision(), 2 + i64::from(is_new));
        assert_eq!(store.view().keys_total(), 1);
        assert_eq!(all_keys(&store), []);
    }
}

fn source_with(keys: usize) -> (Store<MemoryEngine>, PrefixMove) {
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    apply(&mut store, Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    for (key, lease) in (0..keys)
        .map(|number| (format!("in/{number}"), 1))
        .chain([("out".to_owned(), 0)])
    {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        apply(&mut store, Op::Put(put)).unwrap();
    }
    let moved = PrefixMove {
        id: 1,
        prefixes: vec!["in/".into()],
        destination: "http://new:2379".to_owned(),
        ..PrefixMove::default()
    };
    (store, moved)
}

#[test]
fn only_one_of_confirming_and_abandoning_succeeds_and_late_requests_change_nothing() {
    use move_step::Step::{Abandon, Close, Confirm, ForceAbandon, RemoveCopy};
    type Taken = (fn(PrefixMove) -> move_step::Step, u64, bool);
    // The steps with their IDs and whether they succeed, and whether the keys are served in the end.
    let scripts: [(&[Taken], bool); 7] = [
        (
            &[
                (Close, 1, true),
                (Close, 1, true),
                (Confirm, 1, true),
                (Abandon, 1, false),
            ],
            false,
        ),
        (
            &[
                (Close, 1, true),
                (Abandon, 1, true),
                (Confirm, 1, false),
                (Close, 1, false),
            ],
            true,
        ),
        (&[(Abandon, 1, true), (Close, 1, false)], true),
        (
            &[
                (Close, 1, true),
                (Abandon, 1, true),
                (Close, 2, true),
                (Abandon, 1, true),
            ],
            false,
        ),
        (&[(Close, 1, true), (Close, 2, false), (RemoveCopy, 1, false)], false),
        (&[(Close, 1, true), (Confirm, 1, true), (ForceAbandon, 1, true)], true),
        (
            &[
                (Close, 1, true),
                (Confirm, 1, true),
                (RemoveCopy, 1, true),
                (ForceAbandon, 1, false),
            ],
            false,
        ),
    ];
    for (number, (script, is_served)) in scripts.into_iter().enumerate() {
        let (mut store, moved) = source_with(1);
        for &(step, id, succeeds) in script {
            let result = take(&mut store, step(PrefixMove { id, ..moved.clone() }));
            assert_eq!(result.is_ok(), succeeds, "script {number}: {result:?}");
        }
        let request = read(&KeyRange::Key("in/0".into()), 0);
        assert_eq!(store.view().range(&request).is_ok(), is_served, "script {number}");
    }
}

#[test]
fn confirmed_move_is_finished_by_that_step_or_by_the_removal() {
    use move_step::Step::{Close, Confirm, Finish, RemoveCopy};
    for last in [Finish, RemoveCopy] {
        let (mut store, moved) = source_with(1);
        for earlier in [Close, Confirm] {
            take(&mut store, last(moved.clone())).unwrap_err();
            take(&mut store, earlier(moved.clone())).unwrap();
            assert!(!store.view().moved().table().moves[0].is_finished);
        }
        take(&mut store, last(moved)).unwrap();
        assert!(store.view().moved().table().moves[0].is_finished);
    }
}

#[test]
fn old_copy_is_removed_in_bounded_steps_and_never_read() {
    let (mut store, moved) = source_with(1_200);
    let closed_at = store.view().revision();
    take(&mut store, move_step::Step::Close(moved.clone())).unwrap();
    take(&mut store, move_step::Step::Confirm(moved.clone())).unwrap();
    let all = KeyRange::From("\0".into());
    for (removed, leases) in [(500, 1), (500, 1), (200, 0)] {
        assert_eq!(all_keys(&store).len(), 1);
        let bytes = store.view().delete_bytes(&kv::Deletion::OldCopy(moved.id));
        assert_eq!(bytes / removed as u64 / 100, 1, "{bytes} bytes for {removed} keys");
        let response = take(&mut store, move_step::Step::RemoveCopy(moved.clone())).unwrap();
        assert!(matches!(response, Response::MoveStep { removed_keys, .. } if removed_keys == removed));
        assert_eq!(store.view().leases_total(), leases);
    }
    assert_eq!(all_keys(&store).len(), 1);
    assert_eq!(store.view().range(&read(&all, closed_at)).unwrap().count, 1);
    assert_eq!(events(&store, &all, closed_at + 1), []);
    assert_eq!(store.view().keys_total(), 1);
    assert!(
        store
            .view()
            .range(&read(&KeyRange::Key("out".into()), closed_at))
            .is_ok()
    );
}

#[test]
fn standby_replays_a_move_only_once_all_its_members_can() {
    let (mut source, moved) = source_with(1);
    take(&mut source, move_step::Step::Close(moved)).unwrap();
    let entries = source
        .view()
        .changes_after(&Place { revision: 1, index: 0 }, usize::MAX)
        .unwrap();
    for version in [proto::MOVES_FROM - 1, proto::MOVES_FROM] {
        let mut standby = Store::open(MemoryEngine::new(), StoreOptions::default());
        standby.bootstrap(Membership {
            version,
            follows: true,
            ..Membership::default()
        });
        let (entries, ends) = (entries.clone(), false);
        let is_replayed = apply(
            &mut standby,
            Op::Follow(Follow {
                entries,
                ends,
                ..Follow::default()
            }),
        )
        .is_ok();
        assert_eq!(is_replayed, version == proto::MOVES_FROM);
        assert_eq!(standby.view().moved() == source.view().moved(), is_replayed);
    }
}

#[test]
fn lease_with_keys_on_both_sides_is_found_whatever_its_size() {
    for keys in [1, 63, 64, 65, 200] {
        for (other, prefix) in [("a", "in/"), ("z", "in/"), ("a", "a"), ("z", "z")] {
            let (mut store, _) = source_with(keys);
            let prefixes = Prefixes::new([prefix.into()]);
            assert_eq!(
                store.view().leases_within(&prefixes).0.len(),
                usize::from(prefix == "in/")
            );
            assert_eq!(store.view().leases_within(&prefixes).1, None);
            let put = PutRequest {
                key: other.into(),
                lease: 1,
                ..PutRequest::default()
            };
            apply(&mut store, Op::Put(put)).unwrap();
            let (leases, obstacle) = store.view().leases_within(&prefixes);
            assert!(leases.len() == 1 && obstacle.is_some(), "{keys} keys and {other}");
        }
    }
}

fn put_key(store: &mut Store<impl Engine>, key: String, value_bytes: usize, lease: i64) {
    let put = PutRequest {
        key: key.into(),
        value: vec![7; value_bytes].into(),
        lease,
        ..PutRequest::default()
    };
    apply(store, Op::Put(put)).unwrap();
}

fn move_of(id: u64, prefixes: impl IntoIterator<Item = String>) -> PrefixMove {
    PrefixMove {
        id,
        prefixes: prefixes.into_iter().map(Bytes::from).collect(),
        ..PrefixMove::default()
    }
}

#[test]
fn close_scans_the_leases_once_and_abandon_returns_them_to_the_timer() {
    const LEASES: usize = 200;
    let mut store = start(Counting(MemoryEngine::new()), StoreOptions::default());
    for id in 1..=LEASES as i64 {
        apply(&mut store, Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })).unwrap();
        let side = if id == 7 { "in" } else { "out" };
        put_key(&mut store, format!("{side}/{id}"), 1, id);
    }
    let moved = move_of(1, ["in/".to_owned()]);
    for (step, change) in [
        (move_step::Step::Close(moved.clone()), LeaseChange::Revoked { id: 7 }),
        (move_step::Step::Abandon(moved), LeaseChange::Granted { id: 7, ttl: 60 }),
    ] {
        let op = Op::MoveStep(MoveStep { step: Some(step) });
        let entries = [entry(store.applied().index + 1, vec![op])];
        WORK.take();
        let outcome = store.apply_and_respond(&entries, |_| [0]).remove(0);
        let rows = WORK.take().rows;
        assert!((LEASES..2 * LEASES).contains(&rows), "{rows} rows were read");
        assert_eq!(outcome.lease_changes, [change]);
    }
}

#[test]
fn at_most_128_prefixes_move_out_of_a_cluster() {
    // The number of prefixes of each move, and whether it may close them.
    let scripts: [&[(usize, bool)]; 2] = [
        &[(129, false), (128, true), (1, false)],
        &[(127, true), (2, false), (1, true), (1, false)],
    ];
    for script in scripts {
        let mut store = start(MemoryEngine::new(), StoreOptions::default());
        for &(count, is_allowed) in script {
            let id = store.view().moved().table().last_id + 1;
            let moved = move_of(id, (0..count).map(|number| format!("{id}/{number:03}/")));
            let error = take(&mut store, move_step::Step::Close(moved)).err();
            assert_eq!(
                error,
                (!is_allowed).then_some(kv::TOO_MANY_PREFIXES),
                "{count} prefixes"
            );
        }
    }
}

#[test]
fn prefix_has_at_most_1024_bytes() {
    let mut store = start(MemoryEngine::new(), StoreOptions::default());
    let close = |bytes| move_step::Step::Close(move_of(1, ["a".to_owned(), "b".repeat(bytes)]));
    let refused = take(&mut store, close(1_025)).unwrap_err();
    assert!(refused.text().contains("1 to 1,024 bytes"), "{refused}");
    take(&mut store, close(1_024)).unwrap();
}

#[test]
fn removal_step_ends_once_it_has_deleted_2_mib() {
    const HALF: usize = (1 << 20) - "in/0".len();
    // The first two keys and their values have exactly 2 MiB, or 1 byte less.
    for (second_bytes, steps) in [(HALF, [2, 2]), (HALF - 1, [3, 1])] {
        let mut store = start(MemoryEngine::new(), StoreOptions::default());
        for (number, value_bytes) in [HALF, second_bytes, 1, 1].into_iter().enumerate() {
            put_key(&mut store, format!("in/{number}"), value_bytes, 0);
        }
        let moved = move_of(1, ["in/".to_owned()]);
        take(&mut store, move_step::Step::Close(moved.clone())).unwrap();
        take(&mut store, move_step::Step::Confirm(moved.clone())).unwrap();
        for removed in steps {
            let response = take(&mut store, move_step::Step::RemoveCopy(moved.clone())).unwrap();
            assert!(
                matches!(response, Response::MoveStep { removed_keys, .. } if removed_keys == removed),
                "{response:?}"
            );
        }
        assert_eq!(all_keys(&store), []);
    }
}
