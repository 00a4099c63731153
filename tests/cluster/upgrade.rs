//! Rolling upgrades from each release to this build, under load.
//!
//! Rollback is possible as long as at least one member still runs the old release. Once all members run this build, the
//! cluster upgrades its data format. From then on, a release that cannot read that format refuses to start.

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use dipper_client::Client;
use proto::Error;
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::{Started, start},
    load::{
        LARGE_EVERY, Outcome, Write, Writers, assert_dense, assert_final_state, assert_hashes_equal, history, judge,
    },
    programs,
    request::{self, IntoOp, RangeExt},
    rpc::{Rpc, block_on},
    state::dump,
    wait::Wait,
};

use crate::zones::{await_labels, await_log, await_zones, refusal};

mod fifth_release;

/// The data directory format of cluster version 4, at which the second to fourth releases stay.
const OLD_FORMAT: u64 = 5;
/// The data directory format of the fifth release.
const FIFTH_FORMAT: u64 = 8;
/// The data directory format of the sixth release.
const SIXTH_FORMAT: u64 = 9;
/// The data directory format of the last release.
const LAST_FORMAT: u64 = 10;
/// The data directory format once all members run this build.
const FORMAT: u64 = 11;
const WRITERS: usize = 16;
const STOPS_WITHIN: Duration = Duration::from_secs(20);
/// How long the load runs after each upgrade or rollback step. It is longer than a leader needs to raise the cluster
/// version, so a premature raise would be noticed.
const MIXED_FOR: Duration = Duration::from_secs(3);
const RAISED_WITHIN: Duration = Duration::from_secs(20);
/// A snapshot count low enough that restarted members need snapshots from members of the other release.
const SNAPSHOT_COUNT: &str = "--snapshot-count=500";

pub fn format_of(cluster: &Cluster, member: usize) -> u64 {
    let text = fs::read_to_string(cluster.member(member).data_dir.join("FORMAT")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("format: "));
    line.unwrap().parse().unwrap()
}

/// Waits until all members use `format`. The leader raises the cluster version once every member has reported its own
/// version.
pub fn await_format(cluster: &Cluster, format: u64) {
    let is_raised = || (0..cluster.len()).all(|i| format_of(cluster, i) == format);
    Wait::up_to(RAISED_WITHIN).until("the version is raised", is_raised);
}

