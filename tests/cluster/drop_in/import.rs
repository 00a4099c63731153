//! Starts members on directories that etcd's tools have written.
//!
//! Each pair of files in `fixtures/etcd` is the `member/snap/db` and the first 1 KiB of the WAL of a real directory.
//! The data is that of `put a 1`, `put b 2`, `put a 3`.
//!
//! | fixture | written by |
//! |---|---|
//! | `restored-VERSION` | `snapshot restore` of that version, for member m2 of m1 to m3 at `127.0.0.N:2380` |
//! | `restored-alone-3.7` | `snapshot restore`, for the only member m0 |
//! | `restored-then-ran-3.7` | `snapshot restore`, and then etcd |
//! | `ran-3.4` | etcd, which bootstrapped the directory |

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use dipper_client::{Client, Error, etcdserverpb::LeaseTimeToLiveRequest, prefix_end};
use host::{Cause, data_dir, snapshots::save_offline};
use kv::backup::Import;
use testkit::{
    Cluster, Kind,
    copies::State,
    files::{self, Fault, Started, contents},
    programs, request,
    rpc::{block_on, runtime},
};

use super::{WITHIN, stdout};
use crate::backup::save;

const SEGMENT: &str = "0000000000000000-0000000000000000.wal";
const LOGINS: &[(&str, &str)] = &[("root", "password"), ("app", "password")];
const ALONE: &str = "restored-alone-3.7";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../raft-node/tests/fixtures/etcd")
        .join(name)
}

/// Lays a fixture out as etcd does.
fn lay_out(name: &str, data_dir: &Path, wal_dir: Option<&Path>) {
    let (snap, default) = (data_dir.join("member/snap"), data_dir.join("member/wal"));
    let wal_dir = wal_dir.unwrap_or(&default);
    for (suffix, directory, file) in [("db", &*snap, "db"), ("wal", wal_dir, SEGMENT)] {
        fs::create_dir_all(directory).unwrap();
        fs::copy(fixture(&format!("{name}.{suffix}")), directory.join(file)).unwrap();
    }
}

/// Runs `dipper` through `command` with an occupied port, which ends a start that gets past the import.
fn start_without_ports(mut command: Command, data_dir: &Path, wal_dir: Option<&Path>) -> Output {
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", occupied.local_addr().unwrap());
    let flags = ["listen-peer-urls", "listen-client-urls", "advertise-client-urls"];
    command.args(flags.map(|flag| format!("--{flag}={url}")));
    command.arg(format!("--data-dir={}", data_dir.display()));
    command.args(wal_dir.map(|wal_dir| format!("--wal-dir={}", wal_dir.display())));
    command.output().unwrap()
}

