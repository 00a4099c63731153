//! Snapshot compatibility: etcd can restore Dipper's snapshots and Dipper can restore etcd's, with the whole state.
//! Set `DIPPER_BACKUP_KEYS=200000` for a larger run.

use std::{
    fs::{
        File, {self},
    },
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use dipper_client::{Client, ConnectOptions, Error, etcdserverpb as pb, mvccpb::KeyValue};
use host::snapshots::{
    Import, SnapshotFile,
    restore::{NewMember, restore},
};
use pb::{AlarmType, alarm_request::AlarmAction, request_op::Request};
use raft_node::config::{Config, Parsed};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    ctl::dipperctl,
    files::copy_tree,
    process::all_text,
    programs, request,
    rpc::block_on,
    text::assert_contains,
    wait::Wait,
};

const WAIT: Wait = Wait::up_to(Duration::from_mins(1));
const KEYS: usize = 20_000;
/// Storage quota flag. The quota is high enough for the large values, even with a large `DIPPER_BACKUP_KEYS`.
const QUOTA: &str = "--quota-backend-bytes=17179869184";

fn client(cluster: &Cluster, member: usize) -> Client {
    let _inside = testkit::rpc::runtime().enter();
    Client::lazy([cluster.client_url(member)], ConnectOptions::default()).unwrap()
}

/// Writes, overwrites and deletes keys, some with leases. The last write deletes several keys.
async fn fill(client: &Client, keys: usize) {
    let lease = client.lease_grant(3000).await.unwrap().id;
    let other = client
        .lease_grant_with(pb::LeaseGrantRequest { ttl: 4000, id: -7 })
        .await
        .unwrap()
        .id;
    let value = |key: usize| {
        vec![
            key as u8;
            if key.is_multiple_of(1000) {
                100_000
            } else {
                20 + key * 37 % 1500
            }
        ]
    };
    let mut puts = Vec::new();
    for key in 0..keys {
        let put = client.put(format!("key/{:08}", key * 7919 % keys), value(key));
        puts.push(Request::RequestPut(
            match key % 11 {
                0 => put.lease(lease),
                1 => put.lease(other),
                _ => put,
            }
            .into_request(),
        ));
        if puts.len() == 100 || key + 1 == keys {
            let txn = puts.drain(..).fold(client.txn(), dipper_client::Txn::then);
            txn.send().await.unwrap();
        }
    }
    for key in (0..keys).step_by(3) {
        if key < 3000 {
            client.put(format!("key/{key:08}"), "again").send().await.unwrap();
        }
    }
    client.delete("key/00000005").send().await.unwrap();
    client.put("last", "put").send().await.unwrap();
    let deleted = client.delete("key/0000001").prefix().send().await.unwrap().deleted;
    assert!(deleted > 1, "the last write deletes several");
}

