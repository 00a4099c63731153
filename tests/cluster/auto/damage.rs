//! Each kind of damage leads to a repair, whether a start, a panic or an alarm reveals it. Other panics do not.
//!
//! The rows are garbled through RocksDB, so its checksums do not reveal them. Each case starts from a copy of all three
//! data directories, because peers would notice that one member alone was rolled back.

use host::data_dir::{AutoDir, Phase};
use kv::{
    RocksEngine, RocksOptions,
    engine::{Batch, Engine as _, Family, Rows as _},
};
use proto::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use raft::eraftpb::Entry;
use replica::log::{Log as _, LogWrite, rocks::RocksLog};
use testkit::{
    request::{self, RangeExt as _},
    text::assert_contains,
    values::noise,
};

use super::*;
use crate::damage::refused_start::{self, VICTIM, data_files};

/// Not a valid row or protobuf message.
const GARBAGE: &[u8] = &[0x7f];

/// The text of a panic, and the function that causes it in a data directory.
type Case = (&'static str, fn(&Path));

const DAMAGE: &[Case] = &[
    ("corrupt state row", |root| put(root, Family::Meta, b"s", GARBAGE)),
    ("corrupt membership row", |root| put(root, Family::Meta, b"m", GARBAGE)),
    ("corrupt lineage row", |root| put(root, Family::Meta, b"t", GARBAGE)),
    ("corrupt follow position row", |root| {
        put(root, Family::Meta, b"w", GARBAGE);
    }),
    ("corrupt alarm row", |root| put(root, Family::Meta, b"a", b"")),
    ("corrupt row of a user", |root| {
        put(root, Family::Meta, b"uname", GARBAGE);
    }),
    ("it ends within a number", |root| put(root, Family::Meta, b"l", b"")),
    ("corrupt counts", |root| {
        // Without its revision, the saved count index is rebuilt from the keys.
        put(root, Family::Meta, b"r", b"");
        change(root, Family::Cur, b"small", |_| None);
    }),
    ("corrupt record row", |root| put(root, Family::Cur, b"small", GARBAGE)),
    ("truncated number", |root| {
        change(root, Family::Cur, b"small", |row| Some(row[..1].to_vec()));
    }),
    ("corrupt revision", |root| put(root, Family::Gone, b"deleted", GARBAGE)),
    ("corrupt event row: flags", |root| {
        change(root, Family::Ev, b"", |_| Some(GARBAGE.to_vec()));
    }),
    ("a field has", |root| {
        change(root, Family::Ev, b"", |row| Some(vec![row[0], 100]));
    }),
    ("its out-of-line value is missing", |root| {
        change(root, Family::Val, b"", |_| None);
    }),
    ("corrupt compressed value", |root| {
        change(root, Family::Val, b"", |_| Some(GARBAGE.to_vec()));
    }),
    ("Corruption", |root| {
        let state = root.join("kv/state-0");
        let mut names = files::entry_names(&state).into_iter();
        let blob = names.find(|name| name.extension().is_some_and(|kind| kind == "blob"));
        files::flip_bit(&state.join(blob.unwrap()), 10_000);
    }),
];

#[test]
fn each_kind_of_damage_that_a_panic_finds_leads_to_a_repair() {
    let (mut fleet, old) = stopped_fleet();
    for (text, cause) in DAMAGE {
        assert_eq!(phase_after_panic(&mut fleet, (text, *cause)), Phase::Damaged, "{text}");
    }
    (0..3).for_each(|i| fleet.cluster.restart(i));
    fleet.await_replaced(2, old);
    assert_eq!(fleet.dump(2), fleet.dump(0));
}

#[test]
fn each_kind_of_damage_that_a_start_finds_leads_to_a_repair_and_changes_no_file_before_it() {
    let mut fleet = Fleet::start(3, 3, &["--preallocate=false"]);
    let old = fleet.ids(VICTIM).unwrap().1;
    refused_start::fill_and_kill(&mut fleet.cluster);
    // Without a leader, no repair can begin.
    (0..2).for_each(|i| fleet.cluster.kill(i));
    let root = fleet.cluster.member(VICTIM).data_dir.clone();
    let intact = root.with_extension("intact");
    files::copy_tree(&root, &intact);
    for (what, _, cause) in refused_start::DAMAGE {
        files::replace_tree(&intact, &root);
        cause(&root);
        let before = data_files(&root);
        let from = fleet.cluster.member(VICTIM).log_text().len();
        fleet.cluster.restart(VICTIM);
        fleet.until(what, |fleet| {
            files::log_from(fleet.cluster.member(VICTIM), from).contains("asking the leader to replace it")
        });
        fleet.cluster.kill(VICTIM);
        assert_eq!(data_files(&root), before, "{what}");
    }
    (0..3).for_each(|i| fleet.cluster.restart(i));
    fleet.await_replaced(VICTIM, old);
    assert_eq!(fleet.dump(VICTIM), fleet.dump(0));
}

#[test]
fn corrupt_alarm_leads_to_a_repair_in_the_same_process() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let (old, pid) = (fleet.ids(2).unwrap().1, fleet.cluster.pid(2));
    let alarm = request::alarm(AlarmAction::Activate, old, AlarmType::Corrupt);
    fleet.rpc(0).alarm(alarm).unwrap();
    fleet.await_replaced(2, old);
    assert_eq!(fleet.cluster.pid(2), pid);
    assert_contains(
        &fleet.cluster.member(2).log_text(),
        "its previous run found damaged data",
    );
}