/// Adds a learner and returns the error message on failure. The first release cannot read this membership change, so it
/// must be rejected while that release is in the cluster.
fn add_member(url: &str) -> Result<(), String> {
    let added = Rpc::connect(url).member_add("http://127.0.0.1:9", true);
    added.map(drop).map_err(|status| status.message().to_owned())
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_first_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::first_release(), 2);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_second_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::second_release(), OLD_FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_third_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::third_release(), OLD_FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_fourth_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::fourth_release(), OLD_FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_fifth_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::fifth_release(), FIFTH_FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_sixth_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::sixth_release(), SIXTH_FORMAT);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn new_mixed_cluster_reaches_the_version_of_the_last_release() {
    found_with_older_member(programs::last_release(), LAST_FORMAT);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn rolling_upgrade_from_latest_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::last_release(), LAST_FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn zone_flag_takes_effect_only_after_the_last_member_is_upgraded() {
    const ZONES: &str = "--zone=m0=a,m1=b,m2=c";
    const WAITING: &str = "--zone takes effect once every member";
    let (previous, new) = (programs::third_release(), Kind::Dipper.binary());
    let binary = previous.clone();
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[]);
    await_format(&cluster, OLD_FORMAT);
    let start_with = |cluster: &mut Cluster, i: usize, binary: &PathBuf| {
        let member = cluster.member_mut(i);
        member.binary.clone_from(binary);
        member.arguments.retain(|flag| flag != ZONES);
        member.arguments.extend((*binary == new).then(|| ZONES.to_owned()));
        cluster.restart_ready(i);
    };
    let switch = |cluster: &mut Cluster, i: usize, binary: &PathBuf| {
        assert!(cluster.stop(i, STOPS_WITHIN).success());
        start_with(cluster, i, binary);
    };
    switch(&mut cluster, 0, &new);
    switch(&mut cluster, 1, &new);
    await_log(&cluster, 1, "m2 (older release)");
    thread::sleep(MIXED_FOR);
    assert_eq!(cluster.member(1).log_text().matches(WAITING).count(), 1);
    // The change goes to the leader, which may run either release. The list goes to the older release.
    for refused in [
        refusal(&cluster, 0, async |client| client.zone_prefer(["a"]).await),
        refusal(&cluster, 2, async |client| client.zone_list().await),
    ] {
        assert!(refused.contains("zones are not enabled"), "{refused}");
    }
    // A member that has run with the flag can still be rolled back.
    switch(&mut cluster, 1, &previous);
    for i in 0..3 {
        cluster.rpc(i).put(b"k", b"mixed").unwrap();
        assert_eq!(format_of(&cluster, i), OLD_FORMAT);
    }
    add_lease_and_user(cluster.client_url(2), "app");
    let mixed = State::of(cluster.client_url(2));
    await_zones(&cluster, 0, |zones| zones.members.iter().all(|one| one.zone.is_empty()));

    // A member that is down may return with an older release.
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    switch(&mut cluster, 1, &new);
    await_log(&cluster, 1, "m2 (unreachable)");
    assert!((0..3).all(|i| format_of(&cluster, i) == OLD_FORMAT));
    start_with(&mut cluster, 2, &new);
    await_labels(&cluster, 0, &["a", "b", "c"]);
    await_format(&cluster, FORMAT);
    for i in 0..3 {
        State::of(cluster.client_url(i)).assert_copies(&mixed);
    }
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary = previous;
    cluster.member_mut(0).arguments.retain(|flag| flag != ZONES);
    assert_refuses_format(&mut cluster);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn added_member_of_the_fourth_release_gets_no_data_until_it_is_upgraded() {
    add_outdated_member(programs::fourth_release());
}

fn add_outdated_member(previous: PathBuf) {
    // The log is truncated, so the leader would send a snapshot.
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
    let mut cluster = Cluster::start(Kind::Dipper, 3, &flags);
    await_format(&cluster, FORMAT);
    let urls = cluster.client_urls();
    add_lease_and_user(&urls[0], "app");
    let mut writes = Vec::new();
    (0..10).for_each(|_| write_large_values(&urls, &mut writes));

    let newcomer = cluster.add_newcomer(false);
    cluster.member_mut(newcomer).binary = previous;
    cluster.restart(newcomer);
    await_log(&cluster, cluster.await_leader(RAISED_WITHIN), "runs an older release");
    write_large_values(&urls, &mut writes);
    thread::sleep(MIXED_FOR);
    let found = cluster.rpc(newcomer).range(request::get_all().serializable());
    assert_eq!(found.map_or(0, |found| found.count), 0, "the older release has data");

    cluster.kill(newcomer);
    cluster.member_mut(newcomer).binary = Kind::Dipper.binary();
    cluster.restart_ready(newcomer);
    await_format(&cluster, FORMAT);
    let source = State::of(&urls[0]);
    State::of(cluster.client_url(newcomer)).assert_copies(&source);
    let pair = [0, newcomer].map(|i| cluster.client_url(i).to_owned());
    assert_hashes_equal(&pair, source.revision);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn new_cluster_with_a_member_of_the_fourth_release_reaches_version_4_and_enables_users() {
    found_with_older_member(programs::fourth_release(), OLD_FORMAT);
}

/// Founds a cluster with one member of the release `previous`, whose data directories have the version `format`.
fn found_with_older_member(previous: PathBuf, format: u64) {
    let mut cluster = Cluster::prepare_dipper(3, &["--bcrypt-cost=4"]);
    // The older member must not lead, because it would raise the version itself.
    let older = cluster.member_mut(2);
    older.binary = previous;
    older.arguments.push("--election-timeout=10000".to_owned());
    cluster.restart(2);
    cluster.restart_ready(0);
    cluster.restart(1);
    cluster.await_ready(RAISED_WITHIN).unwrap();
    await_format(&cluster, format);
    let urls = cluster.client_urls();
    write_large_values(&urls, &mut Vec::new());
    block_on(async {
        let client = Client::builder().endpoints([&urls[0][..]]).connect().await.unwrap();
        client.user_add("root", "root").await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.auth_enable().await.unwrap();
    });
    let state = |i: usize| State::with_logins(&urls[i], &[("root", "root")]);
    state(2).assert_copies(&state(0));

    // A member that is down may return with an older release.
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    thread::sleep(MIXED_FOR);
    assert!((0..3).all(|i| format_of(&cluster, i) == format));
    cluster.member_mut(2).binary = Kind::Dipper.binary();
    cluster.restart(2);
    await_format(&cluster, FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn last_older_member_can_rejoin_with_its_release_after_its_removal() {
    let binary = programs::fourth_release();
    let mut cluster = Cluster::start(Kind::Other { binary }, 1, &[]);
    cluster.pin_version();
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary = Kind::Dipper.binary();
    cluster.restart_ready(0);
    block_on(async {
        let client = Client::builder()
            .endpoints([cluster.client_url(0)])
            .connect()
            .await
            .unwrap();
        let members = client.member_list().await.unwrap().members;
        let learner = members.iter().find(|member| member.is_learner).unwrap();
        client.member_remove(learner.id).await.unwrap();
    });
    thread::sleep(MIXED_FOR);
    assert_eq!(format_of(&cluster, 0), OLD_FORMAT);
    fs::remove_dir_all(cluster.directory().join("m1")).unwrap();
    // The newcomer gets this binary, and publishes its client URL only if the leader replicates to it.
    cluster.member_mut(0).binary = programs::fourth_release();
    cluster.pin_version();
    assert_eq!(format_of(&cluster, 0), OLD_FORMAT);
}

/// Asserts that member 0, which is stopped and has the binary of an older release, does not start.
fn assert_refuses_format(cluster: &mut Cluster) {
    let started = start(cluster.member_mut(0));
    let words = format!("written by a newer dipper (format {FORMAT})");
    assert!(
        matches!(&started, Started::Refused(text) if text.contains(&words)),
        "{started:?}"
    );
}

/// Overwrites a large, compressible value through every member, with a put and with a transaction. Adds each attempt
/// to `writes`.
fn write_large_values(urls: &[String], writes: &mut Vec<Write>) {
    let began = Instant::now();
    for (member, is_txn) in (0..urls.len()).flat_map(|member| [(member, false), (member, true)]) {
        let rpc = Rpc::connect(&urls[member]);
        loop {
            let mut write = Write {
                writer: WRITERS + member,
                member,
                sequence: writes.len() as u64 * LARGE_EVERY,
                sent: Instant::now(),
                ended: Instant::now(),
                outcome: Outcome::Unknown(String::new()),
            };
            let put = request::put(write.key(), write.value());
            let header = if is_txn {
                let txn = request::txn(vec![put.into_op()]);
                rpc.txn(txn).map(|response| response.header)
            } else {
                rpc.put_with(put).map(|response| response.header)
            };
            write.outcome = match header {
                Ok(header) => Outcome::Acked(header.unwrap().revision),
                Err(status) => Outcome::Unknown(status.message().to_owned()),
            };
            writes.push(write.clone());
            if matches!(write.outcome, Outcome::Acked(_)) {
                break;
            }
            assert!(began.elapsed() < RAISED_WITHIN, "{write:?}");
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Upgrades from the release `previous`, whose data directories have the version `format`.
fn upgrade_from(previous: &PathBuf, format: u64) {
    let (binary, new) = (previous.clone(), Kind::Dipper.binary());
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[SNAPSHOT_COUNT]);
    await_format(&cluster, format);
    let urls = cluster.client_urls();
    // The first release has no users.
    let initial = (format >= OLD_FORMAT).then(|| {
        add_lease_and_user(&urls[0], "app");
        State::of(&urls[0]).without_keys()
    });
    let writers = Writers::start(&urls, WRITERS);
    let mut writes = Vec::new();
    write_large_values(&urls, &mut writes);
    // Upgrade partly, roll back, then upgrade fully. Each step runs under load for a while.
    let steps = [
        (0, &new),
        (1, &new),
        (1, previous),
        (0, previous),
        (2, &new),
        (1, &new),
        (0, &new),
    ];
    for (member, binary) in steps {
        let is_early = (0..3).all(|i| format_of(&cluster, i) == format);
        assert!(is_early, "the format was upgraded too early");
        assert!(cluster.stop(member, STOPS_WITHIN).success());
        // Keep the member down long enough that it needs a snapshot to catch up.
        thread::sleep(MIXED_FOR / 3);
        cluster.member_mut(member).binary.clone_from(binary);
        cluster.restart_ready(member);
        thread::sleep(MIXED_FOR);
        write_large_values(&urls, &mut writes);
        if format < OLD_FORMAT && *binary == new && (0..3).any(|i| cluster.member(i).binary == *previous) {
            assert_eq!(add_member(&urls[member]), Err(Error::NotCapable.text().to_owned()));
        }
    }
    await_format(&cluster, FORMAT);
    write_large_values(&urls, &mut writes);
    writes.extend(writers.stop());
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary.clone_from(previous);
    if format < FORMAT {
        assert_refuses_format(&mut cluster);
    } else {
        // The format is unchanged, so a rollback is still possible.
        cluster.restart_ready(0);
        assert_nothing_is_lost(&urls, &writes);
        assert!(cluster.stop(0, STOPS_WITHIN).success());
    }
    cluster.member_mut(0).binary = new;
    cluster.restart_ready(0);

    assert_nothing_is_lost(&urls, &writes);
    if let Some(initial) = initial {
        State::of(&urls[0]).without_keys().assert_copies(&initial);
    }
}

fn assert_nothing_is_lost(urls: &[String], writes: &[Write]) {
    let last = Rpc::connect(&urls[0]).get(b"\0").unwrap().header.unwrap().revision;
    let events = history(&urls[1], 2, last);
    assert_dense(&events, 2, last, "the history");
    let tally = judge(writes, &events);
    println!("{tally:?}, revision {last}");
    assert!(tally.acked > 1000, "too little load to prove anything: {tally:?}");
    let whole = dump(&urls[0], last, &[]);
    for url in urls {
        assert_final_state(&Rpc::connect(url), &events);
        assert!(dump(url, last, &[]) == whole, "{url} has another state");
    }
    assert_hashes_equal(urls, last);
}
