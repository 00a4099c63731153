//! Behaviour on a full disk. Writes that need space are rejected before the disk runs out, and other requests keep
//! working. The member can still restart, and deleting keys makes space for new values.

mod deletes;
mod file_systems;
mod paused;
mod quorum;

use std::{
    fs,
    time::{Duration, Instant},
};

use proto::etcdserverpb::LeaseGrantRequest;
use testkit::{
    Cluster,
    files::{Started, start},
    request::{self, IntoOp},
    rpc::Rpc,
    small_disk::SmallDisk,
    values::noise,
    wait::Wait,
};
use tonic::Status;

const FULL: &str = "etcdserver: mvcc: database space exceeded";
/// The disk counts as idle once its free space has not changed for this long.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// Maximum time for a member to accept writes again after a delete. It covers a flush, a compaction, a free-space check
/// and clearing the alarm.
const ROOM_WITHIN: Duration = Duration::from_secs(30);
const WAIT: Wait = Wait::up_to(ROOM_WITHIN);
const DISK_MEBIBYTES: u64 = 200;
const STOPS_WITHIN: Duration = Duration::from_secs(10);

/// One member on its own small disk, which survives restarts.
struct Small {
    cluster: Cluster,
    disk: SmallDisk,
}

impl Small {
    fn start(mebibytes: u64) -> Self {
        let mut cluster = Cluster::prepare_dipper(1, &[]);
        let disk = SmallDisk::mount(&cluster.member(0).data_dir, mebibytes);
        disk.serve(cluster.member_mut(0));
        let mut small = Self { cluster, disk };
        small.serve();
        small
    }

    fn serve(&mut self) {
        let started = start(self.cluster.member_mut(0));
        assert!(matches!(started, Started::Serves), "{started:?}");
    }

    fn rpc(&self) -> Rpc {
        self.cluster.rpc(0)
    }

    fn assert_runs(&mut self) {
        let exit = self.cluster.member_mut(0).exited();
        assert!(
            exit.is_none(),
            "the member exited with {exit:?}:\n{}",
            self.cluster.member(0).log_tail()
        );
    }
}

/// Puts `count` new keys under `v/` in one transaction.
fn put(rpc: &Rpc, first: u64, count: u64, value_bytes: usize) -> Result<(), Status> {
    let puts = (first..first + count)
        .map(|number| request::put(format!("v/{:016x}", replica::mix(number)), noise(number, value_bytes)).into_op());
    let success = puts.collect();
    rpc.txn(request::txn(success)).map(drop)
}

/// Puts consecutively numbered values, starting at `from`, until the member reports that it is out of space. Returns
/// the number of the first rejected value.
fn fill(rpc: &Rpc, from: u64, value_bytes: usize) -> u64 {
    let count = (1_000_000 / value_bytes).clamp(1, 128) as u64;
    for first in (from..10_000_000).step_by(count as usize) {
        if let Err(status) = put(rpc, first, count, value_bytes) {
            assert_eq!(status.message(), FULL, "after {first} values");
            return first;
        }
    }
    panic!("the disk is never full");
}

/// Repeats `fill`, letting the member idle in between, until a pass adds at most 10% more values. One pass is not
/// enough, because flushes and compactions use space temporarily. `fill` takes the number of its first write, and returns
/// that of the rejected one. Returns the last such number.
fn fill_up(small: &Small, fill: impl Fn(u64) -> u64) -> u64 {
    let mut taken = 0;
    loop {
        let before = taken;
        taken = fill(before);
        if taken - before <= before / 10 {
            return taken;
        }
        await_idle(&small.disk);
    }
}

fn grant(rpc: &Rpc, id: i64) -> Result<(), Status> {
    rpc.lease_grant(LeaseGrantRequest { ttl: 60, id }).map(drop)
}

fn delete_all(rpc: &Rpc) {
    let deleted = rpc.delete_range(request::delete_range("v/", "v0"));
    deleted.expect("a delete succeeds on a full disk");
}