/// Runs only the import. Returns the error message if it is refused.
fn import(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(), String> {
    let output = start_without_ports(Command::new(programs::dipper()), data_dir, wal_dir);
    let log = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{log}");
    let (_, error) = log.rsplit_once("dipper: ").unwrap();
    let error = error.lines().next().unwrap();
    if error.contains(Cause::Listen.phrase()) {
        return Ok(());
    }
    Err(error.to_owned())
}

/// Asserts that the directories hold a member with the fixture's data, and etcd's files unchanged but set aside.
fn assert_imported(name: &str, data_dir: &Path, wal_dir: Option<&Path>) {
    let scratch = tempfile::tempdir().unwrap();
    let saved = save_offline(
        data_dir,
        host::data_dir::LogUse::Replay(wal_dir),
        &scratch.path().join("db"),
        &mut |_, _, _| {},
    )
    .unwrap();
    assert_eq!((saved.keys, saved.revision), (2, 4 + Import::STEP));
    let wal = match wal_dir {
        Some(wal_dir) => wal_dir.join(format!("{SEGMENT}.imported")),
        None => data_dir.join("member.imported/wal").join(SEGMENT),
    };
    for (suffix, kept) in [("db", data_dir.join("member.imported/snap/db")), ("wal", wal)] {
        assert!(fs::read(kept).unwrap() == fs::read(fixture(&format!("{name}.{suffix}"))).unwrap());
    }
    for directory in [Some(data_dir), wal_dir].into_iter().flatten() {
        for gone in ["member", "IMPORTING", SEGMENT] {
            assert!(!directory.join(gone).exists(), "{gone}");
        }
    }
}

/// Asserts that the import is refused with `text` and changes nothing.
fn assert_refused(data_dir: &Path, cause: Cause, text: &str) {
    let before = contents(data_dir);
    let refusal = import(data_dir, None).unwrap_err();
    assert!(refusal.contains(cause.phrase()) && refusal.contains(text), "{refusal}");
    let mut check = Command::new(programs::dipper());
    check.arg("--check");
    let checked = String::from_utf8(start_without_ports(check, data_dir, None).stderr).unwrap();
    assert!(checked.contains(&refusal), "{checked}");
    assert!(contents(data_dir) == before);
}

#[test]
fn member_starts_on_what_etcdutl_has_restored_and_imports_it_once() {
    // As in etcd, a restored directory overrides the initial cluster flags.
    let mut cluster = Cluster::prepare_dipper(1, &["--initial-cluster-state=existing"]);
    let data_dir = cluster.member(0).data_dir.clone();
    lay_out(ALONE, &data_dir, None);
    let before = contents(&data_dir);
    let checked = stdout(
        Command::new(programs::dipper())
            .args(&cluster.member(0).arguments)
            .arg("--check"),
    );
    assert!(checked.contains("holds a restored etcd snapshot"), "{checked}");
    assert!(contents(&data_dir) == before);

    cluster.start_all();
    let rpc = cluster.rpc(0);
    let a = rpc.get(b"a").unwrap().kvs.remove(0);
    assert_eq!((&a.value[..], a.create_revision, a.mod_revision), (&b"3"[..], 2, 4));
    assert_eq!(
        rpc.put(b"a", b"new").unwrap().header.unwrap().revision,
        5 + Import::STEP
    );
    cluster.kill(0);
    cluster.restart_ready(0);
    let rpc = cluster.rpc(0);
    assert_eq!(rpc.get(b"a").unwrap().kvs[0].value, "new");
}

#[test]
fn restores_of_every_etcd_version_import_as_the_same_member() {
    let identities = ["restored-3.4", "restored-3.5", "restored-3.7"].map(|name| {
        let directory = tempfile::tempdir().unwrap();
        let (data_dir, wal_dir) = (directory.path().join("data"), directory.path().join("wal"));
        let wal_dir = (name == "restored-3.5").then_some(&*wal_dir);
        lay_out(name, &data_dir, wal_dir);
        import(&data_dir, wal_dir).unwrap();
        assert_imported(name, &data_dir, wal_dir);
        data_dir::check(&data_dir, wal_dir).unwrap().unwrap().0.0
    });
    // The ID that etcd gave m2.
    assert_eq!(identities, [2_533_347_876_291_518_694; 3]);
}

#[test]
fn directory_of_an_etcd_member_that_has_run_is_refused_with_the_migration_commands() {
    for name in ["ran-3.4", "restored-then-ran-3.7"] {
        let mut cluster = Cluster::prepare_dipper(1, &[]);
        let data_dir = cluster.member(0).data_dir.clone();
        lay_out(name, &data_dir, None);
        assert_refused(&data_dir, Cause::Foreign, "an etcd member has run on it");
        let Started::Refused(log) = files::start(cluster.member_mut(0)) else {
            panic!("a member serves from {name}");
        };
        for command in [
            "etcdctl snapshot save backup.db",
            "dipperctl snapshot restore backup.db",
        ] {
            assert!(log.contains(command), "{log}");
        }
    }
    let directory = tempfile::tempdir().unwrap();
    lay_out(ALONE, directory.path(), None);
    let second = directory
        .path()
        .join("member/wal/0000000000000001-0000000000000009.wal");
    fs::write(second, "").unwrap();
    assert_refused(directory.path(), Cause::Foreign, "an etcd member has run on it");
}

#[test]
fn damaged_or_incomplete_restore_is_refused() {
    let wal = format!("member/wal/{SEGMENT}");
    for (file, fault, text) in [
        (&*wal, Fault::Truncate(100), "is truncated"),
        (&wal, Fault::Flip(150), "wrong checksum"),
        ("member/snap/db", Fault::Truncate(8192), "the file is truncated"),
        ("member/snap/db", Fault::Truncate(0), "snap/db"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        lay_out(ALONE, directory.path(), None);
        files::damage(&directory.path().join(file), fault);
        assert_refused(directory.path(), Cause::DamagedFile, text);
    }
    let directory = tempfile::tempdir().unwrap();
    lay_out(ALONE, directory.path(), None);
    let database = directory.path().join("member/snap/db");
    fs::copy(fixture("restored-then-ran-3.7.db"), database).unwrap();
    assert_refused(directory.path(), Cause::DamagedFile, "but the WAL ends at index 1");
    fs::remove_file(directory.path().join(wal)).unwrap();
    assert_refused(directory.path(), Cause::DamagedFile, "there is no WAL");
}

#[test]
fn restore_that_etcd_has_open_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    lay_out(ALONE, directory.path(), None);
    let database = File::open(directory.path().join("member/snap/db")).unwrap();
    database.lock().unwrap();
    assert_refused(directory.path(), Cause::InUse, "Stop etcd");
}

#[test]
fn restore_beside_a_members_data_is_neither_ignored_nor_imported_over_it() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path();
    lay_out(ALONE, data_dir, None);
    import(data_dir, None).unwrap();
    lay_out("restored-3.7", data_dir, None);
    assert_refused(data_dir, Cause::Unusable, "it holds a dipper member's data");
    fs::remove_file(data_dir.join("FORMAT")).unwrap();
    assert_refused(data_dir, Cause::Unusable, "it holds a dipper member's data");

    for part in ["kv", "raft"] {
        fs::remove_dir_all(data_dir.join(part)).unwrap();
    }
    import(data_dir, None).unwrap();
    assert_imported(ALONE, data_dir, None);
    assert!(data_dir.join("member.2.imported/snap/db").exists());
}

