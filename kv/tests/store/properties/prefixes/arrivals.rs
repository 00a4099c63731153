//! Prefixes that move into a store that is in use, and the timeouts of moves.

use proto::{
    mvccpb::Event,
    node::{
        Arrival, ArrivalLoad, ArrivingLease,
        move_step::Step::{Abandon, Close, Confirm, Expect, ForceAbandon, Load, Open, RemoveCopy},
    },
};

use super::*;

/// How far the source's revisions are ahead of the destination's. It does not fit in 32 bits.
const AHEAD: i64 = 5_000_000_000;
/// The difference between the lease IDs of the source and of the destination.
const OTHER_LEASES: i64 = 100;
const ATTEMPT: u64 = 77;

fn arrival_of(store: &Store<MemoryEngine>, prefixes: &[Bytes]) -> PrefixMove {
    PrefixMove {
        id: store.view().moved().table().last_id + 1,
        prefixes: prefixes.to_vec(),
        destination: "http://other:2379".to_owned(),
        arrival: Some(Box::new(Arrival {
            attempt: ATTEMPT,
            ..Arrival::default()
        })),
        ..PrefixMove::default()
    }
}

fn load(number: u64, changes: Vec<Event>) -> ArrivalLoad {
    ArrivalLoad {
        attempt: ATTEMPT,
        number,
        source_revision: 2 * AHEAD,
        changes,
        ..ArrivalLoad::default()
    }
}

fn last_load(number: u64) -> ArrivalLoad {
    ArrivalLoad {
        source_move_id: 9,
        ..load(number, Vec::new())
    }
}

fn put_of(pair: KeyValue) -> Event {
    Event {
        kv: Some(pair),
        ..Event::default()
    }
}

fn new_key(key: &'static str, lease: i64) -> Event {
    put_of(KeyValue {
        key: key.into(),
        create_revision: 5,
        version: 3,
        lease,
        ..KeyValue::default()
    })
}

/// Returns a generated pair as a source with other revisions and leases has it.
fn shifted(pair: KeyValue) -> KeyValue {
    KeyValue {
        create_revision: pair.create_revision + AHEAD,
        mod_revision: 0,
        lease: pair.lease + OTHER_LEASES * pair.lease.signum(),
        ..pair
    }
}

fn is_timed(store: &Store<MemoryEngine>, id: i64) -> bool {
    let mut changes = store.view().leases_as_changes().into_iter();
    changes.any(|change| matches!(change, LeaseChange::Granted { id: own, .. } if own == id))
}

fn get(store: &Store<MemoryEngine>, key: &'static str) -> Result<usize, Error> {
    let request = RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    Ok(store.view().range(&request)?.kvs.len())
}