/// Returns the events in the first response of a watch that starts at `revision`.
async fn last_events(client: &Client, revision: i64) -> Vec<(i32, KeyValue)> {
    let mut watch = client.watch("").from_key().start_revision(revision).await.unwrap();
    let events = watch.next().await.unwrap().unwrap().events;
    events
        .into_iter()
        .map(|event| (event.r#type, event.kv.unwrap()))
        .collect()
}

pub fn save(client: &Client, to: &Path) {
    block_on(async {
        let mut snapshot = client.snapshot().await.unwrap();
        let mut file = File::create(to).unwrap();
        while let Some(piece) = snapshot.next().await {
            file.write_all(&piece.unwrap()).unwrap();
        }
        assert_eq!(snapshot.bytes_left(), Some(0));
    });
}

/// Restores a snapshot as `dipperctl snapshot restore` does, using the member's flags.
fn restore_into(cluster: &Cluster, member: usize, snapshot: &Path, bump_revision: i64) -> Result<i64, String> {
    restore_with(
        cluster,
        member,
        snapshot,
        Import {
            bump_revision,
            ..Import::default()
        },
    )
}

/// Makes an unwritten cluster the standby of an unwritten source, with the steps of `dipperctl follow`.
pub fn make_standby(cluster: &mut Cluster) {
    use proto::node::{CopiedUsers, RestoreClear, RestoreClose, RestoreOpen, RestoreStep, Standby, restore_step::Step};
    cluster.await_version();
    let client = block_on(Client::builder().endpoints([cluster.client_url(0)]).connect()).unwrap();
    let close = RestoreClose {
        timeout_ms: 60_000,
        standby: Some(Standby::default()),
        ..RestoreClose::default()
    };
    let clear = RestoreClear {
        revision: 1,
        ..RestoreClear::default()
    };
    let open = RestoreOpen {
        users: Some(CopiedUsers {
            auth_revision: 1,
            ..CopiedUsers::default()
        }),
        ..RestoreOpen::default()
    };
    for step in [Step::Close(close), Step::Clear(clear), Step::Open(open)] {
        let step = Some(step);
        block_on(client.restore_step(&RestoreStep { id: 1, step })).unwrap();
    }
}

/// Like `restore_into`, but takes import options.
pub fn restore_with(cluster: &Cluster, member: usize, snapshot: &Path, import: Import) -> Result<i64, String> {
    let arguments = cluster.member(member).arguments.iter().map(Into::into);
    let Ok(Parsed::Run { config, .. }) = Config::parse(arguments, std::iter::empty()) else {
        panic!("the member's flags do not parse")
    };
    let config: Box<Config> = config;
    let file = SnapshotFile::find(snapshot).unwrap();
    file.verify(|_| {}).map_err(|error| error.to_string())?;
    let member = NewMember {
        data_dir: &config.data_dir,
        wal_dir: config.wal_dir.as_deref(),
        name: &config.name,
        members: &config.initial_cluster,
    };
    let restored = restore(&member, &file, import, |_| {});
    restored
        .map(|restored| restored.revision)
        .map_err(|error| error.to_string())
}

fn keys() -> usize {
    std::env::var("DIPPER_BACKUP_KEYS").map_or(KEYS, |keys| keys.parse().unwrap())
}

fn raise_alarm(cluster: &Cluster) {
    let alarm = request::alarm(AlarmAction::Activate, 5, AlarmType::Nospace);
    cluster.rpc(0).alarm(alarm).unwrap();
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn etcd_restores_dipper_snapshot() {
    let etcd = programs::etcd_37();
    let dipper = Cluster::start(Kind::Dipper, 3, &[QUOTA]);
    let from = client(&dipper, 1);
    block_on(fill(&from, keys()));
    add_lease_and_user(dipper.client_url(0), "app");
    raise_alarm(&dipper);
    let snapshot = dipper.directory().join("snapshot");
    save(&from, &snapshot);
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Etcd { binary: etcd.clone() }, 1, &[QUOTA]);
    let member = cluster.member(0);
    let utility = |arguments: &[String]| {
        let done = Command::new(etcd.with_file_name("etcdutl"))
            .args(arguments)
            .output()
            .unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap()
    };
    let path = snapshot.display().to_string();
    // `etcdutl snapshot status` also checks every page.
    let status = utility(&[
        "snapshot".into(),
        "status".into(),
        "--write-out=json".into(),
        path.clone(),
    ]);
    let own = SnapshotFile::find(&snapshot).unwrap();
    let own = host::snapshots::Status::read(&own.open().unwrap(), |_| {}).unwrap();
    assert!(status.contains(&format!("\"hash\":{}", own.hash)), "{status} {own:?}");
    let of_restore = [
        "--name",
        "--data-dir",
        "--initial-cluster=",
        "--initial-cluster-token",
        "--initial-advertise",
    ];
    let flags = member
        .arguments
        .iter()
        .filter(|flag| of_restore.iter().any(|wanted| flag.starts_with(wanted)));
    let restore: Vec<String> = ["snapshot".into(), "restore".into(), path]
        .into_iter()
        .chain(flags.cloned())
        .collect();
    utility(&restore);
    cluster.restart_ready(0);
    let to = client(&cluster, 0);
    let expected = State::of(dipper.client_url(1));
    assert_eq!(
        block_on(from.get("").from_key().count_only().send()).unwrap().count,
        own.total_keys as i64
    );
    State::of(cluster.client_url(0)).assert_copies(&expected);
    let revision = expected.revision;
    assert_eq!(
        block_on(last_events(&to, revision)),
        block_on(last_events(&from, revision))
    );
    // Earlier history is not restored. A watch must get a compaction error instead of silently missing events.
    let early = block_on(async {
        to.watch("")
            .from_key()
            .start_revision(revision - 1)
            .await?
            .next()
            .await
            .unwrap()
    });
    assert!(
        matches!(early, Err(Error::Compacted { compact_revision }) if compact_revision == revision),
        "{early:?}"
    );
}

fn dipper_restores_etcd_snapshot(etcd: PathBuf) {
    let etcd = Cluster::start(Kind::Etcd { binary: etcd }, 1, &[QUOTA]);
    let from = client(&etcd, 0);
    block_on(fill(&from, keys()));
    add_lease_and_user(etcd.client_url(0), "app");
    raise_alarm(&etcd);
    let snapshot = etcd.directory().join("snapshot");
    save(&from, &snapshot);
    let mut cluster = Cluster::prepare_dipper(3, &[QUOTA]);
    for member in 0..3 {
        restore_into(&cluster, member, &snapshot, 0).unwrap();
        cluster.restart(member);
    }
    cluster.await_ready(Duration::from_mins(1)).unwrap();
    let expected = State::of(etcd.client_url(0));
    for member in 0..3 {
        let to = client(&cluster, member);
        State::of(cluster.client_url(member)).assert_copies(&expected);
        let last = block_on(last_events(&to, expected.revision));
        assert_eq!(last, block_on(last_events(&from, expected.revision)));
    }
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn dipper_restores_etcd_37_snapshot() {
    dipper_restores_etcd_snapshot(programs::etcd_37());
}

#[test]
#[ignore = "make test-compat: needs etcd 3.5"]
fn dipper_restores_etcd_35_snapshot() {
    dipper_restores_etcd_snapshot(programs::etcd_35());
}

#[test]
#[ignore = "make test-compat: needs Debian's etcd"]
fn dipper_restores_etcd_34_snapshot() {
    dipper_restores_etcd_snapshot(programs::etcd());
}

/// A restored cluster holds an older state, so neither members nor clients may mistake it for the original cluster.
/// No key has the revision of a restored cluster.
#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn etcd_raises_the_revision_of_a_snapshot_that_was_saved_after_a_restore() {
    let old = Cluster::start(Kind::Dipper, 1, &[]);
    old.rpc(0).put(b"k", b"v").unwrap();
    let [first, second] = ["first", "second"].map(|name| old.directory().join(name));
    save(&client(&old, 0), &first);
    let mut restored = Cluster::prepare_dipper(1, &[]);
    assert_eq!(restore_into(&restored, 0, &first, 100), Ok(102));
    restored.start_all();
    save(&client(&restored, 0), &second);
    let file = SnapshotFile::find(&second).unwrap();
    let status = host::snapshots::Status::read(&file.open().unwrap(), |_| {}).unwrap();
    assert_eq!((status.revision, status.total_keys), (102, 1));

    let binary = programs::etcd_37();
    let etcdutl = binary.with_file_name("etcdutl");
    let mut etcd = Cluster::prepare(&std::env::temp_dir(), &Kind::Etcd { binary }, 1, &[]);
    let second = second.display().to_string();
    let restore = [
        "snapshot",
        "restore",
        &second,
        "--bump-revision=100",
        "--mark-compacted",
    ];
    etcd.restore_all(&etcdutl, &restore);
    etcd.start_all();
    State::of(etcd.client_url(0)).assert_copies(&State::of(restored.client_url(0)).bumped(100));
}

#[test]
fn restored_cluster_rejects_old_watches_and_a_member_restored_from_another_snapshot() {
    let mut old = Cluster::start(Kind::Dipper, 3, &[]);
    let from = client(&old, 0);
    let put = |client: &Client, key: &str| {
        block_on(client.put(key.to_owned(), "v").send())
            .unwrap()
            .header
            .unwrap()
            .revision
    };
    put(&from, "a");
    let first = old.directory().join("first");
    add_lease_and_user(old.client_url(0), "app");
    save(&from, &first);
    let expected = State::of(old.client_url(0)).bumped(100);
    let seen = put(&from, "b");
    let second = old.directory().join("second");
    save(&from, &second);

    let mut new = Cluster::prepare_dipper(3, &[]);
    assert_eq!(restore_into(&new, 0, &first, 100), Ok(seen - 1 + 100));
    assert_eq!(restore_into(&new, 1, &first, 100), Ok(seen - 1 + 100));
    let again = restore_into(&new, 1, &first, 100).unwrap_err();
    assert!(again.contains("it is not empty"), "{again}");
    // Restore member 2 from a later snapshot. Its state differs, so it must not join the other two.
    restore_into(&new, 2, &second, 99).unwrap();
    for member in 0..3 {
        new.restart(member);
    }
    for member in 0..2 {
        new.await_member(member, Instant::now() + Duration::from_mins(1))
            .unwrap();
    }
    let to = client(&new, 0);
    State::of(new.client_url(0)).assert_copies(&expected);
    assert!(!new.rpc(2).serves(), "member 2 must not have a leader");
    // A watch resumed from the old cluster gets a compaction error, regardless of what the new cluster has written.
    put(&to, "c");
    let resumed = block_on(async {
        to.watch("")
            .from_key()
            .start_revision(seen + 1)
            .await?
            .next()
            .await
            .unwrap()
    });
    assert!(matches!(resumed, Err(Error::Compacted { .. })), "{resumed:?}");

    // Member 2 can join once it is restored from the same snapshot as the other two.
    new.kill(2);
    fs::remove_dir_all(&new.member(2).data_dir).unwrap();
    restore_into(&new, 2, &first, 100).unwrap();
    new.restart_ready(2);
    assert_eq!(block_on(client(&new, 2).get("c").send()).unwrap().count, 1);
    State::of(new.client_url(2)).assert_copies(&State::of(new.client_url(0)));
    old.kill(0);
}

#[test]
fn restore_rejects_corrupt_or_truncated_snapshot_and_can_be_retried() {
    let old = Cluster::start(Kind::Dipper, 1, &[]);
    let from = client(&old, 0);
    for key in 0..100 {
        block_on(from.put(format!("{key}"), vec![b'v'; 1000]).send()).unwrap();
    }
    let path = old.directory().join("snapshot");
    save(&from, &path);
    let whole = fs::read(&path).unwrap();
    let mut new = Cluster::prepare_dipper(1, &[]);
    for (at, bytes) in [
        (whole.len() / 2, whole.clone()),
        (0, whole[..whole.len() - 5000].to_vec()),
    ] {
        let mut bytes = bytes;
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        let refused = restore_into(&new, 0, &path, 0).unwrap_err();
        assert!(
            refused.contains("has changed since it was saved") || refused.contains("is truncated"),
            "{refused}"
        );
    }
    fs::write(&path, whole).unwrap();
    restore_into(&new, 0, &path, 0).unwrap();
    new.restart_ready(0);
    State::of(new.client_url(0)).assert_copies(&State::of(old.client_url(0)));
}

#[test]
fn automatic_backup_replaces_the_previous_one_and_its_age_is_exported_as_a_metric() {
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().join("backups");
    let flags = [
        "--backup-interval=10s",
        "--backup-keep=1",
        &format!("--backup-dir={}", place.display()),
    ];
    let old = Cluster::start(Kind::Dipper, 1, &flags);
    let names = || -> Vec<PathBuf> {
        let entries = fs::read_dir(&place).into_iter().flatten();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| !path.to_str().unwrap().ends_with("-owner"))
            .collect()
    };
    let is_whole = |names: &[PathBuf]| matches!(names, [one] if one.extension().is_some_and(|end| end == "db"));
    let deadline = Instant::now() + Duration::from_mins(1);
    let wait_for = |what: &str, is_there: &dyn Fn() -> bool| {
        while !is_there() {
            assert!(Instant::now() < deadline, "no {what} in {:?}", names());
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    wait_for("first backup", &|| is_whole(&names()));
    let first = names();
    add_lease_and_user(old.client_url(0), "app");
    block_on(client(&old, 0).put("a", "b").send()).unwrap();
    wait_for("second one alone", &|| is_whole(&names()) && names() != first);
    let page = old.metrics(0);
    let metric = |name: &str| -> u64 {
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap().parse().unwrap()
    };
    assert!(metric("dipper_backup_age_seconds") < 10);
    assert_eq!(metric("dipper_backup_failures_total"), 0);
    let mut new = Cluster::prepare_dipper(1, &[]);
    assert_eq!(restore_into(&new, 0, &names()[0], 0), Ok(2));
    new.restart_ready(0);
    State::of(new.client_url(0)).assert_copies(&State::of(old.client_url(0)));
}

/// Makes `member` write a backup to `directory` when it starts without one, and keep only that.
fn schedule_backups(cluster: &mut Cluster, member: usize, directory: &Path) {
    let member = cluster.member_mut(member);
    member.set_flag("backup-interval", "1h");
    member.set_flag("backup-keep", "1");
    member.set_flag("backup-dir", directory.to_str().unwrap());
}

fn backups_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|end| end == "db"))
        .collect()
}

