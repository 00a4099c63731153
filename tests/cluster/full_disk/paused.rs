//! To its cluster and to its clients, a paused member is a member that is down and comes back without help.

use std::{
    fs,
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
};

use testkit::{Cluster, http::ask, small_disk::SmallDisk, wait::Wait};

use super::{
    DISK_MEBIBYTES, ROOM_WITHIN, STOPS_WITHIN, WAIT, compact, put,
    quorum::{LOW_BYTES, assert_whole, is_paused, start},
};

const DISCARDS: &str = "discarding this member's state";
const HAS_DISCARDED: &str = "this member has discarded its state";
/// The start of an HTTP/2 connection, with empty settings. gRPC sends no request until it has the server's.
const HTTP2_HANDSHAKE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const JSON_RANGE: &[u8] =
    b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}";

fn send(cluster: &Cluster, i: usize, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(cluster.address(i)).unwrap();
    stream.set_read_timeout(Some(ROOM_WITHIN)).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

/// Returns whether the member sends a byte. Otherwise it has closed the connection.
fn responds(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 4096]) {
        Err(error) if error.kind() == ErrorKind::ConnectionReset => false,
        read => read.expect("the member neither responds nor closes the connection") > 0,
    }
}

/// Asserts that clients' connections to the paused member `i` fail, and that its probes and metrics work.
fn assert_down(cluster: &Cluster, i: usize) {
    assert!(!responds(&mut send(cluster, i, HTTP2_HANDSHAKE)));
    assert!(!responds(&mut send(cluster, i, JSON_RANGE)));
    assert_eq!(cluster.http(i, "/livez").unwrap().0, 200);
    let (status, text) = cluster.http(i, "/readyz").unwrap();
    assert!(status == 503 && text.contains("its disk is full"), "{status} {text}");
    assert!(is_paused(cluster, i));
}

