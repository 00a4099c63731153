//! To its cluster and to its clients, a paused member is a member that is down and comes back without help.

use testkit::{Cluster, small_disk::SmallDisk};

use super::{
    DISK_MEBIBYTES, ROOM_WITHIN, WAIT,
    quorum::{LOW_BYTES, is_paused, start},
};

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