#[test]
#[ignore = "make test-compat: needs strace"]
fn import_survives_a_kill_at_every_step() {
    const CALLS_MAX: usize = 500;
    // strace counts each system call separately. `?` accepts names that this architecture lacks.
    const RENAME: &str = "?rename,?renameat,?renameat2";
    for (calls, has_wal_dir) in [
        ("fsync", true),
        (RENAME, true),
        ("?unlink,?unlinkat", true),
        (RENAME, false),
    ] {
        let survives_kill = |number: &usize| {
            let directory = tempfile::tempdir().unwrap();
            let (data_dir, wal_dir) = (directory.path().join("data"), directory.path().join("wal"));
            let wal_dir = has_wal_dir.then_some(&*wal_dir);
            lay_out(ALONE, &data_dir, wal_dir);
            let mut strace = Command::new(programs::strace());
            let inject = format!("--inject={calls}:signal=KILL:when={number}");
            strace.args(["-o", "/dev/null", &inject]).arg(programs::dipper());
            let output = start_without_ports(strace, &data_dir, wal_dir);
            let was_killed = output.status.signal() == Some(libc::SIGKILL);
            let log = String::from_utf8_lossy(&output.stderr);
            assert!(was_killed || log.contains(Cause::Listen.phrase()), "{log}");
            import(&data_dir, wal_dir).unwrap_or_else(|error| panic!("after {calls} {number}: {error}"));
            assert_imported(ALONE, &data_dir, wal_dir);
            was_killed
        };
        let kills = (1..CALLS_MAX).take_while(survives_kill).count();
        println!("{calls}: {kills} kills");
        assert!((1..CALLS_MAX - 1).contains(&kills));
    }
}

/// Saves a snapshot of a cluster with a lease and users. Returns the lease's ID and the state.
fn save_with_lease_and_users(kind: Kind, to: &Path) -> (i64, State) {
    let cluster = Cluster::start(kind, 1, &["--bcrypt-cost=4"]);
    let client = connect(cluster.client_url(0), None);
    let lease = block_on(async {
        let lease = client.lease_grant(3000).await.unwrap().id;
        client.put("app/leased", "v").lease(lease).await.unwrap();
        client.put("secret", "v").await.unwrap();
        for name in ["root", "app"] {
            client.user_add(name, "password").await.unwrap();
            client.role_add(name).await.unwrap();
            client.user_grant_role(name, name).await.unwrap();
        }
        let permission = request::read_write("app/", prefix_end(b"app/"));
        client.role_grant_permission("app", permission).await.unwrap();
        client.auth_enable().await.unwrap();
        lease
    });
    let root = connect(cluster.client_url(0), Some("root"));
    // etcd's snapshot lacks writes that its backend has not committed yet. Defragmenting commits them.
    block_on(root.defragment()).unwrap();
    save(&root, to);
    (lease, State::with_logins(cluster.client_url(0), LOGINS))
}

