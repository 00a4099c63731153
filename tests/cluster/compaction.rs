//! Automatic compaction, by age and by number of revisions.

use std::{
    thread,
    time::{Duration, Instant},
};

use proto::Error;
use testkit::{
    Cluster, Kind,
    request::{self, RangeExt},
    rpc::Rpc,
    wait::Wait,
};

/// Maximum time to wait for a compaction. It is many times the compaction intervals that these tests configure.
const COMPACTED_WITHIN: Duration = Duration::from_secs(20);

fn at(rpc: &Rpc, revision: i64) -> Result<(), String> {
    rpc.range(request::get("k").revision(revision))
        .map(drop)
        .map_err(|status| status.message().to_owned())
}

fn await_compacted(rpc: &Rpc, revision: i64) {
    let is_compacted = || at(rpc, revision) == Err(Error::Compacted.text().to_owned());
    Wait::up_to(COMPACTED_WITHIN).until(&format!("revision {revision} is compacted"), is_compacted);
}

#[test]
fn revision_mode_keeps_the_configured_number_of_revisions() {
    let flags = [
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=100",
        "--auto-compaction-interval=1s",
    ];
    let cluster = Cluster::start(Kind::Dipper, 3, &flags);
    let rpc = cluster.rpc(0);
    let last = (0..500)
        .map(|_| rpc.put(b"k", b"v").unwrap().header.unwrap().revision)
        .last()
        .unwrap();
    await_compacted(&rpc, last - 101);
    assert_eq!(at(&rpc, last - 100), Ok(()));
}

#[test]
fn revision_mode_does_not_compact_before_the_default_interval_elapses() {
    let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=10"];
    let cluster = Cluster::start(Kind::Dipper, 1, &flags);
    let rpc = cluster.rpc(0);
    let first = rpc.put(b"k", b"v").unwrap().header.unwrap().revision;
    for _ in 0..30 {
        rpc.put(b"busy", b"v").unwrap();
    }
    // With the default interval, the first compaction runs 5 minutes after startup, so `first` stays readable.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(8) {
        assert_eq!(at(&rpc, first), Ok(()));
        thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn periodic_mode_compacts_old_revisions() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--auto-compaction-retention=1s"]);
    let rpc = cluster.rpc(0);
    let old = rpc.put(b"k", b"v").unwrap().header.unwrap().revision;
    rpc.put(b"k", b"w").unwrap();
    await_compacted(&rpc, old);
    let last = rpc.put(b"k", b"x").unwrap().header.unwrap().revision;
    assert_eq!(at(&rpc, last), Ok(()));
}
