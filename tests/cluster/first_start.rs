//! A member's first start: directory fsyncs, losing a founding member immediately, and slow peers.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use proto::etcdserverpb::auth_client::AuthClient;
use tonic::transport::Endpoint;

use testkit::{
    Cluster, Kind, files, programs, request,
    rpc::{block_on, runtime},
};

/// Timeout for the cluster to form. At their first start, the initial members wait up to 2 s for each other.
const WHOLE_WITHIN: Duration = Duration::from_secs(10);

#[test]
#[ignore = "make test-faults: needs strace"]
fn all_ancestors_of_data_and_wal_directories_are_fsynced() {
    let strace = programs::strace();
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let root = cluster.directory().canonicalize().unwrap();
    let report = root.join("strace");
    let (data_dir, wal_dir) = (root.join("a/b/c/d"), root.join("w/x/y"));
    let member = cluster.member_mut(0);
    member.arguments.push(format!("--data-dir={}", data_dir.display()));
    member.arguments.push(format!("--wal-dir={}", wal_dir.display()));
    // With `strace -D`, the member is the direct child of the test, so `kill` reaches the member and not strace.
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

/// Adding users requires a raised cluster version, and the version is raised only after all members have connected. A
/// member that dies right after connecting must not block that.
#[test]
fn user_add_succeeds_after_a_founding_member_dies_right_after_bootstrap() {
    for round in 0..4 {
        let mut cluster = Cluster::prepare_dipper(3, &[]);
        (0..3).for_each(|i| cluster.restart(i));
        let began = Instant::now();
        while !cluster.member(2).log_text().contains("ready to serve client requests") {
            assert!(
                began.elapsed() < WHOLE_WITHIN,
                "round {round}: {}",
                cluster.member(2).log_tail()
            );
        }
        cluster.kill(2);
        let began = Instant::now();
        let add = request::user_add("anna", "pw");
        let endpoint = Endpoint::from_shared(cluster.client_url(0).to_owned()).unwrap();
        let _inside = runtime().enter();
        let mut auth = AuthClient::new(endpoint.connect_lazy());
        while let Err(refusal) = block_on(auth.user_add(add.clone())) {
            assert!(began.elapsed() < WHOLE_WITHIN, "round {round}: {refusal}");
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Simulates a high-latency peer at `url` that serves one `GET /members` request. Connecting takes over 1 s, and the
/// response takes another 2.5 s.
fn serve_members_slowly(url: &str, cluster_id: &str, members: &str) -> thread::JoinHandle<()> {
    let listener = TcpListener::bind(url.trim_start_matches("http://")).unwrap();
    // While the accept queue is full, the kernel drops SYNs, and the client retransmits them after 1 s.
    rustix::net::listen(&listener, 0).unwrap();
    let filler = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let response = format!("HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: {cluster_id}\r\n\r\n{members}");
    thread::spawn(move || {
        thread::sleep(Duration::from_millis(1500));
        drop((listener.accept().unwrap(), filler));
        let (mut stream, _) = listener.accept().unwrap();
        let head = BufReader::new(&stream).lines().map_while(Result::ok);
        head.take_while(|line| !line.is_empty()).for_each(drop);
        thread::sleep(Duration::from_millis(2500));
        stream.write_all(response.as_bytes()).unwrap();
    })
}

#[test]
fn joining_member_fetches_member_list_from_a_slow_peer() {
    let mut cluster = Cluster::prepare_dipper(2, &[]);
    let members = format!(r#"[{{"id":171,"peerURLs":["{}"]}}]"#, cluster.member(0).peer_url);
    let peer = serve_members_slowly(&cluster.member(1).peer_url, "c1", &members);
    let member = cluster.member_mut(0);
    member.arguments.push("--initial-cluster-state=existing".to_owned());
    member.spawn();
    while !member.log_text().contains("joining a cluster") {
        // The loop needs no timeout: a member that cannot join exits after 30 s, which fails this assertion.
        assert!(member.exited().is_none(), "{}", member.log_tail());
        thread::sleep(Duration::from_millis(20));
    }
    peer.join().unwrap();
}

#[test]
fn force_new_cluster_is_refused_when_a_slow_peer_is_still_reachable() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    (0..2).for_each(|i| cluster.kill(i));
    let format = std::fs::read_to_string(cluster.member(0).data_dir.join("FORMAT")).unwrap();
    let cluster_id = format.lines().find_map(|line| line.strip_prefix("cluster: ")).unwrap();
    let peer = serve_members_slowly(&cluster.member(1).peer_url, cluster_id, "[]");
    cluster.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    let started = files::start(cluster.member_mut(0));
    let phrase = host::Cause::QuorumReachable.phrase();
    assert!(
        matches!(&started, files::Started::Refused(output_text) if output_text.contains(phrase)),
        "{started:?}"
    );
    peer.join().unwrap();
}