proptest! {
    #![proptest_config(seeded(150))]

    #[test]
    fn arrival_copies_its_prefixes_and_leaves_the_other_keys_their_history(
        own in vec(step(), 0..30),
        theirs in vec(step(), 1..50),
        cut in 0..20_usize,
        prefixes in prefixes(),
        large in large(),
        seed in any::<u64>(),
    ) {
        let uncompacted = |steps: Vec<Step>| {
            let steps: Vec<_> = steps.into_iter().filter(|step| !matches!(step, Step::Compact(_))).collect();
            script(&steps, &[2]).0
        };
        let options = options(1000, 1000, 300, large).shrunk(seed);
        let mut store = start(MemoryEngine::new(), options);
        store.apply(&uncompacted(own));
        for range in prefixes.ranges() {
            let (key, range_end) = (range.from().clone(), range.to().unwrap());
            apply(&mut store, Op::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })).unwrap();
        }
        let directory = tempfile::tempdir().unwrap();
        let [first, last] = ["first", "last"].map(|name| directory.path().join(name));
        let place = export(&store, &first);
        let mut expected = all_keys(&store);
        let outside = KeyRange::Between("c".into(), "d".into());
        let history = |store: &Store<MemoryEngine>| {
            let pages = (1..=place.revision).map(|revision| store.view().range(&read(&outside, revision)).unwrap());
            (pages.map(|page| (page.kvs, page.count)).collect::<Vec<_>>(), events(store, &outside, 1))
        };
        let history_before = history(&store);

        // As in the command, keys that are newer than the cut arrive both as changes and as a page.
        let mut source = start(MemoryEngine::new(), StoreOptions::default());
        let entries = uncompacted(theirs);
        let (before, after) = entries.split_at(cut.min(entries.len()));
        let inside = |store: &Store<MemoryEngine>| {
            let pairs = all_keys(store).into_iter().filter(|pair| prefixes.contains(&pair.key));
            pairs.map(shifted).collect::<Vec<_>>()
        };
        source.apply(before);
        let (mut changes, from) = (inside(&source).into_iter().map(put_of).collect::<Vec<_>>(), source.view().revision());
        source.apply(after);
        let later = events(&source, &KeyRange::From("\0".into()), from + 1).into_iter();
        let later = later.filter(|event| prefixes.contains(&event.kv.as_ref().unwrap().key));
        changes.extend(later.map(|event| Event { kv: event.kv.map(shifted), ..event }));
        changes.extend(inside(&source).into_iter().take(1).map(put_of));

        let arrival = arrival_of(&store, prefixes.as_slice());
        take(&mut store, Expect(arrival.clone())).unwrap();
        let mut number = 0;
        for changes in changes.chunks(3) {
            number += 1;
            let other = PutRequest { key: "other".into(), value: number.to_string().into(), ..PutRequest::default() };
            let step = Op::MoveStep(MoveStep { step: Some(Load(load(number, changes.to_vec()))) });
            store.apply(&[entry(store.applied().index + 1, vec![Op::Put(other), step])]);
            take(&mut store, Load(load(number.div_ceil(2), changes.to_vec()))).unwrap();
            if number % 3 == 0 {
                store.flush();
                store = recover(store.engine().crash(), options);
            }
            for range in prefixes.ranges() {
                prop_assert!(matches!(store.view().range(&read(&range, 0)), Err(Error::Moved(_))));
            }
        }
        let leases = source.view().leases_within(&prefixes).0;
        let leases: Vec<_> = leases.iter().map(|lease| ArrivingLease { id: lease.id + OTHER_LEASES, ttl: 1234 }).collect();
        take(&mut store, Load(ArrivalLoad { leases: leases.clone(), ..last_load(number + 1) })).unwrap();
        prop_assert_eq!(store.view().moved().table().moves[0].arrival.as_ref().unwrap().keys, inside(&source).len() as u64);
        prop_assert!(!leases.iter().any(|lease| is_timed(&store, lease.id)));
        take(&mut store, Open(arrival)).unwrap();

        let mut found = all_keys(&store);
        found.retain(|pair| pair.key != "other");
        for pair in found.iter_mut().filter(|pair| prefixes.contains(&pair.key)) {
            prop_assert!(std::mem::take(&mut pair.mod_revision) > 2 * AHEAD);
        }
        expected.extend(inside(&source));
        expected.sort_by(|one, other| one.key.cmp(&other.key));
        prop_assert_eq!(found, expected);
        assert!(store.view().verify_rows(|| {}));
        let arrived = store.view().lease_rows().into_iter().filter(|lease| lease.id > OTHER_LEASES);
        prop_assert_eq!(arrived.map(|lease| ArrivingLease { id: lease.id, ttl: lease.ttl }).collect::<Vec<_>>(), leases.clone());
        prop_assert!(leases.iter().all(|lease| is_timed(&store, lease.id)));
        prop_assert_eq!(history(&store), history_before);
        for range in prefixes.ranges() {
            let oldest = store.view().moved().check(&range).unwrap();
            prop_assert!(oldest > 2 * AHEAD && oldest < store.view().revision());
            prop_assert_eq!(events(&store, &range, oldest), Vec::new());
            prop_assert_eq!(store.view().range(&read(&range, oldest - 1)), Err(Error::Compacted));
        }

        let archived = store.view().changes_after(&place, usize::MAX).unwrap();
        let mut replayed = restore(&first, options);
        replayed.replay(&archived, i64::MAX).unwrap();
        prop_assert!(replayed.view().has_same_content(&store.view()));
        let mut within_jump = restore(&first, options);
        within_jump.replay(&archived, AHEAD).unwrap();
        prop_assert_eq!(within_jump.view().revision(), AHEAD);
        export(&store, &last);
        let restored = restore(&last, options);
        prop_assert!(restored.view().has_same_content(&store.view()));
        prop_assert_eq!(restored.membership().version, proto::ARRIVALS_FROM);
    }
}

