//! Full disks in a cluster. A member without room pauses, and writes are refused only if a quorum has none.

use proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, watch_client::WatchClient};
use testkit::{
    Cluster,
    files::metric,
    request,
    rpc::{Rpc, block_on},
    small_disk::SmallDisk,
};
use tokio_stream::StreamExt as _;

use super::{DISK_MEBIBYTES, FULL, ROOM_WITHIN, STOPS_WITHIN, WAIT, compact, delete_all, fill, put, three_on};

/// Free space with which a member pauses beside a healthy quorum, and still has room for deletes.
pub(super) const LOW_BYTES: u64 = 12 << 20;

pub(super) fn start(mebibytes: [u64; 3]) -> (Cluster, Vec<SmallDisk>) {
    let (mut cluster, disks) = three_on(mebibytes);
    (0..3).for_each(|i| cluster.restart(i));
    cluster.await_ready(ROOM_WITHIN).unwrap();
    cluster.await_version();
    (cluster, disks)
}

pub(super) fn is_paused(cluster: &Cluster, i: usize) -> bool {
    // A member that discards its state restarts.
    let page = WAIT.until_ok(|| cluster.http(i, "/metrics")).1;
    metric(&page, "dipper_paused").unwrap() > 0.0
}

fn is_ready(cluster: &Cluster, i: usize) -> bool {
    cluster.http(i, "/readyz").is_ok_and(|(status, _)| status == 200)
}

/// Takes every byte of the disk, including those that member `i` frees, until that member is paused without a reserve.
pub(super) fn fill_until_paused(cluster: &Cluster, i: usize, disk: &SmallDisk) {
    WAIT.until("the member is paused", || {
        let has_reserve = disk.path().join("kv/RESERVE").exists();
        let was_full = disk.free_bytes() == 0;
        disk.fill(0);
        was_full && !has_reserve && is_paused(cluster, i)
    });
}

/// Puts `key` with a lease that is never renewed.
fn abandon(rpc: &Rpc, key: &str, id: i64, ttl: i64) {
    rpc.lease_grant(LeaseGrantRequest { ttl, id }).unwrap();
    let put = PutRequest {
        lease: id,
        ..request::put(key, "v")
    };
    rpc.txn(request::txn(vec![request::IntoOp::into_op(put)])).unwrap();
}