/// Waits for a backup that is not among `known`, and returns it.
fn await_backup(directory: &Path, known: &[PathBuf]) -> PathBuf {
    let find = || backups_in(directory).into_iter().find(|path| !known.contains(path));
    WAIT.until("a backup", || find().is_some());
    find().unwrap()
}

/// Renames a backup as if it had been written years ago, and returns its new path.
fn backdate(backup: &Path) -> PathBuf {
    let mut parts: Vec<_> = backup.file_name().unwrap().to_str().unwrap().split('-').collect();
    parts[2] = "20200101T000000Z";
    let old = backup.with_file_name(parts.join("-"));
    fs::rename(backup, &old).unwrap();
    old
}

fn await_unpruned(cluster: &Cluster, member: usize, count: usize) {
    let line = format!("\ndipper_backup_unpruned_files {count}\n");
    WAIT.until("the report of old backups", || cluster.metrics(member).contains(&line));
}

#[test]
fn scheduled_backups_from_before_a_wipe_a_recovery_or_an_upgrade_are_kept_and_reported() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let directory = cluster.directory().join("backups");
    schedule_backups(&mut cluster, 0, &directory);
    cluster.start_all();
    let mut kept = vec![backdate(&await_backup(&directory, &[]))];
    kept.push(directory.join(format!("dipper-{:x}-20200101T000000Z.db", cluster.member_id(0))));
    fs::write(&kept[1], "").unwrap();

    cluster.kill(0);
    fs::remove_dir_all(&cluster.member(0).data_dir).unwrap();
    cluster.restart_ready(0);
    kept.push(backdate(&await_backup(&directory, &kept)));
    await_unpruned(&cluster, 0, 2);

    cluster.kill(0);
    cluster.member_mut(0).set_flag("force-new-cluster", "true");
    cluster.restart_ready(0);
    let newest = await_backup(&directory, &kept);
    await_unpruned(&cluster, 0, 3);

    // A restart continues the history, so the next backup replaces this one.
    cluster.kill(0);
    let replaced = backdate(&newest);
    cluster.member_mut(0).set_flag("force-new-cluster", "false");
    cluster.restart_ready(0);
    WAIT.until("pruning", || !replaced.exists());
    assert!(kept.iter().all(|path| path.exists()), "{:?}", backups_in(&directory));
}

