//! Tests of the data directory's public API: interrupted first starts, restarts, and peer incarnations (the random IDs
//! that distinguish a member's data directories).

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use host::{
    Cause, ClusterId, MemberId, StartError,
    audit::HeadFile,
    data_dir::{Amnesia, DataDir, DataDirLock, Incarnation, NewIdentity, directory_warnings, holds_member},
    resources::open_files::{check_open_files, raise_open_files},
};

fn open(data_dir: &Path, wal_dir: Option<&Path>) -> (DataDir, DataDirLock) {
    DataDir::open(data_dir, wal_dir, || Ok(newcomer())).unwrap()
}

fn newcomer() -> NewIdentity {
    NewIdentity {
        cluster: ClusterId(0xc1),
        member: MemberId(0xa1),
    }
}

#[test]
fn reopened_data_dir_keeps_its_identity_and_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("deep/er");
    let (mut made, lock) = open(&root, None);
    assert!(made.is_new && made.raft.is_dir() && made.kv.is_dir());
    assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);
    made.begin().unwrap();
    drop(lock);
    fs::write(made.raft.join("MARK"), "kept").unwrap();
    let (again, lock) = open(&root, None);
    assert!(!again.is_new);
    assert_eq!(again.incarnation, made.incarnation);
    assert_eq!(fs::read_to_string(again.raft.join("MARK")).unwrap(), "kept");
    // The directory stores its identity, so the callback is not called again.
    drop(lock);
    let (last, _lock) = DataDir::open(&root, None, || panic!("an existing directory asked for an identity")).unwrap();
    assert_eq!((last.cluster, last.member), (ClusterId(0xc1), MemberId(0xa1)));
}

/// Storage systems and users often add files to a volume or change its mode, so neither may prevent a start.
#[test]
fn data_dir_with_unrelated_files_or_loose_permissions_is_accepted_with_a_warning() {
    for mode in [0o700, 0o750, 0o2775, 0o777] {
        for strange in [&["lost+found"][..], &[".profile", ".snapshot", "member_id", "tls"]] {
            let dir = tempfile::tempdir().unwrap();
            for name in strange {
                fs::create_dir(dir.path().join(name)).unwrap();
                fs::write(dir.path().join(name).join("file"), "").unwrap();
            }
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
            let (mut made, _lock) = open(dir.path(), None);
            made.begin().unwrap();
            let mut expected = Vec::new();
            if mode != 0o700 {
                expected.push(format!(
                    "other users can access it: its mode is {mode:04o}, 0700 is recommended"
                ));
            }
            if strange.len() > 1 {
                let names = strange.join(", ");
                expected.push(format!("it contains unrelated files: {names}"));
            }
            assert_eq!(directory_warnings(dir.path()), expected);
        }
    }
    assert!(directory_warnings(Path::new("/not/there")).is_empty());
}

#[test]
fn directory_with_another_programs_data_is_rejected() {
    for name in [
        "member",
        "proxy",
        "CURRENT",
        "PG_VERSION",
        "0000000000000000-0000000000000000.wal",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let foreign = dir.path().join("foreign");
        fs::create_dir(&foreign).unwrap();
        fs::write(foreign.join(name), "data").unwrap();
        let refused = |data_dir: &Path, wal_dir: Option<&Path>| {
            let refusal = DataDir::open(data_dir, wal_dir, || Ok(newcomer())).unwrap_err();
            assert_eq!(refusal.cause(), Cause::Foreign, "{name}: {refusal}");
        };
        refused(&foreign, None);
        refused(&dir.path().join("new"), Some(&foreign));
        assert_eq!(fs::read_to_string(foreign.join(name)).unwrap(), "data");
    }
}

#[test]
fn raft_log_is_stored_in_the_wal_dir_if_one_is_given() {
    let dir = tempfile::tempdir().unwrap();
    let (data, wal) = (dir.path().join("d"), dir.path().join("w"));
    let (mut made, lock) = open(&data, Some(&wal));
    assert_eq!(made.raft, wal.join("raft"));
    assert!(!data.join("raft").exists());
    made.begin().unwrap();
    drop(lock);
    assert_eq!(open(&data, Some(&wal)).0.incarnation, made.incarnation);
}

/// Covers each row of the crash table in the `data_dir` module. After a crash at any step before `DataDir::begin`, the
/// next start initializes the directory from scratch.
#[test]
fn data_dir_is_reinitialized_after_an_interrupted_first_start() {
    for wal in [false, true] {
        for cut in 0..6 {
            let dir = tempfile::tempdir().unwrap();
            let (data, wal_dir) = (dir.path().join("d"), dir.path().join("w"));
            let wal_dir = wal.then_some(wal_dir.as_path());
            let (made, lock) = open(&data, wal_dir);
            drop(lock);
            leave_after_step(cut, &made, &data, wal_dir);
            let (mut again, _lock) = open(&data, wal_dir);
            assert!(again.is_new, "cut after step {cut}");
            assert!(
                fs::read_dir(&again.raft).unwrap().next().is_none(),
                "cut after step {cut}: a log is left"
            );
            again.begin().unwrap();
        }
    }
}

/// If `holds_member` were true for an incomplete directory, the next start would skip `--discovery-srv` and form a
/// single-member cluster.
#[test]
fn data_dir_does_not_count_as_initialized_until_first_start_completes() {
    let dir = tempfile::tempdir().unwrap();
    let (mut made, _lock) = open(dir.path(), None);
    assert!(!holds_member(dir.path()));
    made.begin().unwrap();
    assert!(holds_member(dir.path()));
}

