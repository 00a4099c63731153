//! After a burst of writes, an idle member flushes its state and releases the memory that the burst used.

use std::{
    thread,
    time::{Duration, Instant},
};

use testkit::{
    Cluster, Kind,
    files::{metric, resident_bytes},
    request,
    values::noise,
};

const VALUE_BYTES: usize = 256 << 10;
/// Number of puts, 48 MiB in total. That is enough for a flush once the member is idle, but too little for a flush
/// based on memtable size.
const PUTS: usize = 192;
/// Minimum memory that the member must release after the burst. The key-value state's memtables are freed, but the
/// event cache and the other caches are not.
const GIVEN_BACK_MIN: u64 = 24 << 20;
/// Maximum memory growth that may remain after the burst. The caches use about 40 MiB. If the Raft log's memtables were
/// not freed, they would add 32 MiB and exceed this limit.
const KEPT_MAX: u64 = 64 << 20;
/// Maximum time to wait for the memory to be released. It covers two idle periods, a flush, 1 s to notice the flush and
/// 1 s to release memory.
const WITHIN: Duration = Duration::from_secs(20);

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn idle_member_flushes_and_releases_memory_after_a_burst() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    cluster.await_leader(WITHIN);
    let rpc = cluster.rpc(0);
    let resident = || resident_bytes(cluster.pid(0));
    let page = || cluster.metrics(0);
    let unflushed = |page: &str| {
        metric(page, "etcd_server_proposals_applied_total").unwrap() - metric(page, "dipper_flushed_index").unwrap()
    };
    let before = resident();
    for i in 0..PUTS {
        let key = format!("burst/{i}");
        rpc.put(key.as_bytes(), &noise(i as u64, VALUE_BYTES)).unwrap();
    }
    let during = resident();
    assert!(unflushed(&page()) > 0.0, "the state was flushed too early");
    let end = Instant::now() + WITHIN;
    loop {
        let (left, now) = (unflushed(&page()), resident());
        let (given, kept) = (during.saturating_sub(now), now.saturating_sub(before));
        if left == 0.0 && given >= GIVEN_BACK_MIN && kept <= KEPT_MAX {
            println!(
                "resident: {} MiB before, {} after the burst, {} settled",
                before >> 20,
                during >> 20,
                now >> 20
            );
            return;
        }
        assert!(
            Instant::now() < end,
            "{left} entries are not flushed, {} MiB were given back and {} kept",
            given >> 20,
            kept >> 20
        );
        thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn many_small_writes_are_flushed_once_the_minimum_flush_interval_elapses() {
    let began = Instant::now();
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    cluster.await_leader(WITHIN);
    let read = |name| cluster.metric(0, name);
    put_small_values(&cluster, 8_500);
    let (applied, end) = (read("etcd_server_proposals_applied_total"), Instant::now() + WITHIN);
    while read("dipper_flushed_index") < applied / 2.0 {
        assert!(Instant::now() < end, "the writes are not flushed");
        thread::sleep(Duration::from_millis(100));
    }
    let after = began.elapsed();
    // A small store has the shortest interval.
    assert!(
        after >= host::limits::FLUSH_PAUSE / 8,
        "they were flushed after {after:?}"
    );
}

#[test]
fn members_flush_at_different_revisions() {
    let cluster = Cluster::start(Kind::Dipper, 3, &["--election-timeout=5000"]);
    cluster.await_leader(WITHIN);
    let read = |i, name| cluster.metric(i, name);
    for (puts, expected) in [(6_500, 1), (1_000, 2)] {
        put_small_values(&cluster, puts);
        let (applied, end) = (read(0, "etcd_server_proposals_applied_total"), Instant::now() + WITHIN);
        let flushed = || {
            (0..3)
                .filter(|i| read(*i, "dipper_flushed_index") > applied / 2.0)
                .count()
        };
        while flushed() < expected && Instant::now() < end {
            thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(flushed(), expected);
    }
}

/// Creates `revisions` revisions, with too few bytes to trigger a flush by size.
fn put_small_values(cluster: &Cluster, revisions: usize) {
    const WRITERS: usize = 50;
    thread::scope(|scope| {
        for _ in 0..WRITERS {
            let rpc = cluster.rpc(0);
            scope.spawn(move || {
                for _ in 0..revisions / WRITERS {
                    rpc.put(b"key", b"value").unwrap();
                }
            });
        }
    });
}

#[test]
fn idle_member_flushes_a_large_delete() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let mut rpc = cluster.rpc(0);
    let read = |name| cluster.metric(0, name);
    let await_flush_after = |index: f64| {
        let end = Instant::now() + 3 * WITHIN;
        while read("dipper_flushed_index") <= index {
            assert!(Instant::now() < end, "nothing after entry {index} is flushed");
            thread::sleep(Duration::from_millis(100));
        }
        read("dipper_flushed_index")
    };
    for i in 0..20 {
        rpc.put(&[b'k', i], &noise(i.into(), VALUE_BYTES)).unwrap();
    }
    let flushed = await_flush_after(10.0);
    let delete = request::delete_range("k", "l");
    testkit::rpc::block_on(rpc.kv.delete_range(delete)).unwrap();
    await_flush_after(flushed);
}
