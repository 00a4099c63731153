//! Rolling upgrades from the last release to this build, under load. `old_clusters` covers all earlier releases.
//!
//! Rollback is possible as long as at least one member still runs the old release. Once all members run this build, the
//! cluster upgrades its data format. From then on, a release that cannot read that format refuses to start.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use dipper_client::Client;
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

use crate::zones::await_log;

mod mixed;

/// The data directory format of the last release.
pub const LAST_FORMAT: u64 = 11;
/// The data directory format once all members run this build.
const FORMAT: u64 = 12;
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

#[test]
#[ignore = "make test-compat: needs the last release"]
fn added_member_of_the_last_release_gets_no_data_until_it_is_upgraded() {
    let previous = programs::last_release();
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
#[ignore = "make test-compat: needs the last release"]
fn new_mixed_cluster_reaches_the_version_of_the_last_release() {
    let previous = programs::last_release();
    let mut cluster = Cluster::prepare_dipper(3, &["--bcrypt-cost=4"]);
    // The older member must not lead, because it would raise the version itself.
    let older = cluster.member_mut(2);
    older.binary = previous;
    older.arguments.push("--election-timeout=10000".to_owned());
    cluster.restart(2);
    cluster.restart_ready(0);
    cluster.restart(1);
    cluster.await_ready(RAISED_WITHIN).unwrap();
    await_format(&cluster, LAST_FORMAT);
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
    assert!((0..3).all(|i| format_of(&cluster, i) == LAST_FORMAT));
    cluster.member_mut(2).binary = Kind::Dipper.binary();
    cluster.restart(2);
    await_format(&cluster, FORMAT);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn last_older_member_can_rejoin_with_its_release_after_its_removal() {
    let binary = programs::last_release();
    let mut cluster = Cluster::start(Kind::Other { binary }, 1, &[]);
    await_format(&cluster, LAST_FORMAT);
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
    assert_eq!(format_of(&cluster, 0), LAST_FORMAT);
    fs::remove_dir_all(cluster.directory().join("m1")).unwrap();
    // The newcomer gets this binary, and publishes its client URL only if the leader replicates to it.
    cluster.member_mut(0).binary = programs::last_release();
    cluster.pin_version();
    assert_eq!(format_of(&cluster, 0), LAST_FORMAT);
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

#[test]
#[ignore = "make test-compat: needs the last release"]
fn rolling_upgrade_from_latest_release_and_rollback_lose_no_writes() {
    let previous = &programs::last_release();
    let new = Kind::Dipper.binary();
    let binary = previous.clone();
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[SNAPSHOT_COUNT]);
    await_format(&cluster, LAST_FORMAT);
    let urls = cluster.client_urls();
    add_lease_and_user(&urls[0], "app");
    let initial = State::of(&urls[0]).without_keys();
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
        let is_early = (0..3).all(|i| format_of(&cluster, i) == LAST_FORMAT);
        assert!(is_early, "the format was upgraded too early");
        assert!(cluster.stop(member, STOPS_WITHIN).success());
        // Keep the member down long enough that it needs a snapshot to catch up.
        thread::sleep(MIXED_FOR / 3);
        cluster.member_mut(member).binary.clone_from(binary);
        cluster.restart_ready(member);
        thread::sleep(MIXED_FOR);
        write_large_values(&urls, &mut writes);
    }
    await_format(&cluster, FORMAT);
    write_large_values(&urls, &mut writes);
    writes.extend(writers.stop());
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary.clone_from(previous);
    if LAST_FORMAT < FORMAT {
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
    State::of(&urls[0]).without_keys().assert_copies(&initial);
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
