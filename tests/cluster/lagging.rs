//! A member that was down while the log was truncated catches up from a 200 MB snapshot while writes continue. The
//! receiver and the sender are each killed halfway through a transfer.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use testkit::{
    Cluster, Kind,
    load::{Writers, assert_final_state, assert_hashes_equal, history, judge},
    request::{self, RangeExt},
    rpc::{Rpc, block_on, runtime},
    values::noise,
};

/// Number of values to write. The values are incompressible, so that the snapshot is as large as the data.
const VALUES: usize = 51_200;
const VALUE_BYTES: usize = 4096;
const LOADERS: usize = 16;
/// Flag that makes members flush their state every 200 entries. The Raft log then retains only 100 older entries.
const SNAPSHOT_COUNT: &str = "--snapshot-count=200";
const WRITERS: usize = 32;
/// Timeout from starting the lagging member until it has installed the snapshot, including a sender restart.
const INSTALLED_WITHIN: Duration = Duration::from_mins(2);

#[test]
#[ignore = "make test-faults, alone: long run that kills members in the middle of a transfer"]
fn lagging_member_catches_up_from_a_snapshot() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[SNAPSHOT_COUNT]);
    let urls = cluster.client_urls();
    let lagging = (cluster.await_leader(Duration::from_secs(10)) + 1) % 3;
    cluster.kill(lagging);
    let up: Vec<String> = (0..3).filter(|i| *i != lagging).map(|i| urls[i].clone()).collect();
    put_values(&up);
    let writers = Writers::start(&up, WRITERS);

    receiver_killed_half_way(&mut cluster, lagging);
    cluster.kill(lagging);
    put_until_truncated(&cluster, lagging, &up[0]);
    sender_killed_half_way(&mut cluster, lagging);

    let installed = metric(&cluster, lagging, "dipper_snapshots_installed_total");
    assert_eq!(
        installed as u64, 1,
        "a second snapshot was needed: the log was not retained during the installation"
    );
    let writes = writers.stop();
    let rpc = Rpc::connect(&urls[lagging]);
    let last = rpc
        .put(b"load/end", b"end")
        .expect("a put")
        .header
        .expect("a header")
        .revision;
    let mut events = history(&urls[lagging], 2, last);
    assert_eq!(events.pop().expect("the end").value, "end");
    let tally = judge(&writes, &events);
    println!("writes while members lagged: {tally:?}, revision {last}");
    assert!(tally.acked > 1000, "too few writes succeeded: {tally:?}");
    rpc.delete(b"load/end").expect("a delete");
    let hash = assert_hashes_equal(&urls, last);
    println!("HashKV at revision {last}: {hash:x} on all members");
    for url in &urls {
        assert_final_state(&Rpc::connect(url), &events);
        assert_eq!(count_values(url), VALUES as i64, "values on {url}");
    }
}

fn receiver_killed_half_way(cluster: &mut Cluster, lagging: usize) {
    assert_truncated_past(cluster, lagging);
    let total = await_half_way(cluster, lagging);
    cluster.kill(lagging);
    let arrived = incoming_bytes(cluster, lagging);
    println!("receiver killed with {arrived} of {total} bytes");
    assert!(
        arrived * 10 < total * 9,
        "the kill came too late in the transfer: {arrived} of {total} bytes"
    );
    let began = Instant::now();
    cluster.restart(lagging);
    await_installed(cluster, lagging, began);
    let received = metric(cluster, lagging, "etcd_network_peer_received_bytes_total") as u64;
    println!("received since the restart: {received} bytes");
    assert!(
        received < total - arrived / 2,
        "the transfer did not resume: {received} of {total} bytes"
    );
}

fn sender_killed_half_way(cluster: &mut Cluster, lagging: usize) {
    assert_truncated_past(cluster, lagging);
    let total = await_half_way(cluster, lagging);
    let sender = (0..3)
        .find(|i| *i != lagging && outgoing_bytes(cluster, *i) > 0)
        .expect("one member sends");
    cluster.kill(sender);
    let arrived = incoming_bytes(cluster, lagging);
    println!("sender killed with {arrived} of {total} bytes");
    assert!(
        arrived * 10 < total * 9,
        "the kill came too late in the transfer: {arrived} of {total} bytes"
    );
    // With the sender down, a quorum needs the lagging member. The cluster cannot serve until the sender restarts or
    // the lagging member catches up.
    let began = Instant::now();
    cluster.restart_ready(sender);
    await_installed(cluster, lagging, began);
}

