//! `--hold-cluster-version`, which keeps a cluster of this build at the formats of the last release.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use dipper_client::{
    Client, Error,
    follow::{MoveStep, Step, Transfer},
};
use host::data_dir::FORMAT_VERSION;
use proto::OLDEST_PEER_VERSION;
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::entry_names,
    load::{Write, Writers, assert_dense, assert_final_state, assert_hashes_equal, history, judge},
    process::all_text,
    programs,
    rpc::block_on,
    state::dump,
    text::assert_contains,
    wait::Wait,
};

use crate::{
    upgrade::{LAST_FORMAT, await_format, format_of},
    zones::await_log,
};

const HOLD: &str = "--hold-cluster-version";
const HOLD_VARIABLE: &str = "ETCD_HOLD_CLUSTER_VERSION";
const STOPS_WITHIN: Duration = Duration::from_secs(20);
const WAIT: Wait = Wait::up_to(Duration::from_mins(1));
/// Longer than a leader needs to raise the version, so that a premature raise is noticed.
const RAISE_TIME: Duration = Duration::from_secs(2);

#[test]
#[ignore = "make test-compat: needs the last release"]
fn held_upgrade_rolls_back_on_all_members_and_is_finished_later() {
    let storage = tempfile::tempdir().unwrap();
    let archive = storage.path().join("archive").display().to_string();
    let flags = [
        "--snapshot-count=200",
        "--snapshot-catchup-entries=20",
        &format!("--backup-to={archive}"),
    ];
    let last = programs::last_release();
    let mut cluster = Cluster::start(Kind::Other { binary: last.clone() }, 3, &flags);
    await_format(&cluster, LAST_FORMAT);
    let urls = cluster.client_urls();
    add_lease_and_user(&urls[0], "before");
    let writers = Writers::start(&urls, 6);

    // One member holds the others too, whichever leads.
    let hold = (HOLD_VARIABLE.to_owned(), "true".to_owned());
    cluster.member_mut(1).variables.push(hold.clone());
    (0..3).for_each(|i| restart_with(&mut cluster, i, programs::dipper()));
    assert_is_held(&cluster);
    for i in 0..3 {
        catch_up_from_a_snapshot(&mut cluster, i);
    }
    assert_is_held(&cluster);
    let mut writes = writers.stop();
    add_lease_and_user(&urls[0], "held");
    let held = assert_nothing_is_lost(&urls, &writes);
    let state = State::of(&urls[0]);
    let snapshot = storage.path().join("held.db").display().to_string();
    assert_contains(&dipperctl(&cluster, &["snapshot", "save", &snapshot]), "Snapshot saved");
    await_archive(&cluster, state.revision);

    // The last release reads the directories, with the variable still set, and the snapshot and the archive.
    (0..3).for_each(|i| restart_with(&mut cluster, i, last.clone()));
    assert!(
        assert_nothing_is_lost(&urls, &writes) == held,
        "the rollback changed the state"
    );
    restored_by_the_last_release(&[&snapshot]).assert_copies(&state);
    let writers = Writers::start_from(&urls, 6, 6);
    catch_up_from_a_snapshot(&mut cluster, 0);
    writes.extend(writers.stop());
    let state = State::of(&urls[0]);
    await_archive(&cluster, state.revision);
    restored_by_the_last_release(&["--from", &archive]).assert_copies(&state);

    let writers = Writers::start_from(&urls, 6, 12);
    (0..3).for_each(|i| restart_with(&mut cluster, i, programs::dipper()));
    assert_is_held(&cluster);
    cluster.member_mut(1).variables.retain(|variable| *variable != hold);
    restart_with(&mut cluster, 1, programs::dipper());
    await_format(&cluster, FORMAT_VERSION);
    cluster.await_version();
    announce_move(&cluster, 0).unwrap();
    writes.extend(writers.stop());
    assert_nothing_is_lost(&urls, &writes);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn last_release_takes_over_and_repairs_a_held_cluster_with_automatic_membership() {
    let storage = tempfile::tempdir().unwrap();
    let secret = storage.path().join("secret");
    fs::write(&secret, "a join secret that is long enough for any release").unwrap();
    let mut cluster = Cluster::prepare_dipper(3, &[&format!("--join-secret-file={}", secret.display())]);
    let backups = storage.path().join("backups");
    for i in 0..3 {
        let member = cluster.member_mut(i);
        member
            .arguments
            .retain(|flag| !flag.starts_with("--initial-cluster-state"));
        member.arguments.push("--initial-cluster-state=auto".to_owned());
        member.variables.push((HOLD_VARIABLE.to_owned(), "true".to_owned()));
        cluster.restart(i);
    }
    cluster.await_ready(Duration::from_mins(1)).unwrap();
    add_lease_and_user(cluster.client_url(0), "held");
    cluster.rpc(0).put(b"large", &vec![7; 100_000]).unwrap();
    let state = State::of(cluster.client_url(0));
    let backup_flags = [
        format!("--backup-dir={}", backups.display()),
        "--backup-interval=10s".to_owned(),
    ];
    cluster.member_mut(0).arguments.extend(backup_flags);
    restart_with(&mut cluster, 0, programs::dipper());
    let backup = WAIT.until_ok(|| finished_backup(&backups).ok_or("no backup"));
    restored_by_the_last_release(&[backup.to_str().unwrap()]).assert_copies(&state);
    assert_is_held(&cluster);

    (0..3).for_each(|i| cluster.kill(i));
    for i in 0..3 {
        cluster.member_mut(i).binary = programs::last_release();
    }
    cluster.start_all();
    cluster.kill(2);
    fs::remove_dir_all(&cluster.member(2).data_dir).unwrap();
    cluster.restart_ready(2);
    (0..3).for_each(|i| State::of(cluster.client_url(i)).assert_copies(&state));
}

#[test]
fn single_member_holds_its_new_cluster_until_the_flag_is_removed() {
    let mut cluster = Cluster::prepare_dipper(1, &[HOLD]);
    cluster.restart_ready(0);
    add_lease_and_user(cluster.client_url(0), "held");
    assert_is_held(&cluster);
    assert_contains(
        &dipperctl(&cluster, &["doctor"]),
        "on m0 keeps a rollback to 0.7.0 possible",
    );
    assert!(cluster.metric(0, "dipper_cluster_version_supported") > cluster.metric(0, "dipper_cluster_version"));

    cluster.member_mut(0).arguments.retain(|flag| flag != HOLD);
    restart_with(&mut cluster, 0, programs::dipper());
    await_format(&cluster, FORMAT_VERSION);
    cluster.await_version();
    announce_move(&cluster, 0).unwrap();
}

#[test]
fn held_member_joins_and_restarts_in_a_cluster_that_is_past_the_hold() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    add_lease_and_user(cluster.client_url(0), "before");
    let joiner = cluster.add_newcomer(false);
    cluster.member_mut(joiner).arguments.push(HOLD.to_owned());
    cluster.restart_ready(joiner);
    await_log(&cluster, joiner, "--hold-cluster-version has no effect");
    restart_with(&mut cluster, joiner, programs::dipper());
    State::of(cluster.client_url(joiner)).assert_copies(&State::of(cluster.client_url(0)));
    assert_eq!(format_of(&cluster, joiner), FORMAT_VERSION);
    assert_contains(&dipperctl(&cluster, &["doctor"]), "on m1 has no effect");
}