fn connect(url: &str, user: Option<&str>) -> Client {
    let _inside = runtime().enter();
    let builder = Client::builder().endpoints([url]);
    let builder = match user {
        Some(user) => builder.user(user, "password"),
        None => builder,
    };
    builder.lazy().unwrap().with_deadline(WITHIN)
}

#[test]
#[ignore = "make test-compat: needs etcd 3.4, 3.5 and 3.7"]
fn three_members_form_one_cluster_from_what_etcdutl_has_restored() {
    let (etcd_35, etcd_37) = (programs::etcd_35(), programs::etcd_37());
    let of = |binary: &PathBuf| Kind::Etcd { binary: binary.clone() };
    for (source, tool, bump) in [
        (Kind::Dipper, etcd_37.with_file_name("etcdutl"), 0),
        (Kind::Dipper, etcd_37.with_file_name("etcdutl"), 1000),
        (of(&etcd_37), etcd_37.with_file_name("etcdutl"), 1000),
        (of(&etcd_35), etcd_37.with_file_name("etcdutl"), 0),
        (Kind::etcd(), programs::etcdctl(), 0),
    ] {
        let mut cluster = Cluster::prepare_dipper(3, &[]);
        let file = cluster.directory().join("backup.db");
        let (lease, saved) = save_with_lease_and_users(source, &file);
        let bump_flag = format!("--bump-revision={bump}");
        let mut restore = vec!["snapshot", "restore", file.to_str().unwrap()];
        if bump > 0 {
            restore.extend([&bump_flag, "--mark-compacted"]);
        }
        cluster.restore_all(&tool, &restore);
        cluster.start_all_and_probe("/readyz");
        // etcd's own bump leaves the auth revision alone.
        let mut expected = if bump > 0 { saved } else { saved.bumped(Import::STEP) };
        expected.revision += bump;
        State::with_logins(cluster.client_url(0), LOGINS).assert_copies(&expected);
        check_restored(&cluster, lease, expected.revision);
    }
}

fn check_restored(cluster: &Cluster, lease: i64, revision: i64) {
    let roots = [0, 1, 2].map(|i| connect(cluster.client_url(i), Some("root")));
    let app = connect(cluster.client_url(1), Some("app"));
    block_on(async {
        let first = roots[0].get("").from_key().await.unwrap();
        let cluster_id = first.header.unwrap().cluster_id;
        assert_eq!((first.kvs.len(), first.kvs[0].lease), (2, lease));
        for root in &roots {
            let found = root.get("").from_key().await.unwrap();
            let header = found.header.unwrap();
            assert_eq!((header.cluster_id, header.revision), (cluster_id, revision));
            assert_eq!(found.kvs, first.kvs);
            assert_eq!(root.member_list().await.unwrap().members.len(), 3);
        }
        let request = LeaseTimeToLiveRequest { id: lease, keys: true };
        let found = roots[2].lease_time_to_live(request).await.unwrap();
        assert_eq!((found.granted_ttl, found.keys.len()), (3000, 1));
        let early = async {
            roots[2]
                .watch("secret")
                .start_revision(revision - 1)
                .await?
                .next()
                .await
                .unwrap()
        }
        .await;
        assert!(
            matches!(early, Err(Error::Compacted { compact_revision }) if compact_revision == revision),
            "{early:?}"
        );
        let denied = app.get("secret").await.unwrap_err();
        assert!(denied.to_string().contains("permission denied"), "{denied}");
        let put = app.put("app/new", "v").await.unwrap();
        assert_eq!(put.header.unwrap().revision, revision + 1);
        assert_eq!(roots[2].get("app/new").await.unwrap().kvs.len(), 1);
    });
}
