//! A data directory that holds compacted history for the archive stays usable by the last release, until the
//! cluster version is raised.

mod archive;

use std::time::Duration;

use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    programs,
    request::{self, CompactExt, RangeExt},
};

#[test]
#[ignore = "make test-compat: needs the last release"]
fn previous_release_opens_data_dir_that_retains_compacted_history_for_the_archive() {
    let release = programs::last_release();
    let archive = tempfile::tempdir().unwrap();
    let flag = format!("--backup-to={}", archive.path().display());
    let binary = release.clone();
    let mut cluster = Cluster::start(Kind::Other { binary }, 1, &[]);
    cluster.pin_version();
    assert!(cluster.stop(0, Duration::from_secs(20)).success());
    cluster.member_mut(0).binary = Kind::Dipper.binary();
    cluster.member_mut(0).arguments.push(flag);
    cluster.restart_ready(0);
    for (round, next) in [release, Kind::Dipper.binary()].into_iter().enumerate() {
        let rpc = cluster.rpc(0);
        let value = vec![round as u8; 10_000];
        rpc.put(b"k", &value).unwrap();
        let revision = rpc.put(b"k", &value).unwrap().header.unwrap().revision;
        rpc.compact(request::compact(revision).physical()).unwrap();
        add_lease_and_user(cluster.client_url(0), &round.to_string());
        let expected = State::of(cluster.client_url(0));
        assert!(cluster.stop(0, Duration::from_secs(20)).success());

        cluster.member_mut(0).binary = next;
        cluster.restart_ready(0);
        State::of(cluster.client_url(0)).assert_copies(&expected);
        let request = request::get("k").revision(revision);
        let found = cluster.rpc(0).range(request).unwrap();
        assert!(found.kvs[0].value == value, "wrong value in round {round}");
    }
}
