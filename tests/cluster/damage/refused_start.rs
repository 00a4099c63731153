//! A refused start changes no file that holds data, so the member starts with everything once the cause is gone.

use std::{
    collections::BTreeMap,
    fs,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::TcpListener,
    path::{Path, PathBuf},
    time::Duration,
};

use host::data_dir::{AutoDir, state_directory::StateDirectory};
use kv::{
    RocksEngine, RocksOptions,
    engine::{Batch, Engine as _, Family, Rows as _},
};
use proto::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use replica::log::{
    InstallIntent, Log as _,
    mark::MarkFile,
    rocks::{RocksLog, wal},
};
use testkit::{
    Cluster, Kind,
    files::{self, Fault, Started},
    member::Member,
    request, state,
    text::assert_contains,
    values::noise,
    wait::Wait,
};

const WITHIN: Duration = Duration::from_mins(1);
/// The member whose starts are refused.
pub const VICTIM: usize = 2;

/// The damage, the text of the refusal, and the function that causes it in a data directory.
type Damage = (&'static str, &'static str, fn(&Path));

pub const DAMAGE: &[Damage] = &[
    ("a bit in the WAL", "the log is damaged", |root| {
        files::flip_bit(&wal::last(&root.join("raft")).unwrap().unwrap(), 20);
    }),
    ("a lost WAL", "the log is damaged", |root| {
        fs::remove_file(wal::last(&root.join("raft")).unwrap().unwrap()).unwrap();
    }),
    ("a bit in an SST of the log", "the log is damaged", |root| {
        files::flip_bit(&largest(root, "raft", ".sst"), 100);
    }),
    ("a short MANIFEST of the log", "the log is damaged", |root| {
        halve(&largest(root, "raft", "MANIFEST"));
    }),
    ("a lost MARK", "MARK is missing", |root| {
        fs::remove_file(root.join("raft/MARK")).unwrap();
    }),
    ("a short MARK", "the log is damaged", |root| {
        halve(&root.join("raft/MARK"));
    }),
    ("a lost CURRENT of the log", "the log is damaged", |root| {
        fs::remove_file(root.join("raft/CURRENT")).unwrap();
    }),
    ("a lost log", "has lost", |root| {
        fs::remove_dir_all(root.join("raft")).unwrap();
    }),
    ("an emptied log", "different points in time", |root| {
        files::empty(&root.join("raft"));
    }),
    ("a short SST of the state", "the state is damaged", |root| {
        halve(&largest(root, "kv", ".sst"));
    }),
    ("a lost blob file", "the state is damaged", |root| {
        fs::remove_file(largest(root, "kv", ".blob")).unwrap();
    }),
    ("a bit in the state's MANIFEST", "the state is damaged", |root| {
        files::flip_bit(&largest(root, "kv", "MANIFEST"), 20);
    }),
    ("a lost CURRENT of the state", "CURRENT is missing", |root| {
        fs::remove_file(root.join("kv/state-0/CURRENT")).unwrap();
    }),
    ("a garbled ACTIVE", "ACTIVE is damaged", |root| {
        fs::write(root.join("kv/ACTIVE"), "garbage").unwrap();
    }),
    ("a lost SST of the state", "the state is damaged", |root| {
        fs::remove_file(largest(root, "kv", ".sst")).unwrap();
    }),
    ("a garbled FORMAT", "FORMAT is damaged", |root| {
        files::flip_bit(&root.join("FORMAT"), 50);
    }),
    ("a lost FORMAT", "is not a dipper data directory", |root| {
        fs::remove_file(root.join("FORMAT")).unwrap();
    }),
    ("a lost PEERS", "has lost PEERS", |root| {
        fs::remove_file(root.join("PEERS")).unwrap();
    }),
    ("a garbled PEERS", "is damaged", |root| {
        files::flip_bit(&root.join("PEERS"), 3);
    }),
];

#[test]
fn start_that_is_refused_for_damage_changes_no_data_file() {
    let mut cluster = cluster_with_killed_member();
    let root = cluster.member(VICTIM).data_dir.clone();
    let intact = cluster.directory().join("intact");
    files::copy_tree(&root, &intact);
    for (what, text, cause) in DAMAGE {
        println!("{what}");
        cause(&root);
        // An inactive state may be the only usable copy.
        files::copy_tree(&intact.join("kv/state-0"), &root.join("kv/state-1-1"));
        assert_refused(cluster.member_mut(VICTIM), text);
        files::replace_tree(&intact, &root);
    }
    assert_starts_with_everything(&mut cluster);
}

