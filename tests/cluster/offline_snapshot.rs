//! Offline snapshots of a stopped member whose Raft log was left inconsistent or incomplete by a crash. The
//! command-line interface is covered by the `dipperctl` tests.

use std::{fs, time::Duration};

use host::{
    Cause, StartError,
    snapshots::{OfflineSnapshot, save_offline},
};
use prost::Message as _;
use proto::{
    COMMAND_VERSION,
    node::{Command, CommandBatch, command::Op},
};
use raft::eraftpb::Entry;
use replica::log::{InstallIntent, Log as _, LogWrite, rocks::RocksLog};

use testkit::{Cluster, Kind, files, request};

const STOPS_WITHIN: Duration = Duration::from_secs(30);

/// Returns a single member that has stopped cleanly after one put.
fn stopped_member() -> Cluster {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    cluster.rpc(0).put(b"first", b"v").unwrap();
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster
}

fn save(cluster: &Cluster) -> Result<OfflineSnapshot, StartError> {
    let path = cluster.directory().join("saved.db");
    save_offline(
        &cluster.member(0).data_dir,
        host::data_dir::LogUse::Replay(None),
        &path,
        &mut |_, _, _| {},
    )
}

#[test]
fn offline_snapshot_includes_entries_beyond_the_commit_index() {
    let cluster = stopped_member();
    let before = save(&cluster).unwrap();
    let mut log = RocksLog::open(&cluster.member(0).data_dir.join("raft")).unwrap();
    let last = log.recovered().last;
    let put = request::put("second", "");
    let batch = CommandBatch {
        version: COMMAND_VERSION,
        commands: vec![Command::from(Op::Put(put))],
        ..CommandBatch::default()
    };
    let entry = Entry {
        index: last.index + 1,
        term: last.term,
        data: batch.encode_to_vec().into(),
        ..Entry::default()
    };
    log.write(&[LogWrite {
        entries: vec![entry],
        hard_state: None,
    }]);
    drop(log);

    let after = save(&cluster).unwrap();
    assert_eq!((before.keys, after.keys), (1, 2));
    assert_eq!((after.revision, after.last_index), (3, last.index + 1));
    assert_eq!(after.beyond_commit, before.beyond_commit + 1);
}

#[test]
fn offline_snapshot_after_interrupted_install_contains_the_received_state() {
    let mut cluster = stopped_member();
    let (data_dir, old) = (cluster.member(0).data_dir.clone(), cluster.directory().join("old"));
    files::copy_tree(&data_dir, &old);
    cluster.restart_ready(0);
    cluster.rpc(0).put(b"second", b"v").unwrap();
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    let newer = save(&cluster).unwrap();

    // Simulate a crash during a snapshot installation: the old data directory holds the newer state, but has not
    // activated it yet.
    let directory = format!("state-{}-{}", newer.last_index, newer.last_term);
    files::copy_tree(&data_dir.join("kv/state-0"), &old.join("kv").join(&directory));
    files::replace_tree(&old, &data_dir);
    let mut log = RocksLog::open(&data_dir.join("raft")).unwrap();
    log.set_install_intent(Some(InstallIntent {
        index: newer.last_index,
        term: newer.last_term,
        directory,
    }));
    drop(log);

    let saved = save(&cluster).unwrap();
    assert_eq!((saved.keys, saved.revision, saved.replayed), (2, 3, 0));
}

#[test]
fn offline_snapshot_of_corrupt_log_fails_and_writes_no_file() {
    let cluster = stopped_member();
    let raft = cluster.member(0).data_dir.join("raft");
    fs::remove_file(raft.join("CURRENT")).unwrap();
    let refusal = save(&cluster).unwrap_err();
    assert_eq!(refusal.cause(), Cause::DamagedLog, "{refusal}");
    assert!(refusal.to_string().contains(raft.to_str().unwrap()), "{refusal}");
    for entry in fs::read_dir(cluster.directory()).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(!name.to_string_lossy().starts_with("saved.db"), "{}", name.display());
    }
}
