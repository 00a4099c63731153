//! Large deletes on a full disk. A delete either fits, also if the member crashes during it, or is refused.

use std::{collections::BTreeSet, ops::Range, path::PathBuf, thread};

use proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest};
use testkit::{
    files::entry_names,
    request::{self, IntoOp},
    rpc::Rpc,
    small_disk::SmallDisk,
    values::noise,
};
use tonic::{Code, Status};

use super::{
    DISK_MEBIBYTES, FULL, ROOM_WITHIN, STOPS_WITHIN, Small, WAIT, await_idle, compact, delete_all, fill_up,
    fill_when_idle, three_on,
};

const LEASE: i64 = 7;
const TXN_OPS_MAX: usize = 128;

/// The sizes of incompressible keys and values, and how many of them make a batch.
#[derive(Clone, Copy)]
struct Shape {
    key_bytes: usize,
    value_bytes: usize,
    keys: u64,
}

const LONG_KEYS: Shape = Shape {
    key_bytes: 1_000,
    value_bytes: 1,
    keys: 128,
};
const INLINE_VALUES: Shape = Shape {
    key_bytes: 8,
    value_bytes: 1_900,
    keys: 480,
};
/// The shortest values that are stored out of line.
const MEDIUM_VALUES: Shape = Shape {
    key_bytes: 8,
    value_bytes: 2_100,
    keys: 480,
};
const LARGE_VALUES: Shape = Shape {
    key_bytes: 8,
    value_bytes: 100_000,
    keys: 10,
};
/// The keys are long, so that their delete takes several writes.
const LARGE_KEYS_AND_VALUES: Shape = Shape {
    key_bytes: 2_000,
    value_bytes: 10_000,
    keys: 80,
};

fn prefix(batch: u64) -> String {
    format!("v/{batch:05}/")
}

fn put_batch(rpc: &Rpc, batch: u64, shape: Shape, lease: i64) -> Result<(), Status> {
    let puts = (batch * shape.keys..(batch + 1) * shape.keys).map(|number| {
        let key = [prefix(batch).into_bytes(), noise(number, shape.key_bytes)].concat();
        let put = request::put(key, noise(!number, shape.value_bytes));
        PutRequest { lease, ..put }.into_op()
    });
    let puts: Vec<_> = puts.collect();
    puts.chunks(TXN_OPS_MAX)
        .try_for_each(|puts| rpc.txn(request::txn(puts.to_vec())).map(drop))
}

fn delete_batches(batches: Range<u64>) -> DeleteRangeRequest {
    request::delete_range(prefix(batches.start), prefix(batches.end))
}

fn count(rpc: &Rpc) -> u64 {
    let request = RangeRequest {
        count_only: true,
        ..request::range("v/", "v0")
    };
    rpc.range(request).unwrap().count as u64
}

/// Returns a member that was filled until NOSPACE, with compactions on the way, and then restarted.
fn full_of_old(shape: Shape) -> Small {
    let mut small = Small::start(DISK_MEBIBYTES);
    let rpc = small.rpc();
    fill_up(&small, |from| {
        for batch in from..10_000 {
            if let Err(status) = put_batch(&rpc, batch, shape, 0) {
                assert_eq!(status.message(), FULL);
                return batch;
            }
            if batch % 8 == 6 {
                compact(&rpc);
            }
        }
        panic!("the disk is never full");
    });
    await_idle(&small.disk);
    assert!(small.cluster.stop(0, STOPS_WITHIN).success());
    small.serve();
    small
}

/// Fills the disk twice. A member that is short of space drops the Raft log that it has kept, which can be as large as
/// its keys. A delete would fit into that space.
fn fill_with_freed_space(disk: &SmallDisk, left_bytes: u64) {
    fill_when_idle(disk, left_bytes);
    fill_when_idle(disk, left_bytes);
}

