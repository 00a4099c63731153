//! History without `--auto-compaction-retention`. Members write it with their wall clocks 2 hours behind, and then
//! restart with the right time.

use std::{thread, time::Duration};

use proto::etcdserverpb::{AlarmType, WatchCreateRequest, alarm_request::AlarmAction};
use testkit::{
    Cluster,
    request::{self, RangeExt},
    rpc::block_on,
    small_disk::SmallDisk,
    values::noise,
    wait::Wait,
};

const DEADLINE: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(DEADLINE);
/// Time in which every member checks its space several times.
const SEVERAL_CHECKS: Duration = Duration::from_secs(4);
/// Members flush every few writes, so that the size of their files follows the writes closely.
const FLUSH_OFTEN: &str = "--snapshot-count=8";
const COMPACTED: &str = "etcd_debugging_mvcc_compact_revision";

fn start_in_the_past(cluster: &mut Cluster) {
    for i in 0..cluster.len() {
        cluster.member_mut(i).skew_clock(-2 * 3600);
    }
    cluster.start_all();
}

fn crash_and_restart_in_the_present(cluster: &mut Cluster) {
    for i in 0..cluster.len() {
        cluster.kill(i);
        cluster.member_mut(i).skew_clock(0);
    }
    for i in 0..cluster.len() {
        cluster.restart(i);
    }
    cluster.await_ready(DEADLINE).unwrap();
}

/// Returns the revision of the put.
fn put(cluster: &Cluster, key: &str, value: &[u8]) -> i64 {
    let response = cluster.rpc(0).put(key.as_bytes(), value);
    response.unwrap().header.unwrap().revision
}

/// Adds history to a single key, and returns the last revision.
fn overwrite(cluster: &Cluster, mebibytes: u64) -> i64 {
    let revisions = (0..4 * mebibytes).map(|seed| put(cluster, "busy", &noise(seed, 256 << 10)));
    revisions.max().unwrap()
}

fn assert_nothing_is_compacted(cluster: &Cluster) {
    thread::sleep(SEVERAL_CHECKS);
    let first = cluster.rpc(0).range(request::get("busy").revision(1));
    first.expect("the first revision is readable");
}

/// Waits for a compaction, which must have kept every revision from `last_old` on.
fn await_compaction_at(cluster: &Cluster, last_old: i64) {
    WAIT.until("a compaction", || cluster.metric(0, COMPACTED) > 0.0);
    let read = |revision| cluster.rpc(0).range(request::get("busy").revision(revision));
    assert!(read(last_old - 1).is_err() && read(last_old).is_ok());
}

#[test]
#[ignore = "make test-faults: needs libfaketime"]
fn quiet_watch_resumes_after_a_crash_until_history_nears_the_quota() {
    let mut cluster = Cluster::prepare_dipper(3, &["--quota-backend-bytes=8388608", FLUSH_OFTEN]);
    start_in_the_past(&mut cluster);
    let last_seen = put(&cluster, "quiet", b"before");
    let last_old = overwrite(&cluster, 2);
    crash_and_restart_in_the_present(&mut cluster);
    let changed = put(&cluster, "quiet", b"after");
    assert_nothing_is_compacted(&cluster);

    let resumed = WatchCreateRequest {
        start_revision: last_seen + 1,
        ..request::watch("quiet")
    };
    let mut watch = cluster.rpc(1).open_watch(resumed).unwrap();
    let mut next = || {
        let message = block_on(async { tokio::time::timeout(DEADLINE, watch.message()).await });
        message.unwrap().unwrap().unwrap()
    };
    assert!(next().created);
    let response = next();
    let revisions = response
        .events
        .iter()
        .map(|event| event.kv.as_ref().unwrap().mod_revision);
    assert_eq!(revisions.collect::<Vec<_>>(), [changed], "{response:?}");

    overwrite(&cluster, 10);
    await_compaction_at(&cluster, last_old);
}

#[test]
#[ignore = "make test-faults: needs libfaketime, and root to mount a small disk"]
fn follower_with_a_short_disk_compacts_old_history_before_writes_are_rejected() {
    const SMALL: usize = 2;
    let mut cluster = Cluster::prepare_dipper(3, &[FLUSH_OFTEN]);
    let disk = SmallDisk::mount(&cluster.member(SMALL).data_dir, 400);
    disk.serve(cluster.member_mut(SMALL));
    start_in_the_past(&mut cluster);
    let last_old = overwrite(&cluster, 30);
    crash_and_restart_in_the_present(&mut cluster);
    let leader = cluster.await_leader(DEADLINE);
    cluster.rpc(leader).move_leader(cluster.member_id(0)).unwrap();
    put(&cluster, "busy", b"recent");
    assert_nothing_is_compacted(&cluster);

    // The member keeps 32 MiB free, and the rest is too little for a copy of its state.
    disk.fill(60 << 20);
    await_compaction_at(&cluster, last_old);
    let small = cluster.member_mut(SMALL);
    small.await_log("a member's disk is short of space", DEADLINE);
    assert!(!small.log_text().contains("out of space"), "{}", small.log_tail());
    let alarms = cluster
        .rpc(0)
        .alarm(request::alarm(AlarmAction::Get, 0, AlarmType::None));
    assert_eq!(alarms.unwrap().alarms, []);
}