#[test]
fn a_failed_join_leaves_the_directories_empty() {
    let dir = tempfile::tempdir().unwrap();
    let (data, wal) = (dir.path().join("d"), dir.path().join("w"));
    let refused = || Err(StartError::new(Cause::Joining, "cannot join the cluster"));
    DataDir::open(&data, Some(&wal), refused).unwrap_err();
    for directory in [data, wal] {
        assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
    }
}

fn leave_after_step(step: usize, made: &DataDir, data: &Path, wal_dir: Option<&Path>) {
    if step >= 4 {
        // Simulate a file that the Raft log created before `begin` was called.
        return fs::write(made.raft.join("MARK"), "half").unwrap();
    }
    fs::remove_file(data.join("FORMAT")).unwrap();
    fs::write(data.join("FORMAT.tmp"), "dipper da").unwrap();
    if step < 3 {
        wal_dir
            .map_or(Ok(()), |wal_dir| fs::remove_file(wal_dir.join("FORMAT")))
            .unwrap();
    }
    if step < 2 {
        fs::write(data.join("PEERS.tmp"), "").unwrap();
        fs::remove_file(data.join("PEERS")).unwrap();
        fs::remove_dir(&made.raft).unwrap();
    }
    if step < 1 {
        fs::remove_dir(&made.kv).unwrap();
        fs::remove_file(data.join("LOCK")).unwrap();
    }
}

#[test]
fn peer_with_a_new_incarnation_id_is_detected_even_after_data_dir_is_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let (peer, first, second) = (MemberId(7), Incarnation::random(), Incarnation::random());
    let (mut made, lock) = open(dir.path().join("d").as_path(), None);
    assert_eq!(made.peers.incarnation(peer), None);
    assert_eq!(made.peers.learn(peer, first), Ok(()));
    assert_eq!(made.peers.learn(peer, first), Ok(()));
    assert_eq!(made.peers.learn(peer, second), Err(Amnesia { known: first }));
    made.begin().unwrap();
    drop(lock);
    let (mut again, _lock) = open(dir.path().join("d").as_path(), None);
    assert_eq!(again.peers.incarnation(peer), Some(first));
    assert_eq!(again.peers.learn(peer, second), Err(Amnesia { known: first }));
    assert_eq!(again.peers.learn(MemberId(8), second), Ok(()));
    again.peers.forget(&[peer, MemberId(9)]);
    assert_eq!(again.peers.members().collect::<Vec<_>>(), [MemberId(8)]);
}

#[test]
fn no_file_is_recreated_in_an_emptied_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    // Deleting only LOCK does not stop the member, even while it waits to join.
    let (mut made, _lock) = DataDir::open(dir.path(), None, || {
        fs::remove_file(dir.path().join("LOCK")).unwrap();
        Ok(newcomer())
    })
    .unwrap();
    made.peers.learn(MemberId(7), Incarnation::random()).unwrap();
    HeadFile::of(dir.path()).add_omission("lost lines").unwrap();

    fs::remove_dir_all(dir.path()).unwrap();
    fs::create_dir(dir.path()).unwrap();
    assert!(made.begin().is_err());
    assert!(made.watermarks_file().write(&replica::Watermarks::new()).is_err());
    assert!(made.choice_file().write(7).is_err());
    assert!(HeadFile::of(dir.path()).add_omission("lost lines").is_err());
    assert!(catch_unwind(AssertUnwindSafe(|| made.peers.forget(&[MemberId(7)]))).is_err());
    let learn = || made.peers.learn(MemberId(8), Incarnation::random());
    assert!(catch_unwind(AssertUnwindSafe(learn)).is_err());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn incarnation_ids_are_random_and_round_trip_as_hex() {
    let one = Incarnation::random();
    assert_ne!(one, Incarnation::random());
    assert_eq!(Incarnation::from_hex(&one.to_string()), Some(one));
    for text in [
        "",
        "zz",
        "0123456789abcdef0123456789abcdeg",
        "0123456789abcdef0123456789abcdé",
    ] {
        assert_eq!(Incarnation::from_hex(text), None, "{text}");
    }
}

#[test]
fn open_file_limit_can_be_raised_and_must_be_at_least_1024() {
    assert!(check_open_files(1024).is_ok() && check_open_files(1023).is_err());
    assert!(raise_open_files().unwrap() >= 1024);
}

#[test]
fn file_that_blocks_etcd_is_in_new_directories_and_in_those_past_a_rollback() {
    let root = tempfile::tempdir().unwrap();
    let (data_dir, blocker) = (root.path().join("data"), root.path().join("data/proxy"));
    let (opened, lock) = open(&data_dir, None);
    // Without the file, the directory is as releases before 0.7.0 created it.
    fs::remove_file(&blocker).unwrap();
    opened.format.raise_for_cluster_version(proto::LEASE_CLOCK_FROM);
    assert!(!blocker.exists());
    opened.format.raise_for_cluster_version(proto::CLUSTER_VERSION);
    assert!(blocker.is_file());
    assert_eq!(directory_warnings(&data_dir), [] as [String; 0]);
    drop(lock);

    // A repair leaves the file behind. A directory of that name is etcd's.
    fs::remove_file(data_dir.join("FORMAT")).unwrap();
    drop(open(&data_dir, None));
    fs::remove_file(data_dir.join("FORMAT")).unwrap();
    fs::remove_file(&blocker).unwrap();
    fs::create_dir(&blocker).unwrap();
    let refusal = DataDir::open(&data_dir, None, || Ok(newcomer())).unwrap_err();
    assert_eq!(refusal.cause(), Cause::Foreign);
}