#[test]
fn start_that_is_refused_for_its_flags_changes_no_data_file() {
    let mut cluster = cluster_with_killed_member();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("http://{}", taken.local_addr().unwrap());
    let other_url = cluster.member(0).peer_url.clone();
    let no_key = format!("jwt,sign-method=HS256,priv-key={}/none", cluster.directory().display());
    let wal_dir = format!("{}/other-wal", cluster.directory().display());
    let below_a_file = format!("{}/FORMAT/audit.log", cluster.member(VICTIM).data_dir.display());
    let tracing = [
        ("enable-distributed-tracing", "true"),
        ("distributed-tracing-address", "not an address"),
    ];
    let cases: [(&[(&str, &str)], &str); 7] = [
        (&[("wal-dir", &wal_dir)], "keeps its log elsewhere"),
        (&[("audit-log", &below_a_file)], "audit.log"),
        (&tracing, "--distributed-tracing-address"),
        (&[("listen-client-urls", &taken)], "cannot listen on"),
        (&[("auth-token", &no_key)], "--auth-token"),
        (
            &[("name", "m0"), ("initial-advertise-peer-urls", &other_url)],
            "belongs to another member",
        ),
        (&[("force-new-cluster", "true")], "a quorum is still reachable"),
    ];
    for (flags, text) in cases {
        let member = cluster.member_mut(VICTIM);
        let arguments = member.arguments.clone();
        for (name, value) in flags {
            member.set_flag(name, value);
        }
        assert_refused(member, text);
        member.arguments = arguments;
    }
    assert_starts_with_everything(&mut cluster);
}

#[test]
fn start_that_is_refused_for_a_directory_that_it_may_not_use_changes_no_data_file() {
    let mut cluster = cluster_with_killed_member();
    let member = cluster.member_mut(VICTIM);
    let directory = AutoDir {
        data_dir: member.data_dir.clone(),
        wal_dir: None,
    };
    let lock = directory.lock().unwrap();
    assert_refused(member, "is in use by another process");
    drop(lock);

    let path = member.data_dir.join("FORMAT");
    let format = fs::read_to_string(&path).unwrap();
    fs::write(&path, format.replace("format: ", "format: 10")).unwrap();
    assert_refused(member, "written by a newer dipper");
    fs::write(&path, format).unwrap();
    assert_starts_with_everything(&mut cluster);
}

#[test]
fn refused_start_leaves_an_interrupted_snapshot_installation_as_it_is() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--preallocate=false"]);
    write(&cluster, "flushed");
    assert!(cluster.stop(VICTIM, WITHIN).success());
    let other_url = cluster.member(0).peer_url.clone();
    let member = cluster.member_mut(VICTIM);
    let mut log = RocksLog::open(&member.data_dir.join("raft")).unwrap();
    let last = log.recovered().last;
    let directory = StateDirectory::name_of(last);
    let kv = member.data_dir.join("kv");
    files::copy_tree(&kv.join("state-0"), &kv.join(&directory));
    log.set_install_intent(Some(InstallIntent {
        index: last.index,
        term: last.term,
        directory,
    }));
    drop(log);
    member.set_flag("name", "m0");
    member.set_flag("initial-advertise-peer-urls", &other_url);
    assert_refused(member, "belongs to another member");
}

#[test]
fn start_that_is_refused_for_a_corrupt_state_changes_no_data_file() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--preallocate=false"]);
    write(&cluster, "first");
    let alarm = request::alarm(AlarmAction::Activate, cluster.member_id(VICTIM), AlarmType::Corrupt);
    cluster.rpc(0).alarm(alarm).unwrap();
    cluster.member_mut(VICTIM).await_exit(WITHIN);
    assert_refused(cluster.member_mut(VICTIM), "alarm CORRUPT");

    cluster.kill(1);
    let member = cluster.member_mut(0);
    member.stop(WITHIN);
    let engine = RocksEngine::open(&member.data_dir.join("kv/state-0"), &RocksOptions::default()).unwrap();
    let (key, _) = engine.snapshot().scan(Family::Cur, &[], None).next().unwrap();
    let mut batch = Batch::default();
    batch.delete(Family::Cur, key);
    engine.write(&batch);
    engine.flush();
    drop(engine);
    member.set_flag("experimental-initial-corrupt-check", "true");
    assert_refused(member, "its keys differ from what was written");
}