/// Compacts all history.
fn compact(rpc: &Rpc) {
    let revision = rpc.get(b"v").unwrap().header.unwrap().revision;
    let request = request::compact(revision);
    rpc.compact(request).expect("a compaction succeeds on a full disk");
}

fn await_idle(disk: &SmallDisk) {
    let (mut free, mut since) = (0, Instant::now());
    WAIT.until("the disk is idle", || {
        if disk.free_bytes() != free {
            (free, since) = (disk.free_bytes(), Instant::now());
        }
        since.elapsed() >= IDLE_AFTER
    });
}

/// Waits until the disk is idle, then fills it until `left_bytes` remain free. Without the wait, the member's own
/// flushes would change what is left.
fn fill_when_idle(disk: &SmallDisk, left_bytes: u64) {
    await_idle(disk);
    disk.fill(left_bytes);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn deleting_keys_on_a_full_disk_makes_space_for_new_writes() {
    const MEBIBYTES: u64 = 200;
    for value_bytes in [1_000_000, 100] {
        let mut small = Small::start(MEBIBYTES);
        let empty = small.disk.free_bytes();
        let rpc = small.rpc();
        let taken = fill_up(&small, |from| fill(&rpc, from, value_bytes));
        let taken_bytes = taken as usize * value_bytes;
        println!(
            "values of {value_bytes} bytes: {} MB were taken",
            taken_bytes / 1_000_000
        );
        // Expect fewer bytes for small values. Each is stored twice (with its key and with its event), and its metadata
        // is larger than the value itself.
        let least = if value_bytes > 1_000 { 55_000_000 } else { 15_000_000 };
        assert!(taken_bytes >= least, "only {taken_bytes} bytes of values");
        // RocksDB may have freed space by deleting obsolete files since the last put. If the grant succeeds, fill the
        // disk again and retry.
        let is_refused = |id| {
            let refused = grant(&rpc, id).err();
            match &refused {
                Some(status) => assert_eq!(status.message(), FULL),
                None => {
                    fill(&rpc, taken, value_bytes);
                }
            }
            refused.is_some()
        };
        assert!((1..10).any(is_refused), "lease grants must be rejected on a full disk");
        delete_all(&rpc);
        if value_bytes < 1_000 {
            WAIT.until("a put works after the delete", || rpc.put(b"after", b"v").is_ok());
        }
        // A large value is stored only once, and the history still references it. Its space is freed only by a
        // compaction.
        small.assert_runs();
        compact(&rpc);
        WAIT.until("the space is given back", || small.disk.free_bytes() >= empty / 10 * 8);
        WAIT.until("a put works after the compaction", || rpc.put(b"after", b"v").is_ok());
        assert!(
            fill_up(&small, |from| fill(&rpc, from, value_bytes)) >= taken / 10 * 6,
            "the freed space was not reused"
        );
        small.assert_runs();
    }
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_restarts_on_a_full_disk() {
    let mut small = Small::start(200);
    fill(&small.rpc(), 0, 1_000_000);
    small.cluster.kill(0);
    small.serve();
    delete_all(&small.rpc());
    small.cluster.kill(0);
    small.serve();
    let rpc = small.rpc();
    WAIT.until("a put works after the delete", || rpc.put(b"after", b"v").is_ok());
    assert!(small.cluster.stop(0, STOPS_WITHIN).success());
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_deletes_its_space_reserve_file_when_another_process_fills_the_disk() {
    let mut small = Small::start(200);
    let rpc = small.rpc();
    put(&rpc, 0, 1, 1_000_000).unwrap();
    let reserve = small.disk.path().join("kv/RESERVE");
    WAIT.until("there is a reserve", || {
        fs::metadata(&reserve).is_ok_and(|file| file.len() > 0)
    });
    fill_when_idle(&small.disk, 1 << 20);
    WAIT.until("the reserve is given up", || !reserve.exists());
    WAIT.until("growing writes are refused", || {
        rpc.put(b"more", b"v").is_err_and(|status| status.message() == FULL)
    });
    for _ in 0..3 {
        delete_all(&rpc);
        small.assert_runs();
        small.cluster.kill(0);
        small.serve();
    }
    small.disk.empty();
    WAIT.until("a put works when there is room again", || {
        rpc.put(b"after", b"v").is_ok()
    });
    small.assert_runs();
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn puts_are_rejected_when_the_wal_disk_is_full() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let wal_path = cluster.directory().join("log");
    let disk = SmallDisk::mount(&wal_path, 100);
    disk.serve(cluster.member_mut(0));
    cluster
        .member_mut(0)
        .arguments
        .push(format!("--wal-dir={}", wal_path.display()));
    let started = start(cluster.member_mut(0));
    assert!(matches!(started, Started::Serves), "{started:?}");
    let rpc = cluster.rpc(0);
    rpc.put(b"before", b"v").unwrap();
    // Write more than the WAL disk can hold. This succeeds because the values end up on the data disk.
    for number in 0..120 {
        put(&rpc, number, 1, 1_000_000).unwrap();
    }
    fill_when_idle(&disk, 1 << 20);
    WAIT.until("growing writes are refused", || {
        rpc.put(b"more", b"v").is_err_and(|status| status.message() == FULL)
    });
    assert_eq!(rpc.delete(b"before").unwrap(), 1);
    disk.empty();
    WAIT.until("a put works when there is room again", || {
        rpc.put(b"after", b"v").is_ok()
    });
    assert!(cluster.member_mut(0).exited().is_none());
}

/// Prepares three members on disks of these sizes, without starting them.
fn three_on(mebibytes: [u64; 3]) -> (Cluster, Vec<SmallDisk>) {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let disks = mebibytes.into_iter().enumerate().map(|(i, mebibytes)| {
        let disk = SmallDisk::mount(&cluster.member(i).data_dir, mebibytes);
        disk.serve(cluster.member_mut(i));
        disk
    });
    let disks = disks.collect();
    (cluster, disks)
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn members_with_equal_disks_reject_puts_and_can_all_delete() {
    let (mut cluster, _disks) = three_on([DISK_MEBIBYTES; 3]);
    (0..3).for_each(|i| cluster.restart(i));
    cluster.await_ready(ROOM_WITHIN).unwrap();
    cluster.await_version();
    for i in 0..3 {
        let rpc = cluster.rpc(i);
        // The members free their space at different times, so the last of them may pause for a moment.
        let is_refused = |number| put(&rpc, number, 1, 1_000_000).is_err_and(|status| status.message() == FULL);
        assert!((0..100 * DISK_MEBIBYTES).any(is_refused), "the disks are never full");
        WAIT.until("no member is paused", || {
            (0..3).all(|i| cluster.metric(i, "dipper_paused") < 1.0)
        });
        delete_all(&rpc);
        compact(&rpc);
        WAIT.until("a put works after the delete", || rpc.put(b"after", b"v").is_ok());
    }
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn raft_log_does_not_fill_the_disks_while_a_member_is_down() {
    let (mut cluster, _disks) = three_on([DISK_MEBIBYTES; 3]);
    (0..3).for_each(|i| cluster.restart(i));
    cluster.await_ready(ROOM_WITHIN).unwrap();
    // Raising the cluster version needs all members. Until then, values are stored inline, and a delete copies them.
    cluster.await_version();
    cluster.kill(2);
    let rpc = cluster.rpc(cluster.await_leader(ROOM_WITHIN));
    // Write twice the size of a disk, deleting in between. If the members kept their Raft logs for the killed member,
    // the logs would fill the disks despite the deletes.
    let (began, mut taken) = (Instant::now(), 0);
    while taken < 2 * (DISK_MEBIBYTES << 20) {
        taken += fill(&rpc, 0, 1_000_000) * 1_000_000;
        delete_all(&rpc);
        compact(&rpc);
        WAIT.until("a put works after the delete", || rpc.put(b"after", b"v").is_ok());
        assert!(
            began.elapsed() < 2 * ROOM_WITHIN,
            "no more than {taken} bytes were taken"
        );
    }
    cluster.restart_ready(2);
    assert_eq!(cluster.rpc(2).get(b"after").unwrap().count, 1);
}