#[test]
fn replacement_prunes_the_scheduled_backups_of_a_member_that_it_never_met() {
    let mut cluster = Cluster::prepare_dipper(2, &[]);
    let directory = cluster.directory().join("backups");
    schedule_backups(&mut cluster, 1, &directory);
    cluster.start_all();
    let old = backdate(&await_backup(&directory, &[]));
    let removed = cluster.member_id(1);
    WAIT.until_ok(|| cluster.rpc(0).member_remove(removed));
    cluster.kill(1);

    // The replacement stays a learner, which must get a quorum's confirmation too.
    let new = cluster.add_newcomer(true);
    schedule_backups(&mut cluster, new, &directory);
    cluster.restart(new);
    WAIT.until("pruning", || !old.exists());
    assert_eq!(backups_in(&directory).len(), 1);
}

#[test]
fn member_without_a_quorum_writes_no_scheduled_backup() {
    let mut cluster = Cluster::prepare_dipper(2, &[]);
    let directory = cluster.directory().join("backups");
    schedule_backups(&mut cluster, 0, &directory);
    cluster.member_mut(0).set_flag("backup-interval", "10s");
    cluster.start_all();
    let first = await_backup(&directory, &[]);
    cluster.kill(1);
    WAIT.until("a failed backup", || cluster.metric(0, "dipper_backup_failing") > 0.0);
    assert!(cluster.member(0).log_text().contains("no quorum has confirmed"));
    assert_eq!(backups_in(&directory), [first]);
}