/// Starts three members and pauses a follower. Returns the leader, the other follower and the paused member.
fn with_paused_follower() -> (Cluster, Vec<SmallDisk>, [usize; 3]) {
    let (cluster, disks) = start([DISK_MEBIBYTES; 3]);
    let full = (cluster.await_leader(ROOM_WITHIN) + 1) % 3;
    disks[full].fill(LOW_BYTES);
    WAIT.until("the member is paused", || is_paused(&cluster, full));
    let leader = WAIT.until_ok(|| cluster.leader().filter(|i| *i != full).ok_or("no other member leads"));
    (cluster, disks, [leader, 3 - leader - full, full])
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn membership_changes_count_a_paused_member_as_down() {
    const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
    let (cluster, _disks, [leader, healthy, full]) = with_paused_follower();
    let rpc = cluster.rpc(leader);
    // A learner is refused for the first 5 s of a cluster, like any other change.
    let learner = WAIT.until_ok(|| rpc.member_add("http://127.0.0.1:1", true));
    rpc.member_remove(learner.member.unwrap().id).unwrap();

    let removal = rpc.member_remove(cluster.member_id(healthy));
    assert_eq!(removal.unwrap_err().message(), UNHEALTHY);
    let addition = rpc.member_add("http://127.0.0.1:2", false);
    assert_eq!(addition.unwrap_err().message(), UNHEALTHY);
    rpc.member_remove(cluster.member_id(full)).unwrap();
    rpc.put(b"after", b"v").unwrap();
}

/// Starts three members and compacts their history, after which a snapshot fits the last one only in place of its state.
fn with_outgrown_member() -> (Cluster, Vec<SmallDisk>) {
    const KEYS: u64 = 40;
    let (cluster, disks) = start([4 * DISK_MEBIBYTES, 4 * DISK_MEBIBYTES, 120]);
    let rpc = cluster.rpc(0);
    // The small member needs three times the entries that it has missed in order to replay them.
    for number in 0..4 * KEYS {
        WAIT.until_ok(|| put(&rpc, number % KEYS, 1, 1_000_000));
    }
    assert!(is_paused(&cluster, 2));
    assert!(
        !cluster.member(2).log_text().contains(DISCARDS),
        "the history does not fit"
    );
    compact(&rpc);
    (cluster, disks)
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_without_state_refuses_status_and_says_that_it_waits_for_a_leader() {
    let (mut cluster, _disks) = with_outgrown_member();
    Wait::up_to(2 * ROOM_WITHIN).until("the member discards its state", || {
        cluster.member(2).log_text().contains(DISCARDS)
    });
    cluster.kill(0);
    cluster.kill(1);
    WAIT.until("the member has restarted", || {
        cluster.member(2).log_text().contains(HAS_DISCARDED)
    });
    // It cannot know whether these need a login.
    WAIT.until_ok(|| cluster.http(2, "/livez"));
    let status = ask(cluster.client_url(2), "POST", "/v3/maintenance/status", "", "{}", 1);
    let members = cluster.http(2, doctor::MEMBERS_PAGE).unwrap();
    for (code, text) in [(status.status, status.lines.concat()), members] {
        assert!(
            code == 503 && text.contains("paused until a leader sends it the data"),
            "{code} {text}"
        );
    }

    cluster.restart(0);
    cluster.restart(1);
    assert_whole(&mut cluster);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_whose_history_leaves_no_room_for_a_snapshot_resumes_after_a_compaction() {
    let (mut cluster, _disks) = with_outgrown_member();
    Wait::up_to(2 * ROOM_WITHIN).until("the member has discarded its state", || {
        cluster.member(2).log_text().contains(HAS_DISCARDED)
    });
    WAIT.until_ok(|| cluster.http(2, "/livez"));
    assert_whole(&mut cluster);
    // The snapshot has replaced the record of the discarded state.
    cluster.kill(2);
    cluster.restart_ready(2);
    assert_whole(&mut cluster);
    assert_eq!(cluster.member(2).log_text().matches(DISCARDS).count(), 1);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn paused_member_fails_connections_of_clients_and_answers_probes() {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    let mut unused = send(&cluster, 2, HTTP2_HANDSHAKE);
    assert!(responds(&mut unused));
    disks[2].fill(LOW_BYTES);
    while responds(&mut unused) {}
    assert!(is_paused(&cluster, 2));

    assert_down(&cluster, 2);
    cluster.rpc(2).status().unwrap();
    cluster.rpc(2).get(b"k").unwrap_err();

    disks[2].empty();
    assert_whole(&mut cluster);
    assert!(responds(&mut send(&cluster, 2, HTTP2_HANDSHAKE)));
    assert!(responds(&mut send(&cluster, 2, JSON_RANGE)));
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn disk_without_inodes_pauses_a_member() {
    const INODES: u64 = 300;
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let disk = SmallDisk::mount_with_inodes(&cluster.member(0).data_dir, DISK_MEBIBYTES, INODES);
    disk.serve(cluster.member_mut(0));
    cluster.restart_ready(0);
    cluster.await_version();
    let rpc = cluster.rpc(0);
    put(&rpc, 0, 1, 1_000).unwrap();

    let others = disk.path().join("others");
    fs::create_dir(&others).unwrap();
    let created = (0..INODES).take_while(|number| fs::write(others.join(number.to_string()), "").is_ok());
    assert!(created.count() < INODES as usize);
    WAIT.until("the member is paused for lack of inodes", || {
        is_paused(&cluster, 0) && cluster.metric(0, "dipper_disk_lacks_inodes") > 0.0
    });
    put(&rpc, 1, 1, 1_000).unwrap_err();

    fs::remove_dir_all(others).unwrap();
    WAIT.until_ok(|| put(&rpc, 1, 1, 1_000));
    assert!(cluster.member_mut(0).exited().is_none());
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_starts_on_a_full_disk_and_is_paused() {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    put(&cluster.rpc(2), 0, 3, 100_000).unwrap();
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    disks[2].fill(0);
    cluster.restart(2);
    WAIT.until_ok(|| cluster.http(2, "/livez"));
    assert_down(&cluster, 2);
    assert!(cluster.http(2, "/debug/vars").unwrap().1.contains("its disk is full"));
    // A kubelet's first probe may be the startup probe, whose failure would restart the member.
    let probe = || {
        ask(
            cluster.client_url(2),
            "GET",
            "/readyz",
            "User-Agent: kube-probe/1.36\r\n",
            "",
            0,
        )
        .status
    };
    assert_eq!([probe(), probe()], [200, 503]);
    WAIT.until_ok(|| put(&cluster.rpc(0), 3, 3, 100_000));

    disks[2].empty();
    assert_whole(&mut cluster);
    assert!(!cluster.member(2).log_text().contains("damaged"));
}
