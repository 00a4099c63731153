//! A first start seen from outside: what is on disk before anything is promised, and what a cluster can do that loses a
//! member at once.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use proto::etcdserverpb::{AuthUserAddRequest, auth_client::AuthClient};
use tonic::transport::Endpoint;

use crate::harness::{
    Cluster, Kind, peers,
    rpc::{block_on, runtime},
};

/// The founders of a cluster are awaited for 2 s.
const WHOLE_WITHIN: Duration = Duration::from_secs(10);

#[test]
fn every_directory_on_the_way_to_the_data_and_to_the_log_is_synced() {
    let strace = peers::strace();
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 1, &[]);
    let root = cluster.directory().canonicalize().unwrap();
    let report = root.join("strace");
    let (data_dir, wal_dir) = (root.join("a/b/c/d"), root.join("w/x/y"));
    let member = cluster.member_mut(0);
    member.arguments.push(format!("--data-dir={}", data_dir.display()));
    member.arguments.push(format!("--wal-dir={}", wal_dir.display()));
    // -D: the member is our child, not strace.
    let traced = [
        "-D",
        "-f",
        "-y",
        "-e",
        "trace=fsync",
        "-o",
        report.to_str().unwrap(),
        member.binary.to_str().unwrap(),
    ];
    let traced = traced.map(str::to_owned);
    member.arguments.splice(0..0, traced);
    member.binary = strace;
    cluster.restart_ready(0);
    cluster.kill(0);
    let report = std::fs::read_to_string(report).unwrap();
    let synced = |line: &str| {
        Some(PathBuf::from(
            line.split_once("fsync(")?.1.split_once('<')?.1.split_once('>')?.0,
        ))
    };
    let synced: BTreeSet<PathBuf> = report.lines().filter_map(synced).collect();
    for directory in ["", "a", "a/b", "a/b/c", "a/b/c/d", "w", "w/x", "w/x/y"] {
        let directory = root.join(directory).components().collect::<PathBuf>();
        assert!(
            synced.contains(&directory),
            "{} is not among {synced:?}",
            directory.display()
        );
    }
}

/// Users need a version of the cluster that is raised when all members have met.
#[test]
fn a_founder_that_is_lost_at_once_keeps_no_cluster_from_users() {
    for round in 0..4 {
        let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 3, &[]);
        (0..3).for_each(|i| cluster.restart(i));
        let began = Instant::now();
        while !cluster.member(2).log_text().contains("ready to serve client requests") {
            assert!(
                began.elapsed() < WHOLE_WITHIN,
                "round {round}: {}",
                cluster.member(2).log_tail()
            );
        }
        // As long as it takes to tell the others its name.
        thread::sleep(Duration::from_millis(10));
        cluster.kill(2);
        let began = Instant::now();
        let add = AuthUserAddRequest {
            name: "anna".to_owned(),
            password: "pw".to_owned(),
            ..AuthUserAddRequest::default()
        };
        let endpoint = Endpoint::from_shared(cluster.client_url(0).to_owned()).unwrap();
        let _inside = runtime().enter();
        let mut auth = AuthClient::new(endpoint.connect_lazy());
        while let Err(refusal) = block_on(auth.user_add(add.clone())) {
            assert!(began.elapsed() < WHOLE_WITHIN, "round {round}: {refusal}");
            thread::sleep(Duration::from_millis(50));
        }
    }
}