/// Starts the lagging member and waits until it has received more than half of a snapshot. Returns the snapshot's size.
fn await_half_way(cluster: &mut Cluster, lagging: usize) -> u64 {
    cluster.restart(lagging);
    let deadline = Instant::now() + INSTALLED_WITHIN;
    loop {
        let total = (0..3).map(|i| outgoing_bytes(cluster, i)).max().unwrap_or(0);
        if total > 0 && incoming_bytes(cluster, lagging) * 2 > total {
            return total;
        }
        assert!(
            Instant::now() < deadline,
            "no snapshot came:\n{}",
            cluster.member(lagging).log_tail()
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Waits until the lagging member serves requests, and asserts that it has installed a snapshot since its last start.
fn await_installed(cluster: &mut Cluster, lagging: usize, began: Instant) {
    if let Err(why) = cluster.await_member(lagging, began + INSTALLED_WITHIN) {
        panic!("the lagging member did not come back: {why}");
    }
    let installed = metric(cluster, lagging, "dipper_snapshots_installed_total");
    println!("back after {:?}, snapshots installed: {installed}", began.elapsed());
    assert!(installed >= 1.0, "it came back without a snapshot");
}

/// Returns the index of the oldest log entry that any running member still has. All running members count, because any
/// of them may become the leader.
fn first_kept(cluster: &Cluster, lagging: usize) -> f64 {
    let running = (0..3).filter(|member| *member != lagging);
    running
        .map(|member| metric(cluster, member, "dipper_log_first_index"))
        .fold(f64::MAX, f64::min)
}

/// Asserts that all running members have truncated their logs past the end of the killed member's log.
fn assert_truncated_past(cluster: &Cluster, lagging: usize) {
    let first = first_kept(cluster, lagging);
    println!("the others' logs begin at {first} or later; member {lagging} is down");
    assert!(first > 300.0, "a log was not truncated: it begins at {first}");
}

/// Writes until every running member has truncated its log past the leader's current last index.
fn put_until_truncated(cluster: &Cluster, lagging: usize, url: &str) {
    let leader = cluster.await_leader(Duration::from_secs(10));
    let last = metric(cluster, leader, "dipper_log_last_index");
    let deadline = Instant::now() + Duration::from_mins(1);
    let rpc = Rpc::connect(url);
    while first_kept(cluster, lagging) <= last {
        rpc.put(b"more", b"entries").expect("a put with two members");
        assert!(Instant::now() < deadline, "the logs are not truncated past {last}");
    }
}

/// Writes 200 MB of distinct values.
fn put_values(urls: &[String]) {
    let began = Instant::now();
    let tasks: Vec<_> = (0..LOADERS)
        .map(|loader| {
            let rpc = Rpc::connect(&urls[loader % urls.len()]);
            runtime().spawn(async move {
                for i in (loader..VALUES).step_by(LOADERS) {
                    let request = request::put(format!("value/{i:06}"), noise(i as u64, VALUE_BYTES));
                    rpc.kv.clone().put(request).await.expect("a put with two members");
                }
            })
        })
        .collect();
    for task in tasks {
        block_on(task).expect("a loader does not panic");
    }
    let megabytes = VALUES * VALUE_BYTES / 1_000_000;
    println!("{megabytes} MB in {:?}", began.elapsed());
}

fn count_values(url: &str) -> i64 {
    let request = request::range("value/", "value0").count_only();
    Rpc::connect(url).range(request).expect("a count").count
}

/// Returns a metric's value, summed over its labels.
pub fn metric(cluster: &Cluster, member: usize, name: &str) -> f64 {
    let (code, page) = cluster.http(member, "/metrics").expect("the metrics page");
    assert_eq!(code, 200, "{page}");
    let values: Vec<f64> = page
        .lines()
        .filter(|line| line.split([' ', '{']).next() == Some(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
        .collect();
    assert!(!values.is_empty(), "no metric {name} in:\n{page}");
    values.iter().sum()
}

/// Returns how many bytes `member` has received so far in the current snapshot transfer.
fn incoming_bytes(cluster: &Cluster, member: usize) -> u64 {
    bytes_below(&cluster.member(member).data_dir.join("kv/incoming"), "")
}

/// Returns the size of the checkpoint that `member` is sending.
fn outgoing_bytes(cluster: &Cluster, member: usize) -> u64 {
    bytes_below(&cluster.member(member).data_dir.join("kv"), "outgoing-")
}

/// Returns the total size of the files in subdirectories whose names start with `prefix`. Files that are deleted during
/// the scan count as 0.
fn bytes_below(directory: &Path, prefix: &str) -> u64 {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    entries(directory)
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .flat_map(|entry| entries(&entry.path()).collect::<Vec<_>>())
        .filter_map(|file| file.metadata().ok())
        .map(|facts| facts.len())
        .sum()
}
