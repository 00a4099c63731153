//! Members that are connected by wide-area links, with default timing flags: a long round trip, and a low bandwidth.

use std::time::{Duration, Instant};

use testkit::{
    Cluster,
    load::{assert_hashes_equal, distribution},
    proxy::Proxy,
    values::noise,
};

use crate::lagging::metric;

const READY_WITHIN: Duration = Duration::from_mins(1);

#[test]
fn cluster_forms_and_serves_at_600_ms_round_trips() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let _proxies = [0, 1, 2].map(|i| Proxy::for_member(&mut cluster, i, Duration::from_millis(300)));
    cluster.start_all();
    assert_every_member_serves(&cluster);
}

#[test]
#[ignore = "make test-faults: long run"]
fn cluster_with_tls_forms_and_grows_at_1_s_round_trips() {
    let start_proxy = |cluster: &mut Cluster, i| {
        let member = cluster.member_mut(i);
        let (plain, tls) = (member.peer_url.clone(), member.peer_url.replace("http:", "https:"));
        for argument in &mut member.arguments {
            *argument = argument.replace(&plain, &tls);
        }
        member.arguments.push("--peer-auto-tls".to_owned());
        member.peer_url.clone_from(&tls);
        cluster.advertise(&plain, &tls);
        Proxy::for_member(cluster, i, Duration::from_millis(500))
    };
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    let _proxies = [0, 1, 2].map(|i| start_proxy(&mut cluster, i));
    cluster.start_all();
    assert_every_member_serves(&cluster);

    let newcomer = cluster.lay_out_newcomer();
    let _proxy = start_proxy(&mut cluster, newcomer);
    // The writes and reads above took longer than the 5 s for which a membership change needs a reachable quorum.
    cluster
        .rpc(0)
        .member_add(&cluster.member(newcomer).peer_url, false)
        .unwrap();
    cluster.restart_ready(newcomer);
    assert_every_member_serves(&cluster);
}

fn assert_every_member_serves(cluster: &Cluster) {
    for i in 0..cluster.len() {
        let rpc = cluster.rpc(i);
        rpc.put(b"key", &[i as u8]).unwrap();
        assert_eq!(rpc.get(b"key").unwrap().kvs[0].value[..], [i as u8]);
    }
}

#[test]
#[ignore = "make test-faults: long run"]
fn lagging_member_catches_up_at_2_mb_per_s_with_one_snapshot() {
    const LINK_BYTES_PER_S: u64 = 2_000_000;
    const CATCHES_UP_WITHIN: Duration = Duration::from_secs(150);
    // One write of 128 KiB every 100 ms uses 66% of the link.
    const WRITE_EVERY: Duration = Duration::from_millis(100);
    let mut cluster = Cluster::prepare_dipper(3, &["--snapshot-count=50"]);
    let proxies = [0, 1, 2].map(|i| Proxy::for_member(&mut cluster, i, Duration::from_millis(10)));
    cluster.start_all();
    let leader = cluster.await_leader(READY_WITHIN);
    let lagging = (leader + 1) % 3;
    cluster.kill(lagging);
    let rpc = cluster.rpc(leader);
    let mut count = 0;
    let mut write = || {
        count += 1;
        let value = noise(count, 128 << 10);
        let written = rpc.put(format!("value/{count}").as_bytes(), &value).unwrap();
        written.header.unwrap().revision
    };
    let mut revision = (0..200).map(|_| write()).max().unwrap();

    let term = rpc.status().unwrap().raft_term;
    proxies[lagging].limit_rate(LINK_BYTES_PER_S);
    cluster.restart(lagging);
    let at_lagging = cluster.rpc(lagging);
    let applied = || at_lagging.status().map_or(0, |status| status.header.unwrap().revision);
    let (began, mut latencies) = (Instant::now(), Vec::new());
    while applied() + 3 < revision && began.elapsed() < CATCHES_UP_WITHIN {
        std::thread::sleep((WRITE_EVERY * latencies.len() as u32).saturating_sub(began.elapsed()));
        let sent = Instant::now();
        revision = write();
        latencies.push(sent.elapsed());
    }
    let (took, lag) = (began.elapsed(), revision - applied());
    let snapshots = metric(&cluster, lagging, "dipper_snapshots_installed_total") as u64;
    println!("after {took:?}: {lag} revisions behind, {snapshots} snapshots installed");
    println!("{} bytes carried", proxies[lagging].carried_bytes());
    println!("{} writes; {}", latencies.len(), distribution("latency", &latencies));
    assert!(took < CATCHES_UP_WITHIN, "the member did not catch up");
    assert_eq!(snapshots, 1);
    assert_eq!(rpc.status().unwrap().raft_term, term, "an election took place");
    let lost = cluster
        .member(lagging)
        .log_text()
        .matches("peer stream has ended")
        .count();
    assert_eq!(lost, 0, "a connection to the lagging member broke");
    let urls = cluster.client_urls();
    assert_hashes_equal(&urls, revision);
}