/// RocksDB takes the short MANIFEST for that of an older state. Only the comparison with the log can refuse it.
#[test]
fn reading_a_state_with_a_short_manifest_keeps_the_files_that_it_no_longer_lists() {
    let directory = tempfile::tempdir().unwrap();
    let (path, options) = (directory.path(), RocksOptions::default());
    let engine = RocksEngine::open(path, &options).unwrap();
    let manifest = largest(path, "", "MANIFEST");
    let length = fs::metadata(&manifest).unwrap().len();
    let mut batch = Batch::default();
    batch.put(Family::Cur, "key".into(), "value".into());
    engine.write(&batch);
    engine.flush();
    drop(engine);
    files::damage(&manifest, Fault::Truncate(length));

    let before = data_files(path);
    let engine = RocksEngine::open_read_only(path, &options).unwrap().unwrap();
    assert_eq!(engine.get(Family::Cur, b"key"), None);
    drop(engine);
    assert_eq!(data_files(path), before);
}

fn cluster_with_killed_member() -> Cluster {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--preallocate=false"]);
    fill_and_kill(&mut cluster);
    cluster
}

/// Kills the victim once it has SSTs in both databases, a blob file, and entries that only the WAL holds.
pub fn fill_and_kill(cluster: &mut Cluster) {
    write(cluster, "flushed");
    assert!(cluster.stop(VICTIM, WITHIN).success());
    cluster.restart_ready(VICTIM);
    write(cluster, "marked");
    // A member raises MARK over all its entries only after a delay.
    let raft = cluster.member(VICTIM).data_dir.join("raft");
    let last = cluster.rpc(VICTIM).status().unwrap().raft_index;
    Wait::up_to(WITHIN).until("MARK covers the writes", || {
        let mark = MarkFile::open(&raft).unwrap().unwrap();
        mark.written().entry.index >= last
    });
    cluster.kill(VICTIM);
    cluster.await_ready(WITHIN).unwrap();
}

fn write(cluster: &Cluster, prefix: &str) {
    let rpc = cluster.rpc(VICTIM);
    for (key, value_bytes) in (0..).zip([10, 1_000, 100_000]) {
        rpc.put(format!("{prefix}/{key}").as_bytes(), &noise(key, value_bytes))
            .unwrap();
    }
}

fn assert_refused(member: &mut Member, text: &str) {
    let before = data_files(&member.data_dir);
    let Started::Refused(output) = files::start(member) else {
        panic!("the member started instead of reporting {text:?}")
    };
    assert_contains(&output, text);
    assert_eq!(data_files(&member.data_dir), before, "{text}");
}

fn assert_starts_with_everything(cluster: &mut Cluster) {
    cluster.restart_ready(VICTIM);
    let revision = cluster.rpc(VICTIM).get(b"any").unwrap().header.unwrap().revision;
    let dump = |i| state::dump(cluster.client_url(i), revision, &[]);
    assert_eq!(dump(VICTIM), dump(0));
}

/// Returns the hash of each file in a data directory, except for the record of a refused `--force-new-cluster`.
pub fn data_files(root: &Path) -> BTreeMap<PathBuf, u64> {
    let files = files::contents(root).into_iter();
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let hashes = files.map(|(path, content)| (path, hasher.hash_one(content)));
    hashes.filter(|(path, _)| path != Path::new("FORCED")).collect()
}

/// Returns the largest file below `root/part` whose name contains `kind`.
fn largest(root: &Path, part: &str, kind: &str) -> PathBuf {
    let directory = root.join(part);
    let files = files::files_below(&directory).into_iter();
    let paths = files.filter(|file| file.to_string_lossy().contains(kind));
    let paths = paths.map(|file| directory.join(file));
    paths.max_by_key(|path| fs::metadata(path).unwrap().len()).expect(kind)
}

fn halve(file: &Path) {
    files::damage(file, Fault::Truncate(fs::metadata(file).unwrap().len() / 2));
}