fn restart_with(cluster: &mut Cluster, i: usize, binary: PathBuf) {
    assert!(cluster.stop(i, STOPS_WITHIN).success());
    cluster.member_mut(i).binary = binary;
    cluster.restart_ready(i);
}

/// Kills member `i`, and starts it once the others have dropped the entries that it lacks. Needs a running load.
fn catch_up_from_a_snapshot(cluster: &mut Cluster, i: usize) {
    cluster.kill(i);
    let others = [(i + 1) % 3, (i + 2) % 3];
    let last_indexes = others.map(|other| cluster.metric(other, "dipper_log_last_index"));
    let is_dropped =
        |other| cluster.metric(other, "dipper_log_first_index") > last_indexes[0].max(last_indexes[1]) + 50.0;
    WAIT.until("the logs are truncated", || others.into_iter().all(is_dropped));
    cluster.restart_ready(i);
    WAIT.until("a snapshot has arrived", || {
        let page = cluster.metrics(i);
        let mut lines = page.lines();
        lines.any(|line| line.starts_with("etcd_network_snapshot_receive_success") && !line.ends_with(" 0"))
    });
}

#[track_caller]
fn assert_is_held(cluster: &Cluster) {
    let version = |i| cluster.metric(i, "dipper_cluster_version") as u32;
    let members = || 0..cluster.len();
    WAIT.until("the last release's version", || {
        members().all(|i| version(i) >= OLDEST_PEER_VERSION)
    });
    thread::sleep(RAISE_TIME);
    for i in members() {
        assert_eq!((version(i), format_of(cluster, i)), (OLDEST_PEER_VERSION, LAST_FORMAT));
        let refusal = announce_move(cluster, i).unwrap_err();
        assert_contains(&format!("{refusal:?}"), proto::Error::NotCapable.text());
    }
}