#[test]
fn copy_of_a_member_leaves_the_backups_of_the_original_to_it() {
    let mut original = Cluster::prepare_dipper(1, &[]);
    let directory = original.directory().join("backups");
    schedule_backups(&mut original, 0, &directory);
    original.start_all();
    let first = await_backup(&directory, &[]);
    original.stop(0, Duration::from_mins(1));
    let old = backdate(&first);

    let mut copy = Cluster::prepare_dipper(1, &[]);
    copy_tree(&original.member(0).data_dir, &copy.member(0).data_dir);
    schedule_backups(&mut copy, 0, &directory);
    copy.start_all();
    let of_copy = await_backup(&directory, std::slice::from_ref(&old));
    await_unpruned(&copy, 0, 1);
    copy.stop(0, Duration::from_mins(1));
    assert!(old.exists());

    let of_copy = backdate(&of_copy);
    original.restart_ready(0);
    WAIT.until("the original to prune its backup", || !old.exists());
    assert!(of_copy.exists());
    copy.restart_ready(0);
    WAIT.until("the copy to prune its backup", || !of_copy.exists());
    assert_eq!(backups_in(&directory).len(), 2);
}

#[test]
fn member_writes_no_plaintext_backup_while_a_peer_has_recipients() {
    let mut cluster = Cluster::prepare_dipper(2, &[]);
    let directory = cluster.directory().join("backups");
    schedule_backups(&mut cluster, 0, &directory);
    cluster.member_mut(0).set_flag("backup-interval", "10s");
    let key = cluster.directory().join("key");
    let key = dipperctl(&["snapshot", "keygen", key.to_str().unwrap()]);
    cluster
        .member_mut(1)
        .set_flag("backup-recipients", key.lines().next().unwrap());
    cluster.start_all();
    let refusal = "member m1 has --backup-recipients";
    cluster.member_mut(0).await_log(refusal, Duration::from_mins(1));
    assert_eq!(cluster.metric(0, "dipper_backup_failing"), 1.0);
    assert_eq!(backups_in(&directory), [] as [PathBuf; 0]);

    cluster.stop(1, Duration::from_mins(1));
    let arguments = &mut cluster.member_mut(1).arguments;
    arguments.retain(|flag| !flag.starts_with("--backup-recipients"));
    cluster.restart_ready(1);
    await_backup(&directory, &[]);
}

