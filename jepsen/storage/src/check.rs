//! Compares a store with the model: everything that a client can read, and the space that it takes.

use std::{collections::BTreeMap, fmt::Debug, fs, ops::Range, path::Path};

use bytes::Bytes;
use kv::{
    PrevKv, RocksEngine, Store, View,
    engine::{Engine, Family, Rows},
};
use proto::{BLOB_REFERENCES_FROM, Error, KeyRange, etcdserverpb::RangeRequest, mvccpb::KeyValue};

use crate::{
    generation::Random,
    model::{Change, Model},
    workload::{KEYS, LEASES, key},
};

/// The share of garbage at which a member rewrites files.
pub const GARBAGE_RATIO: f64 = 1.0 / 3.0;
/// Size from which a value is stored out of line.
const LARGE_BYTES: usize = 2 << 10;
/// Allowance for the numbers in a row and for its share of indexes.
const ROW_BYTES: usize = 64;
/// Allowance for garbage that is not worth a rewrite.
const SLACK_BYTES: usize = 4 << 20;

pub fn content(view: &View<RocksEngine>, model: &Model, random: &mut Random) {
    assert_eq!(view.applied().index, model.index, "applied index");
    assert_eq!(
        (view.revision(), view.compact_revision()),
        (model.revision, model.compacted),
        "revisions"
    );
    assert_eq!(view.membership().version, model.version, "cluster version");
    assert_eq!(view.keys_total(), model.keys.len() as u64, "number of keys");
    assert!(view.verify_rows(|| {}), "the rows do not match their hash");
    same(
        "leases",
        view.lease_rows().iter().map(|lease| (&lease.id, &lease.ttl)),
        &model.leases,
    );
    for id in 1..=LEASES {
        same(
            &format!("keys of lease {id}"),
            view.lease_keys(id),
            model.lease_keys(id),
        );
    }
    same(
        "users",
        view.auth().users().map(|name| &name[..]),
        model.users.iter().map(String::as_bytes),
    );
    same(
        "alarms",
        view.alarms().iter().map(|alarm| &alarm.member_id),
        &model.alarms,
    );

    let oldest = model.compacted.max(1);
    for revision in [model.revision, oldest, random.between(oldest, model.revision)] {
        let keys = model.keys_at(revision);
        let found = view.range(&request(&everything(), revision)).unwrap().kvs;
        same(&format!("keys at revision {revision}"), &found, keys.values());
        for _ in 0..8 {
            let range = subrange(random);
            let mut request = request(&range, revision);
            (request.limit, request.count_only) = (3, random.one_in(2));
            let (found, expected) = (view.range(&request).unwrap(), keys.range(range).map(|(_, kv)| kv));
            assert_eq!(found.count as usize, expected.clone().count(), "count of {request:?}");
            same(
                "first page",
                &found.kvs,
                expected.take(if request.count_only { 0 } else { 3 }),
            );
        }
    }
    if oldest > 1 {
        assert_eq!(
            view.range(&request(&everything(), oldest - 1)).err(),
            Some(Error::Compacted)
        );
    }
    events(view, model, &everything(), oldest);
    events(view, model, &(key(5)..key(6)), oldest);
    for _ in 0..3 {
        events(view, model, &subrange(random), random.between(oldest, model.revision));
    }
}

fn events(view: &View<RocksEngine>, model: &Model, range: &Range<Bytes>, from: i64) {
    let (keys, mut next, mut found) = (KeyRange::new(range.start.clone(), range.end.clone()), from, Vec::new());
    while next <= model.revision {
        let page = view.events(&keys, next, 1 << 20, PrevKv::With).unwrap();
        assert!(
            page.next_revision > next,
            "a watch makes no progress at revision {next}"
        );
        found.extend(page.events.iter().map(|event| event.to_proto(PrevKv::With)));
        next = page.next_revision;
    }
    let changes = model
        .changes_from(from)
        .iter()
        .filter(|change| range.contains(&change.kv.key));
    // The values that the compacted revision replaced are gone.
    let expected =
        changes.map(|Change { kv, prev, .. }| (Some(kv), prev.as_ref().filter(|_| kv.mod_revision > model.compacted)));
    let found = found.iter().map(|event| (event.kv.as_ref(), event.prev_kv.as_ref()));
    same(&format!("events from revision {from}"), found, expected);
}

/// Lets the store clean up as a quiet member does, and checks the rows that are left.
pub fn clean_up(store: &mut Store<RocksEngine>, model: &Model) {
    while store.sweep() {}
    store.flush();
    let ends = (0..1000).any(|_| {
        // Purging an empty range only waits for RocksDB's own compactions, during which garbage collection pauses.
        store.engine().purge(Family::Meta, &[u8::MAX]);
        !store.engine().collect_garbage(GARBAGE_RATIO)
    });
    assert!(ends, "garbage collection does not end");
    rows(&store.engine().snapshot(), model);
}