fn assert_compaction_ends_nospace(mut small: Small) {
    let rpc = small.rpc();
    assert_eq!(count(&rpc), 0);
    compact(&rpc);
    WAIT.until("a put works after the compaction", || {
        small.assert_runs();
        rpc.put(b"after", b"v").is_ok()
    });
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn long_keys_and_old_short_values_can_be_deleted_at_once() {
    for shape in [LONG_KEYS, INLINE_VALUES, MEDIUM_VALUES] {
        let small = full_of_old(shape);
        delete_all(&small.rpc());
        assert_compaction_ends_nospace(small);
    }
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn old_large_values_need_no_space_for_their_delete() {
    let small = full_of_old(LARGE_VALUES);
    let stored = count(&small.rpc()) * LARGE_VALUES.value_bytes as u64;
    assert!(stored > (DISK_MEBIBYTES << 20) / 2, "only {stored} bytes of values");
    delete_all(&small.rpc());
    assert_compaction_ends_nospace(small);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn inline_values_can_be_deleted_directly_after_their_first_compaction() {
    let small = Small::start(2 * DISK_MEBIBYTES);
    let rpc = small.rpc();
    let refusal = (0..10_000).find_map(|batch| put_batch(&rpc, batch, INLINE_VALUES, 0).err());
    assert_eq!(refusal.expect("the disk fills up").message(), FULL);
    compact(&rpc);
    delete_all(&rpc);
    assert_compaction_ends_nospace(small);
}

/// Returns the names and sizes of the state's table files.
fn table_files(small: &Small) -> Vec<(PathBuf, u64)> {
    let state = small.disk.path().join("kv/state-0");
    let names = entry_names(&state).into_iter();
    let tables = names.filter(|name| name.extension().is_some_and(|extension| extension == "sst"));
    tables
        .filter_map(|name| state.join(&name).metadata().ok().map(|file| (name, file.len())))
        .collect()
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_that_is_killed_during_a_delete_starts_twice() {
    /// More than one write of a batch, so that a part of the delete is durable.
    const WRITTEN_BYTES: u64 = 12 << 20;
    for shape in [LARGE_KEYS_AND_VALUES, INLINE_VALUES] {
        let mut small = full_of_old(shape);
        await_idle(&small.disk);
        let old: BTreeSet<_> = table_files(&small).into_iter().map(|(name, _)| name).collect();
        let rpc = small.rpc();
        let delete = thread::spawn(move || rpc.delete_range(request::delete_range("v/", "v0")).is_ok());
        WAIT.every_ms(1).until("a part of the delete is flushed", || {
            let new = table_files(&small).into_iter().filter(|(name, _)| !old.contains(name));
            new.map(|(_, bytes)| bytes).sum::<u64>() > WRITTEN_BYTES
        });
        small.cluster.kill(0);
        println!("acknowledged before the kill: {}", delete.join().unwrap());
        small.serve();
        small.cluster.kill(0);
        small.serve();
        assert_compaction_ends_nospace(small);
    }
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn single_deletes_do_not_use_up_the_last_free_space() {
    let mut small = Small::start(DISK_MEBIBYTES);
    let (rpc, keys) = (small.rpc(), (0..2_000).map(|number| format!("v/{number}")));
    keys.clone()
        .for_each(|key| drop(rpc.put(key.as_bytes(), b"v").unwrap()));
    compact(&rpc);
    fill_when_idle(&small.disk, 4 << 20);
    WAIT.until("the member knows of the full disk", || rpc.put(b"other", b"v").is_err());
    for key in keys {
        rpc.delete_range(request::delete_range(key, "")).unwrap();
    }
    small.assert_runs();
    assert_eq!(count(&rpc), 0);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn lease_whose_deletes_do_not_fit_expires_only_when_they_do() {
    const BATCHES: u64 = 40;
    const ONE_KEY_LEASE: i64 = LEASE + 1;
    const LOCK_LEASE: i64 = LEASE + 2;
    const POSTPONED_KEYS: u64 = BATCHES * INLINE_VALUES.keys;
    let mut small = Small::start(2 * DISK_MEBIBYTES);
    let rpc = small.rpc();
    for id in [LEASE, ONE_KEY_LEASE, LOCK_LEASE] {
        rpc.lease_grant(LeaseGrantRequest { ttl: 20, id }).unwrap();
    }
    (0..BATCHES).for_each(|batch| put_batch(&rpc, batch, INLINE_VALUES, LEASE).unwrap());
    for (batch, value_bytes, lease) in [
        (BATCHES, INLINE_VALUES.value_bytes, ONE_KEY_LEASE),
        (BATCHES + 1, 8, LOCK_LEASE),
    ] {
        let shape = Shape {
            key_bytes: 8,
            value_bytes,
            keys: 1,
        };
        put_batch(&rpc, batch, shape, lease).unwrap();
    }
    compact(&rpc);
    // The restart drops the compacted events, and makes the TTLs end together.
    assert!(small.cluster.stop(0, STOPS_WITHIN).success());
    small.serve();
    fill_with_freed_space(&small.disk, 8 << 20);

    let rpc = small.rpc();
    WAIT.until("the small leases have expired", || count(&rpc) <= POSTPONED_KEYS);
    WAIT.until("the member warns", || {
        small.cluster.member(0).log_text().contains("leases cannot expire")
    });
    assert_eq!(count(&rpc), POSTPONED_KEYS);
    let postponed = || small.cluster.metric(0, "dipper_leases_postponed");
    assert!(postponed() > 0.0);
    small.disk.empty();
    WAIT.until("the other leases have expired", || {
        count(&rpc) == 0 && postponed() == 0.0
    });
}

fn assert_refused(status: &Status) {
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains("delete fewer keys at a time"), "{status}");
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn delete_that_does_not_fit_on_a_quorum_is_refused_and_works_in_steps() {
    const BATCHES: u64 = 40;
    let (mut cluster, disks) = three_on([2 * DISK_MEBIBYTES; 3]);
    (0..3).for_each(|i| cluster.restart(i));
    cluster.await_ready(ROOM_WITHIN).unwrap();
    cluster.await_version();
    let rpc = cluster.rpc(0);
    rpc.lease_grant(LeaseGrantRequest { ttl: 3_600, id: LEASE }).unwrap();
    (0..BATCHES).for_each(|batch| put_batch(&rpc, batch, INLINE_VALUES, LEASE).unwrap());
    compact(&rpc);
    // A restart drops the compacted events, which would otherwise free space later.
    for i in [1, 2] {
        assert!(cluster.stop(i, STOPS_WITHIN).success());
        cluster.restart_ready(i);
    }
    disks[1..].iter().for_each(|disk| fill_with_freed_space(disk, 28 << 20));

    let mut untaken_branch = request::txn(Vec::new());
    untaken_branch.failure.push(delete_batches(0..BATCHES).into_op());
    for rpc in [cluster.rpc(2), cluster.rpc(0)] {
        WAIT.until("the member knows of the full disk", || {
            rpc.txn(untaken_branch.clone())
                .is_err_and(|status| status.message().contains("disk space"))
        });
        assert_refused(&rpc.delete_range(delete_batches(0..BATCHES)).unwrap_err());
        assert_refused(&rpc.lease_revoke(LEASE).unwrap_err());
    }
    assert_eq!(count(&rpc), BATCHES * INLINE_VALUES.keys);

    for batch in 0..BATCHES {
        rpc.delete_range(delete_batches(batch..batch + 1)).unwrap();
        compact(&rpc);
    }
    rpc.lease_revoke(LEASE).unwrap();
    WAIT.until("a put works after the deletes", || rpc.put(b"after", b"v").is_ok());
    assert_eq!(count(&cluster.rpc(2)), 0);
}