/// Waits until all members serve, and asserts that they have the same keys and leases, and were never restarted.
pub(super) fn assert_whole(cluster: &mut Cluster) {
    for i in 0..3 {
        WAIT.until("the member has resumed", || {
            assert!(
                cluster.member_mut(i).exited().is_none(),
                "{}",
                cluster.member(i).log_tail()
            );
            !is_paused(cluster, i) && is_ready(cluster, i)
        });
        WAIT.until("a put works", || cluster.rpc(i).put(b"after", b"v").is_ok());
    }
    WAIT.until("the members have the same state", || {
        let state_of = |i| {
            let all = RangeRequest {
                serializable: true,
                ..request::range("\0", "\0")
            };
            let found = cluster.rpc(i).range(all).unwrap();
            (
                found.header.unwrap().revision,
                found.kvs,
                cluster.metric(i, "etcd_debugging_mvcc_compact_revision").to_bits(),
            )
        };
        state_of(0) == state_of(1) && state_of(1) == state_of(2)
    });
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn leader_whose_disk_is_filled_under_load_pauses_and_resumes() {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    let full = cluster.await_leader(ROOM_WITHIN);
    let rpc = cluster.rpc((full + 1) % 3);
    (0..10).for_each(|number| put(&rpc, number, 1, 500_000).unwrap());
    // The test's client library is not one that resumes a watch, so only a pause ends this stream.
    let mut watch = block_on(async {
        let requests =
            tokio_stream::once(request::create_watch(request::watch("quiet"))).chain(tokio_stream::pending());
        let endpoint = tonic::transport::Endpoint::from_shared(cluster.client_url(full).to_owned()).unwrap();
        let mut client = WatchClient::new(endpoint.connect().await.unwrap());
        let mut watch = client.watch(requests).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        watch
    });
    std::thread::scope(|scope| {
        let filler = scope.spawn(|| fill_until_paused(&cluster, full, &disks[full]));
        // No write may fail, and these span a flush of the state.
        (10..30).for_each(|number| put(&rpc, number, 1, 200_000).unwrap());
        filler.join().unwrap();
    });
    WAIT.until("the member is paused and unready", || {
        is_paused(&cluster, full) && !is_ready(&cluster, full)
    });
    let end = block_on(async { tokio::time::timeout(ROOM_WITHIN, watch.message()).await });
    end.expect("the watch stays open").unwrap_err();
    assert!(cluster.metric(full, "dipper_disk_missing_bytes") > 0.0);
    abandon(&rpc, "lock", 1, 2);
    (30..60).for_each(|number| put(&rpc, number, 1, 200_000).unwrap());
    WAIT.until("the lease has ended", || rpc.get(b"lock").unwrap().count == 0);
    assert!(cluster.metric(full, "etcd_server_is_leader") < 1.0);
    assert!(cluster.rpc(full).put(b"refused", b"v").is_err());
    disks[full].empty();
    assert_whole(&mut cluster);
    assert_eq!(rpc.get(b"refused").unwrap().count, 0);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_with_a_smaller_disk_pauses_and_returns_once_keys_are_deleted() {
    let (mut cluster, _disks) = start([4 * DISK_MEBIBYTES, 4 * DISK_MEBIBYTES, DISK_MEBIBYTES]);
    let rpc = cluster.rpc(0);
    for _ in 0..2 {
        let taken = fill(&rpc, 0, 1_000_000) * 1_000_000;
        assert!(
            taken > DISK_MEBIBYTES << 20,
            "the small disk stopped the puts at {taken} bytes"
        );
        assert!(is_paused(&cluster, 2));
        delete_all(&rpc);
        compact(&rpc);
        assert_whole(&mut cluster);
    }
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn alarm_of_a_stopped_member_ends_when_a_quorum_has_room() {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    let rpc = cluster.rpc(0);
    disks[1..].iter().for_each(|disk| disk.fill(20 << 20));
    WAIT.until("both members have raised the alarm", || {
        cluster.metrics(0).matches("alarm_type=\"NOSPACE\"").count() == 2
    });
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    disks[1].empty();
    WAIT.until("a put works", || rpc.put(b"after", b"v").is_ok());
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn paused_member_without_a_free_byte_stops_on_request() {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    fill_until_paused(&cluster, 2, &disks[2]);
    WAIT.until("a put works", || cluster.rpc(0).put(b"k", b"v").is_ok());
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    disks[2].empty();
    cluster.restart(2);
    cluster.await_ready(ROOM_WITHIN).unwrap();
    assert_whole(&mut cluster);
}

/// Fills the disks in `order`, counted from the first leader, and frees them in the same order.
fn fill_and_free(order: [usize; 3]) {
    let (mut cluster, disks) = start([DISK_MEBIBYTES; 3]);
    let leader = cluster.await_leader(ROOM_WITHIN);
    let [first, second, third] = order.map(|offset| (leader + offset) % 3);
    let rpc = cluster.rpc(third);
    put(&rpc, 0, 100, 1_000).unwrap();
    let mut serves_deletes = {
        let mut lease = 0;
        move |rpc: &Rpc, next_fault: &dyn Fn()| {
            lease += 1;
            abandon(rpc, "lock", lease, 3);
            rpc.put(b"doomed", b"v").unwrap();
            next_fault();
            WAIT.until("a delete works", || rpc.delete(b"doomed").is_ok());
            WAIT.until("the lease has ended", || {
                rpc.get(b"lock").is_ok_and(|found| found.count == 0)
            });
        }
    };
    let refuses_puts = || {
        WAIT.until("puts are refused", || {
            rpc.put(b"more", b"v").is_err_and(|status| status.message() == FULL)
        });
    };

    serves_deletes(&rpc, &|| {
        disks[first].fill(LOW_BYTES);
        WAIT.until("the first member is paused", || is_paused(&cluster, first));
    });
    // The grant and the puts of the next step show that one full disk refuses nothing.
    rpc.put(b"last", b"v").unwrap();
    abandon(&rpc, "last lock", 100, 10);
    serves_deletes(&rpc, &|| {
        disks[second].fill(LOW_BYTES);
        refuses_puts();
        WAIT.until("the first member helps to delete", || !is_paused(&cluster, first));
    });
    disks[third].fill(LOW_BYTES);
    WAIT.until("a delete works", || rpc.delete(b"last").is_ok());
    WAIT.until("the lease has ended", || {
        rpc.get(b"last lock").is_ok_and(|found| found.count == 0)
    });
    refuses_puts();

    (0..3).for_each(|i| fill_until_paused(&cluster, i, &disks[i]));
    disks[first].empty();
    disks[second].empty();
    WAIT.until("a put works", || cluster.rpc(first).put(b"more", b"v").is_ok());
    fill_until_paused(&cluster, third, &disks[third]);
    disks[third].empty();
    assert_whole(&mut cluster);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn three_disks_fill_up_with_the_leader_first() {
    fill_and_free([0, 1, 2]);
    fill_and_free([0, 2, 1]);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn three_disks_fill_up_with_the_leader_second() {
    fill_and_free([1, 0, 2]);
    fill_and_free([2, 0, 1]);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn three_disks_fill_up_with_the_leader_last() {
    fill_and_free([1, 2, 0]);
    fill_and_free([2, 1, 0]);
}
