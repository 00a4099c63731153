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

use proto::{Error, etcdserverpb::MemberAddRequest};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::{Started, start},
    load::{Write, Writers, assert_dense, assert_final_state, assert_hashes_equal, history, judge},
    programs,
    rpc::{Rpc, block_on, within},
    state::dump,
};

use crate::zones::{await_labels, await_log, await_zones, refusal};

/// The data directory format that this build writes in a cluster without zones.
const FORMAT: u64 = 5;
/// The data directory format of a cluster with zones.
const ZONES_FORMAT: u64 = 7;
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
fn await_format(cluster: &Cluster, format: u64) {
    let began = Instant::now();
    while (0..3).any(|i| format_of(cluster, i) != format) {
        assert!(began.elapsed() < RAISED_WITHIN, "the version is not raised");
        thread::sleep(Duration::from_millis(50));
    }
}

/// Adds a learner and returns the error message on failure. The first release cannot read this membership change, so it
/// must be rejected while that release is in the cluster.
fn add_member(url: &str) -> Result<(), String> {
    let mut client = Rpc::connect(url).cluster;
    let request = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:9".to_owned()],
        is_learner: true,
    };
    let added = block_on(within(async move { client.member_add(request).await }));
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
    upgrade_from(&programs::second_release(), FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn rolling_upgrade_from_third_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::third_release(), FORMAT);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn rolling_upgrade_from_latest_release_and_rollback_lose_no_writes() {
    upgrade_from(&programs::last_release(), FORMAT);
}

#[test]
#[ignore = "make test-full: needs an earlier release"]
fn zone_flag_takes_effect_only_after_the_last_member_is_upgraded() {
    const ZONES: &str = "--zone=m0=a,m1=b,m2=c";
    const WAITING: &str = "--zone takes effect once every member";
    let (previous, new) = (programs::third_release(), Kind::Dipper.binary());
    let binary = previous.clone();
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[]);
    await_format(&cluster, FORMAT);
    let switch = |cluster: &mut Cluster, i: usize, binary: &PathBuf| {
        assert!(cluster.stop(i, STOPS_WITHIN).success());
        let member = cluster.member_mut(i);
        member.binary.clone_from(binary);
        member.arguments.retain(|flag| flag != ZONES);
        member.arguments.extend((*binary == new).then(|| ZONES.to_owned()));
        cluster.restart_ready(i);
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
        Rpc::connect(cluster.client_url(i)).put(b"k", b"mixed").unwrap();
        assert_eq!(format_of(&cluster, i), FORMAT);
    }
    add_lease_and_user(cluster.client_url(2), "app");
    let mixed = State::of(cluster.client_url(2));
    await_zones(&cluster, 0, |zones| zones.members.iter().all(|one| one.zone.is_empty()));

    switch(&mut cluster, 1, &new);
    switch(&mut cluster, 2, &new);
    await_labels(&cluster, 0, &["a", "b", "c"]);
    await_format(&cluster, ZONES_FORMAT);
    for i in 0..3 {
        State::of(cluster.client_url(i)).assert_copies(&mixed);
    }
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary = previous;
    cluster.member_mut(0).arguments.retain(|flag| flag != ZONES);
    let started = start(cluster.member_mut(0));
    let is_refused =
        matches!(&started, Started::Refused(text) if text.contains("written by a newer dipper (format 7)"));
    assert!(is_refused, "{started:?}");
}

/// Upgrades from the release `previous`, whose data directories have the version `format`.
fn upgrade_from(previous: &PathBuf, format: u64) {
    let (binary, new) = (previous.clone(), Kind::Dipper.binary());
    let mut cluster = Cluster::start(Kind::Other { binary }, 3, &[SNAPSHOT_COUNT]);
    await_format(&cluster, format);
    let urls: Vec<String> = (0..3).map(|i| cluster.client_url(i).to_owned()).collect();
    // The first release has no users.
    let initial = (format == FORMAT).then(|| {
        add_lease_and_user(&urls[0], "app");
        State::of(&urls[0]).without_keys()
    });
    let writers = Writers::start(&urls, WRITERS);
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
        if format < FORMAT && *binary == new && (0..3).any(|i| cluster.member(i).binary == *previous) {
            assert_eq!(add_member(&urls[member]), Err(Error::NotCapable.text().to_owned()));
        }
    }
    await_format(&cluster, FORMAT);
    let writes = writers.stop();
    assert!(cluster.stop(0, STOPS_WITHIN).success());
    cluster.member_mut(0).binary.clone_from(previous);
    match start(cluster.member_mut(0)) {
        Started::Refused(output_text) => assert!(
            output_text.contains("written by a newer dipper (format 5)"),
            "{output_text}"
        ),
        Started::Serves => {
            assert_eq!(format, FORMAT, "an old release opened a format that it cannot read");
            State::of(&urls[0]).assert_copies(&State::of(&urls[1]));
            assert!(cluster.stop(0, STOPS_WITHIN).success());
        }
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