#[test]
#[ignore = "make test-faults: needs root for mounts"]
fn backups_on_the_root_file_system_of_a_container_are_refused() {
    // Runs its arguments on an overlay that has this machine's directories, and the current one as /volume.
    const CONTAINER: &str = r#"set -e
        mount --mkdir -t tmpfs tmpfs layers
        mkdir layers/lower layers/upper layers/work layers/merged
        mount -t overlay -o lowerdir=layers/lower,upperdir=layers/upper,workdir=layers/work overlay layers/merged
        for directory in /*/; do mount --mkdir --rbind "$directory" "layers/merged$directory"; done
        mount --mkdir --bind . layers/merged/volume
        mount --mkdir --bind layers/merged/permanent layers/merged/permanent
        exec chroot layers/merged "$@""#;
    let volume = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::prepare_dipper(1, &["--backup-interval=1h"]);
    let member = cluster.member(0);
    let run = |flags: &str| {
        let mut command = Command::new("timeout");
        command.args(["60", "unshare", "--mount", "sh", "-c", CONTAINER, "sh"]);
        command
            .arg(&member.binary)
            .args(&member.arguments)
            .args(flags.split(' '));
        let output = command.current_dir(volume.path()).output().unwrap();
        (output.status.code(), all_text(&output))
    };
    for (flags, refused) in [
        ("--backup-dir=/a/b", "--backup-dir: /a/b"),
        ("--backup-dir=/a --check", "--backup-dir: /a"),
        ("--backup-dir=/volume/a --backup-to=file:///b", "--backup-to: /b"),
    ] {
        let (code, text) = run(&format!("--data-dir=/volume/data {flags}"));
        assert_contains(&text, &format!("{refused} is on the container's root file system"));
        assert_eq!(code, Some(1));
    }
    for flags in [
        "--data-dir=/volume/data --backup-dir=/volume/a --backup-to=/permanent/b",
        "--data-dir=/data --backup-dir=/a",
    ] {
        let (code, text) = run(&format!("{flags} --check"));
        assert_eq!(code, Some(0), "{text}");
    }
}
