//! Members of the last release beside this build: the snapshots that they exchange, and a host that is rolled back.

use std::{fs, path::Path, thread};

use proto::etcdserverpb::MoveLeaderRequest;
use testkit::{
    Cluster, Kind,
    files::copy_tree,
    load::assert_hashes_equal,
    programs,
    request::{self, CompactExt, RangeExt},
    rpc::{Rpc, block_on},
    state::dump,
    values::noise,
    wait::Wait,
};

use super::{FORMAT, LAST_FORMAT, MIXED_FOR, RAISED_WITHIN, STOPS_WITHIN, await_format, format_of};
use crate::zones::await_log;

#[test]
#[ignore = "make test-compat: needs the last release"]
fn member_that_returns_with_the_last_release_gets_no_data_until_it_is_upgraded() {
    let (previous, new) = (programs::last_release(), Kind::Dipper.binary());
    let mut cluster = Cluster::start(
        Kind::Other {
            binary: previous.clone(),
        },
        3,
        &[],
    );
    await_format(&cluster, LAST_FORMAT);
    switch(&mut cluster, 0, &new);
    switch(&mut cluster, 1, &new);
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    let (data_dir, copy) = (cluster.member(2).data_dir.clone(), cluster.directory().join("copy"));
    copy_tree(&data_dir, &copy);
    cluster.member_mut(2).binary.clone_from(&new);
    cluster.restart_ready(2);
    await_format(&cluster, FORMAT);

    // The host is rolled back with its disk, so the format does not stop the last release from starting.
    assert!(cluster.stop(2, STOPS_WITHIN).success());
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(copy, data_dir).unwrap();
    let leader = cluster.await_leader(RAISED_WITHIN);
    put_large(&cluster.rpc(leader), "new", 2);
    cluster.member_mut(2).binary = previous;
    cluster.restart(2);
    await_log(&cluster, leader, "runs an older release");
    thread::sleep(MIXED_FOR);
    let found = cluster.rpc(2).range(request::get_all().serializable());
    assert_eq!(found.map_or(0, |found| found.count), 0, "the older release has data");

    cluster.kill(2);
    cluster.member_mut(2).binary = new;
    cluster.restart_ready(2);
    await_format(&cluster, FORMAT);
    assert_states_equal(&cluster, 1);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn mixed_cluster_exchanges_snapshots_with_replaced_large_values() {
    let (previous, new) = (programs::last_release(), Kind::Dipper.binary());
    let mut cluster = Cluster::start(
        Kind::Other {
            binary: previous.clone(),
        },
        2,
        &[],
    );
    await_format(&cluster, LAST_FORMAT);
    switch(&mut cluster, 0, &new);
    let compacted = replace_large_values(&mut cluster);

    // A new member starts from a snapshot of the leader, which runs the other release.
    for (leader, binary) in [(0, &previous), (1, &new)] {
        make_leader(&cluster, leader);
        let newcomer = cluster.add_newcomer(false);
        cluster.member_mut(newcomer).binary.clone_from(binary);
        cluster.restart_ready(newcomer);
        await_log(&cluster, leader, "sent a snapshot");
        await_log(&cluster, newcomer, "installed a snapshot");
        assert_states_equal(&cluster, compacted);
    }
    assert!((0..cluster.len()).all(|i| format_of(&cluster, i) == LAST_FORMAT));
    switch(&mut cluster, 0, &previous);
    assert_states_equal(&cluster, compacted);

    // After the upgrade, events refer to blobs that the last release has written.
    (0..3).for_each(|i| switch(&mut cluster, i, &new));
    await_format(&cluster, FORMAT);
    let rpc = cluster.rpc(0);
    let before = rpc.range(request::get_all()).unwrap();
    let revision = before.header.unwrap().revision;
    rpc.delete_range(request::delete_range("a", "z")).unwrap();
    rpc.compact(request::compact(revision).physical()).unwrap();
    switch(&mut cluster, 0, &new);
    let after = cluster.rpc(0).range(request::get_all().revision(revision)).unwrap();
    assert!(after.kvs == before.kvs, "the deleted values differ");
    assert_states_equal(&cluster, revision);
}

/// Overwrites and deletes large values whose events are compacted, outside member 0's back-reference window, or inside
/// it. Returns the compacted revision.
fn replace_large_values(cluster: &mut Cluster) -> i64 {
    put_large(&cluster.rpc(0), "compacted", 4);
    let compacted = cluster.rpc(0).put(b"small", b"").unwrap().header.unwrap().revision;
    cluster.rpc(0).compact(request::compact(compacted).physical()).unwrap();
    // Their delete exceeds the 4 MiB that it may copy into its events.
    put_large(&cluster.rpc(0), "far", 50);
    switch(cluster, 0, &Kind::Dipper.binary());
    let rpc = cluster.rpc(0);
    put_large(&rpc, "near", 4);
    for folder in ["compacted", "far", "near"] {
        rpc.put(format!("{folder}/01").as_bytes(), &vec![b'x'; 20_000]).unwrap();
        rpc.delete_range(request::delete_range(format!("{folder}/02"), format!("{folder}0")))
            .unwrap();
    }
    compacted
}

fn put_large(rpc: &Rpc, folder: &str, count: u64) {
    for number in 0..count {
        rpc.put(format!("{folder}/{number:02}").as_bytes(), &noise(number, 100_000))
            .unwrap();
    }
}

fn switch(cluster: &mut Cluster, member: usize, binary: &Path) {
    assert!(cluster.stop(member, STOPS_WITHIN).success());
    cluster.member_mut(member).binary = binary.into();
    cluster.restart_ready(member);
}

fn make_leader(cluster: &Cluster, member: usize) {
    let request = MoveLeaderRequest {
        target_id: cluster.member_id(member),
    };
    let mut maintenance = cluster.rpc(cluster.await_leader(RAISED_WITHIN)).maintenance.clone();
    block_on(maintenance.move_leader(request)).unwrap();
    Wait::up_to(RAISED_WITHIN).until("the new leader", || cluster.leader() == Some(member));
}

/// Asserts that all members have the same keys, and the same events and previous values after `compacted`.
fn assert_states_equal(cluster: &Cluster, compacted: i64) {
    let urls = cluster.client_urls();
    let expected = dump(&urls[0], compacted, &[]);
    for url in &urls[1..] {
        assert!(dump(url, compacted, &[]) == expected, "{url} has another state");
    }
    assert_hashes_equal(&urls, cluster.rpc(0).get(b"a").unwrap().header.unwrap().revision);
}