#[test]
fn incomplete_arrival_is_never_served_and_a_complete_one_is_not_removed_unseen() {
    let (mut store, _) = source_with(1);
    let arrival = arrival_of(&store, &["new/".into()]);
    take(&mut store, Expect(arrival.clone())).unwrap();
    take(&mut store, Expect(arrival.clone())).unwrap();
    let mut rival = arrival.clone();
    rival.arrival.as_mut().unwrap().attempt += 1;
    let foreign = ArrivalLoad {
        attempt: ATTEMPT + 1,
        ..load(1, vec![new_key("new/a", 0)])
    };
    for refused in [
        Expect(rival),
        Load(foreign),
        Load(load(2, vec![new_key("new/a", 0)])),
        Load(load(1, vec![new_key("new/a", 0), new_key("out", 0)])),
        // The lease 1 belongs to this store's own keys.
        Load(load(1, vec![new_key("new/a", 0), new_key("new/b", 1)])),
        Open(arrival.clone()),
        Abandon(arrival.clone()),
        ForceAbandon(arrival.clone()),
    ] {
        let revision = store.view().revision();
        assert!(take(&mut store, refused.clone()).is_err(), "{refused:?}");
        assert_eq!(store.view().revision(), revision, "{refused:?}");
    }
    take(&mut store, Load(load(1, vec![new_key("new/a", 2)]))).unwrap();
    take(&mut store, Load(last_load(2))).unwrap();
    take(&mut store, RemoveCopy(arrival.clone())).unwrap_err();
    assert!(matches!(get(&store, "new/a"), Err(Error::Moved(_))));

    let seen = store.view().moved().table().moves[0].clone();
    take(&mut store, RemoveCopy(seen)).unwrap();
    take(&mut store, Load(load(3, vec![new_key("new/b", 0)]))).unwrap_err();
    take(&mut store, Open(arrival)).unwrap();
    assert_eq!(get(&store, "new/a"), Ok(0));
    assert_eq!(store.view().leases(), [1]);
    let loaded = read(&KeyRange::Key("new/a".into()), 2 * AHEAD + 1);
    assert_eq!(store.view().range(&loaded), Err(Error::Compacted));
}

#[test]
fn prefix_returns_once_its_old_copy_is_removed_and_stays_moved_if_that_is_given_up() {
    let (mut store, moved) = source_with(1);
    let expect = |store: &mut Store<MemoryEngine>| {
        let arrival = arrival_of(store, &["in/".into()]);
        take(store, Expect(arrival.clone())).map(|_| arrival)
    };
    assert!(expect(&mut store).unwrap_err().text().contains("already has keys"));
    for step in [Close, Confirm, RemoveCopy] {
        expect(&mut store).unwrap_err();
        take(&mut store, step(moved.clone())).unwrap();
    }
    for (last, is_served) in [(RemoveCopy as fn(_) -> _, false), (Open, true)] {
        expect(&mut store).unwrap();
        take(&mut store, Load(load(1, vec![new_key("in/back", 1)]))).unwrap();
        take(&mut store, Load(last_load(2))).unwrap();
        let seen = store.view().moved().table().moves[0].clone();
        take(&mut store, last(seen)).unwrap();
        assert_eq!(get(&store, "in/back").ok(), is_served.then_some(1));
        assert_eq!(is_timed(&store, 1), is_served);
    }
    assert_eq!(get(&store, "in/0"), Ok(0));
    // Delayed steps of the first move find nothing.
    for step in [Close, Confirm, RemoveCopy] {
        take(&mut store, step(moved.clone())).unwrap_err();
    }
}

#[test]
fn timeouts_and_arrivals_wait_for_their_cluster_version_on_a_source_and_on_its_standby() {
    let at_version = |version, follows| {
        let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
        store.bootstrap(Membership {
            version,
            follows,
            ..Membership::default()
        });
        store
    };
    let timeout_ms = |store: &Store<MemoryEngine>| store.view().moved().table().moves[0].timeout_ms;
    let moved = PrefixMove {
        timeout_ms: 4_000,
        ..move_of(1, ["out/".to_owned()])
    };
    for (version, is_supported) in [(proto::MOVES_FROM, false), (proto::ARRIVALS_FROM, true)] {
        let mut store = at_version(version, false);
        take(&mut store, Close(moved.clone())).unwrap();
        assert_eq!(timeout_ms(&store) > 0, is_supported);
        let arrival = arrival_of(&store, &["new/".into()]);
        assert_eq!(take(&mut store, Expect(arrival)).is_ok(), is_supported);
        take(&mut store, Confirm(moved.clone())).unwrap();
        assert_eq!(timeout_ms(&store), 0);

        let mut source = at_version(proto::ARRIVALS_FROM, false);
        take(&mut source, Close(moved.clone())).unwrap();
        let arrival = arrival_of(&source, &["new/".into()]);
        let loaded = Load(load(1, vec![new_key("new/a", 2)]));
        for step in [Expect(arrival.clone()), loaded, Load(last_load(2)), Open(arrival)] {
            take(&mut source, step).unwrap();
        }
        let start = Place { revision: 1, index: 0 };
        let entries = source.view().changes_after(&start, usize::MAX).unwrap();
        let mut standby = at_version(version, true);
        let mut follow = Follow::default();
        follow.entries.extend(entries);
        assert_eq!(apply(&mut standby, Op::Follow(follow)).is_ok(), is_supported);
        assert_eq!(standby.view().has_same_content(&source.view()), is_supported);
        assert_eq!(timeout_ms(&standby) > 0, is_supported);
    }
}