#[test]
fn entry_that_every_member_would_fail_to_decode_is_not_damage() {
    let (mut fleet, _) = stopped_fleet();
    let append_garbage = |root: &Path| {
        let mut log = RocksLog::open(&root.join("raft")).unwrap();
        let mut hard_state = log.recovered().hard_state.clone();
        hard_state.commit = log.recovered().last.index + 1;
        let entry = Entry {
            index: hard_state.commit,
            term: hard_state.term,
            data: GARBAGE.into(),
            ..Entry::default()
        };
        log.write(&[LogWrite {
            entries: vec![entry],
            hard_state: Some(hard_state),
        }]);
    };
    let phase = phase_after_panic(&mut fleet, ("corrupt entry", append_garbage));
    assert_eq!(phase, Phase::Normal);
}

/// Returns a stopped cluster with some history and a copy of each data directory, and member 2's ID.
fn stopped_fleet() -> (Fleet, u64) {
    let mut fleet = Fleet::start(3, 3, &["--preallocate=false"]);
    let (rpc, id) = (fleet.rpc(2), fleet.ids(2).unwrap().1);
    rpc.put(b"small", b"first").unwrap();
    rpc.put(b"deleted", b"value").unwrap();
    rpc.put(b"small", b"second").unwrap();
    rpc.delete(b"deleted").unwrap();
    rpc.put(b"large", &noise(1, 100_000)).unwrap();
    assert!(fleet.cluster.stop(2, WITHIN).success());
    (0..2).for_each(|i| fleet.cluster.kill(i));
    for i in 0..3 {
        let root = &fleet.cluster.member(i).data_dir;
        files::copy_tree(root, &root.with_extension("intact"));
    }
    (fleet, id)
}

/// Starts the copies with a change to member 2, and reads until that panics. Returns the phase that it has recorded.
fn phase_after_panic(fleet: &mut Fleet, (text, cause): Case) -> Phase {
    for i in 0..3 {
        let root = &fleet.cluster.member(i).data_dir;
        files::replace_tree(&root.with_extension("intact"), root);
    }
    cause(&fleet.cluster.member(2).data_dir);
    let from = fleet.cluster.member(2).log_text().len();
    (0..3).for_each(|i| fleet.cluster.restart(i));
    let member = fleet.cluster.member_mut(2);
    WAIT.until(text, || {
        let rpc = Rpc::connect(&member.client_url);
        for revision in [0, 2, 3] {
            drop(rpc.range(request::get_all().revision(revision)));
        }
        member.exited().is_some()
    });
    assert_contains(&files::log_from(member, from), text);
    let directory = AutoDir {
        data_dir: member.data_dir.clone(),
        wal_dir: None,
    };
    (0..2).for_each(|i| fleet.cluster.kill(i));
    directory.record().phase
}

fn put(root: &Path, family: Family, key: &[u8], row: &[u8]) {
    let mut batch = Batch::default();
    batch.put(family, key.to_vec().into(), row.to_vec().into());
    write_flushed(&open_state(root), &batch);
}

/// Replaces or deletes the first row of `family` whose key is at least `from`.
fn change(root: &Path, family: Family, from: &[u8], changed: fn(&[u8]) -> Option<Vec<u8>>) {
    let engine = open_state(root);
    let (key, row) = engine.snapshot().scan(family, from, None).next().unwrap();
    let mut batch = Batch::default();
    match changed(&row) {
        Some(row) => batch.put(family, key, row.into()),
        None => batch.delete(family, key),
    }
    write_flushed(&engine, &batch);
}

fn open_state(root: &Path) -> RocksEngine {
    RocksEngine::open(&root.join("kv/state-0"), &RocksOptions::default()).unwrap()
}

fn write_flushed(engine: &RocksEngine, batch: &Batch) {
    engine.write(batch);
    engine.flush();
}