/// Checks and returns the size of a closed state.
pub fn size(directory: &Path, model: &Model) -> usize {
    let bytes = |kv: &KeyValue| ROW_BYTES + kv.key.len() + kv.value.len();
    let change_bytes = |Change { kv, prev, group }: &Change| {
        // A delete also has two rows for its tombstone.
        let own = bytes(kv) * if kv.version == 0 { 3 } else { 1 };
        let prev = prev.as_ref().filter(|_| kv.mod_revision != model.compacted);
        // At earlier cluster versions, an event may hold a copy of a replaced value beside its blob.
        let copy = prev.filter(|prev| group.version < BLOB_REFERENCES_FROM && prev.value.len() >= LARGE_BYTES);
        own + prev.map_or(0, bytes) + copy.map_or(0, bytes)
    };
    let history = model.changes_from(model.oldest_needed()).iter().map(change_bytes);
    let needed = model.keys.values().map(bytes).chain(history).sum::<usize>();
    let found = data_bytes(directory);
    assert!(
        found <= needed * 3 / 2 + SLACK_BYTES,
        "{found} bytes on disk for {needed} bytes of live data and history"
    );
    found
}

fn rows(rows: &impl Rows, model: &Model) {
    let count = |family| rows.count(family, &[], None);
    let meta = |prefix: u8| rows.count(Family::Meta, &[prefix], Some(&[prefix + 1]));
    let is_large = |kv: &&KeyValue| kv.value.len() >= LARGE_BYTES;
    let retained = model.changes_from(model.compacted);
    let last: BTreeMap<_, _> = retained
        .iter()
        .map(|change| (&change.kv.key, change.kv.version))
        .collect();
    let deleted = last.values().filter(|version| **version == 0).count();
    let replaced = model
        .changes_from(model.compacted + 1)
        .iter()
        .filter_map(|change| change.prev.as_ref());
    let replaced = replaced.filter(is_large).count();
    for (name, found, needed) in [
        ("latest values", count(Family::Cur), model.keys.len()),
        ("tombstones", count(Family::Gone), deleted),
        (
            "large values",
            count(Family::Val),
            model.keys.values().filter(is_large).count() + replaced,
        ),
        // One more row has the floor of the history hold.
        ("tombstones by revision", meta(b'g'), deleted + 1),
        ("replaced large values", meta(b'v'), replaced),
        (
            "leased keys",
            meta(b'k'),
            model.keys.values().filter(|kv| kv.lease != 0).count(),
        ),
    ] {
        assert!(found <= needed, "{found} rows of {name}, but only {needed} are needed");
    }
    let end = [&b"j"[..], &model.compacted.max(0).to_be_bytes()].concat();
    assert_eq!(rows.count(Family::Meta, b"j", Some(&end)), 0, "compacted journal rows");

    let oldest = model.oldest_needed().max(0).to_be_bytes();
    let bytes = |from, to| rows.scan(Family::Ev, from, to).map(|(_, row)| row.len()).sum::<usize>();
    let (obsolete, needed) = (bytes(&[], Some(&oldest)), bytes(&oldest, None));
    assert!(
        obsolete <= needed / 2 + SLACK_BYTES,
        "{obsolete} bytes of obsolete events beside {needed} needed ones"
    );
}

/// Returns the size of the SST and blob files below `path`.
fn data_bytes(path: &Path) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| data_bytes(&entry.unwrap().path())).sum();
    }
    let is_data = path
        .extension()
        .is_some_and(|extension| extension == "sst" || extension == "blob");
    path.metadata()
        .ok()
        .filter(|_| is_data)
        .map_or(0, |file| file.len() as usize)
}

/// Asserts that two sequences are equal, and shows only the start of their first difference.
#[track_caller]
pub fn same<T: PartialEq + Debug>(
    what: &str,
    found: impl IntoIterator<Item = T>,
    expected: impl IntoIterator<Item = T>,
) {
    let mut found = found.into_iter();
    for (position, expected) in expected.into_iter().map(Some).chain([None]).enumerate() {
        let found = found.next();
        if found != expected {
            let [found, expected] = [found, expected].map(|item| format!("{item:?}"));
            panic!("{what} differ at position {position}\n   found: {found:.1500}\nexpected: {expected:.1500}");
        }
    }
}

fn everything() -> Range<Bytes> {
    "a".into().."z".into()
}

fn subrange(random: &mut Random) -> Range<Bytes> {
    let first = random.below(KEYS);
    key(first)..key(first + random.pick(&[1, 20, 700, KEYS]))
}

fn request(range: &Range<Bytes>, revision: i64) -> RangeRequest {
    RangeRequest {
        key: range.start.clone(),
        range_end: range.end.clone(),
        revision,
        ..RangeRequest::default()
    }
}
