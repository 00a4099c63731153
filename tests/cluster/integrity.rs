//! A member with corrupt state is detected within a minute, raises an alarm and exits, while the other members keep
//! serving. Injected bugs cause the corruption.

use std::time::{Duration, Instant};

use dipper_client::{Client, ConnectOptions, etcdserverpb::AlarmType};
use testkit::{
    Cluster, Kind,
    rpc::{block_on, runtime},
    text::assert_contains,
};

const FOUND_WITHIN: Duration = Duration::from_mins(1);

/// Starts three members and injects `bug` into member 2.
fn with_bug(bug: &'static str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(3, flags);
    let (last, mutant) = (cluster.member_mut(2), Kind::Mutant(bug));
    (last.binary, last.variables) = (mutant.binary(), mutant.variables());
    cluster.start_all();
    cluster
}

fn client(cluster: &Cluster, members: &[usize]) -> Client {
    let _inside = runtime().enter();
    let urls = members.iter().map(|member| cluster.client_url(*member));
    Client::lazy(urls, ConnectOptions::default()).unwrap()
}

/// Writes until the corrupt member 2 exits, then checks the CORRUPT alarm and the health of the other members. Every
/// write must succeed.
fn assert_corruption_is_detected(mut cluster: Cluster) {
    let sound = client(&cluster, &[0, 1]);
    let id = cluster.member_id(2);
    let (began, mut puts) = (Instant::now(), 0);
    let exit = loop {
        if let Some(exit) = cluster.member_mut(2).exited() {
            break exit;
        }
        assert!(
            began.elapsed() < FOUND_WITHIN,
            "not found after {puts} puts:\n{}",
            cluster.member(2).log_tail()
        );
        block_on(sound.put(format!("on/{}", puts % 100), "v").send()).unwrap();
        puts += 1;
    };
    println!("found after {:?} and {puts} puts", began.elapsed());
    assert_eq!(exit.code(), Some(1));
    let output_text = cluster.member(2).log_text();
    assert!(output_text.contains("is damaged (alarm CORRUPT)"), "{output_text}");
    let alarms = block_on(sound.alarms()).unwrap().alarms;
    assert_eq!(
        alarms
            .iter()
            .map(|alarm| (alarm.member_id, alarm.alarm()))
            .collect::<Vec<_>>(),
        [(id, AlarmType::Corrupt)]
    );
    for member in 0..2 {
        // The corrupt member may have been the leader. A follower learns of the new leader slightly later.
        cluster
            .await_member(member, Instant::now() + Duration::from_secs(5))
            .unwrap();
        let (code, page) = cluster.http(member, "/health").unwrap();
        assert_eq!(code, 200, "{page}");
        assert_eq!(cluster.http(member, "/readyz").unwrap().0, 200);
    }
    for _ in 0..100 {
        block_on(sound.put("after", "v").send()).unwrap();
    }
    // A build without the bug must also refuse to serve this state.
    let last = cluster.member_mut(2);
    (last.binary, last.variables) = (Kind::Dipper.binary(), Vec::new());
    last.spawn();
    let exit = last.await_exit(Duration::from_secs(20));
    assert_eq!(exit.code(), Some(1), "{}", last.log_tail());
}

#[test]
#[ignore = "make test-faults: runs a build with an injected bug"]
fn member_with_flipped_bit_raises_corrupt_alarm_and_exits() {
    let cluster = with_bug("rotten-row", &[]);
    let sound = client(&cluster, &[0, 1]);
    for key in 0..150 {
        block_on(sound.put(format!("rot/{key}"), "value").send()).unwrap();
    }
    assert_corruption_is_detected(cluster);
}

#[test]
#[ignore = "make test-faults: runs a build with an injected bug"]
fn member_that_applies_entries_differently_raises_corrupt_alarm_and_exits() {
    let cluster = with_bug("unordered-apply", &[]);
    let sound = client(&cluster, &[0, 1]);
    for _ in 0..3 {
        let lease = block_on(sound.lease_grant(60)).unwrap().id;
        for key in 0..5 {
            block_on(sound.put(format!("leased/{key}"), "value").lease(lease).send()).unwrap();
        }
        block_on(sound.lease_revoke(lease)).unwrap();
    }
    assert_corruption_is_detected(cluster);
}

#[test]
#[ignore = "make test-faults: runs a build with an injected bug"]
fn initial_corrupt_check_rejects_corrupt_state() {
    let mut cluster = Cluster::start(Kind::Mutant("rotten-row"), 1, &[]);
    let all = client(&cluster, &[0]);
    for key in 0..150 {
        block_on(all.put(format!("rot/{key}"), "value").send()).unwrap();
    }
    assert!(cluster.stop(0, Duration::from_secs(10)).success());
    let member = cluster.member_mut(0);
    (member.binary, member.variables) = (Kind::Dipper.binary(), Vec::new());
    member
        .arguments
        .push("--feature-gates=InitialCorruptCheck=true".to_owned());
    member.spawn();
    assert_eq!(member.await_exit(Duration::from_secs(20)).code(), Some(1));
    let output_text = member.log_text();
    assert_contains(&output_text, "is damaged: its keys differ from what was written");
}