/// Records a move through member `i`, which needs the newest cluster version. The record closes no keys.
fn announce_move(cluster: &Cluster, i: usize) -> Result<(), Error> {
    let departure = Transfer {
        prefixes: vec!["moved/".into()],
        move_id: 1,
        ..Transfer::default()
    };
    let step = Some(Step::Announce(departure));
    block_on(async {
        let client = Client::builder().endpoints([cluster.client_url(i)]).connect().await?;
        client.move_step(&MoveStep { step }).await.map(drop)
    })
}

/// Checks the history against `writes`, and returns the whole state, which all members must have.
fn assert_nothing_is_lost(urls: &[String], writes: &[Write]) -> String {
    let revision = State::of(&urls[0]).revision;
    let events = history(&urls[1], 2, revision);
    assert_dense(&events, 2, revision, "the history");
    let tally = judge(writes, &events);
    assert!(tally.acked > 500, "too little load to prove anything: {tally:?}");
    let whole = dump(&urls[0], revision, &[]);
    for url in urls {
        assert_final_state(&testkit::rpc::Rpc::connect(url), &events);
        assert!(dump(url, revision, &[]) == whole, "{url} has another state");
    }
    assert_hashes_equal(urls, revision);
    whole
}

fn await_archive(cluster: &Cluster, revision: i64) {
    WAIT.until("the archive is current", || {
        let leader = cluster.await_leader(STOPS_WITHIN);
        cluster.metric(leader, "dipper_archive_restorable_revision") as i64 >= revision
    });
}

fn finished_backup(directory: &Path) -> Option<PathBuf> {
    let names = directory.is_dir().then(|| entry_names(directory))?;
    let mut paths = names.into_iter().map(|name| directory.join(name));
    paths.find(|path| path.extension().is_some_and(|extension| extension == "db"))
}

/// Returns the state of a member of the last release, which that release's `snapshot restore` has made from `source`.
fn restored_by_the_last_release(source: &[&str]) -> State {
    let binary = programs::last_release();
    let mut restored = Cluster::prepare(&std::env::temp_dir(), &Kind::Other { binary }, 1, &[]);
    let arguments = [&["snapshot", "restore", "--bump-revision=0"], source].concat();
    restored.restore_all(&programs::last_dipperctl(), &arguments);
    restored.start_all();
    State::of(restored.client_url(0))
}

fn dipperctl(cluster: &Cluster, arguments: &[&str]) -> String {
    let mut command = Command::new(programs::built("dipperctl"));
    command.args(["--endpoints", cluster.client_url(0)]).args(arguments);
    all_text(&command.output().unwrap())
}
