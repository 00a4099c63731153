//! Client isolation. One client's requests must not crash a member or block other clients, even if the members have
//! different limits.
//!
//! Covers deeply nested transactions, requests that only one member's size limit allows, more connections than file
//! descriptors, and floods of range requests and writes.

use std::{
    future::poll_fn,
    net::TcpStream,
    time::{Duration, Instant},
};

use dipper_client::{Client, ConnectOptions};
use http_body_util::BodyExt as _;
use prost::Message as _;
use proto::{
    TXN_DEPTH_MAX,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest, TxnRequest},
};
use testkit::{
    Cluster, Kind,
    files::{require_open_files, resident_bytes_peak},
    load::Writers,
    ports::Port,
    raw::{self, unary},
    request::{self, RangeExt},
    rpc::block_on,
    values::noise,
};
use tonic::{
    Code,
    codegen::{Service as _, http},
    transport::{Channel, Endpoint},
};

const LEADER_WITHIN: Duration = Duration::from_secs(20);
/// The lowest open-file limit that a member accepts.
const OPEN_FILES: usize = 1024;

fn nested(depth: usize, key: &str) -> TxnRequest {
    request::nested_txn(depth, request::put(key, ""))
}

#[test]
fn deeply_nested_transactions_crash_no_member() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    cluster.await_leader(LEADER_WITHIN);
    let mut admitted = 0;
    for i in 0..cluster.len() {
        let channel = raw::channel(cluster.client_url(i));
        let urls = vec![cluster.client_url(i).to_owned()];
        let options = ConnectOptions {
            streams: true,
            ..ConnectOptions::default()
        };
        let client = block_on(Client::connect(urls, options)).unwrap();
        for depth in 40..60 {
            let txn = nested(depth, &format!("call/{i}/{depth}"));
            let called = unary(&channel, "/etcdserverpb.KV/Txn", txn.encode_to_vec());
            let streamed = block_on(client.txn_with(nested(depth, &format!("stream/{i}/{depth}"))));
            if depth <= TXN_DEPTH_MAX {
                called.unwrap();
                streamed.unwrap();
                admitted += 2;
            } else {
                assert_eq!(called.unwrap_err().code(), Code::InvalidArgument, "{depth}");
                let refusal = streamed.unwrap_err().to_string();
                assert!(refusal.contains("nested more than"), "{depth}: {refusal}");
            }
        }
    }
    // Restart all members, so that the transactions are also replayed from the log.
    for i in 0..cluster.len() {
        cluster.kill(i);
    }
    cluster.start_all();
    let all = request::get_all().count_only();
    for i in 0..cluster.len() {
        assert_eq!(cluster.rpc(i).range(all.clone()).unwrap().count, admitted);
    }
}

#[test]
fn large_request_replicates_to_members_with_a_lower_size_limit() {
    const LARGE: usize = 20 << 20;
    // On a loaded machine, a 20 MiB entry can outlast the default election, slow-fsync and request timeouts. This flag
    // raises all three.
    let flags = ["--election-timeout=5000"];
    let mut cluster = Cluster::prepare_dipper(3, &flags);
    let flag = format!("--max-request-bytes={}", 2 * LARGE);
    cluster.member_mut(0).arguments.push(flag);
    cluster.start_all();
    // Run with member 0 as the leader and then as a follower, so that it first appends the large request itself and
    // then forwards it.
    for leader in [0, 1] {
        let leads = cluster.await_leader(LEADER_WITHIN);
        if leads != leader {
            let target_id = cluster.member_id(leader);
            let mut maintenance = cluster.rpc(leads).maintenance;
            let request = proto::etcdserverpb::MoveLeaderRequest { target_id };
            block_on(maintenance.move_leader(request)).unwrap();
        }
        let key = format!("large/{leader}");
        cluster.rpc(0).put(key.as_bytes(), &vec![7; LARGE]).unwrap();
        for i in 0..cluster.len() {
            let found = cluster.rpc(i).get(key.as_bytes()).unwrap();
            assert_eq!(found.kvs[0].value.len(), LARGE, "member {i}");
        }
    }
}

#[test]
fn member_keeps_writing_when_idle_connections_exceed_its_open_file_limit() {
    require_open_files(3 * OPEN_FILES as u64);
    let metrics_port = Port::reserve();
    let pages = format!("127.0.0.1:{}", metrics_port.number());
    let flag = format!("--listen-metrics-urls={}", metrics_port.url());
    let mut cluster = Cluster::prepare_dipper(1, &[&flag]);
    let member = cluster.member_mut(0);
    let dipper = std::mem::replace(&mut member.binary, "sh".into());
    let script = format!(r#"ulimit -n {OPEN_FILES} && exec "$0" "$@""#);
    member
        .arguments
        .splice(0..0, ["-c".to_owned(), script, dipper.display().to_string()]);
    cluster.start_all();
    let rpc = cluster.rpc(0);
    rpc.put(b"before", b"1").unwrap();
    let clients = cluster.client_url(0).trim_start_matches("http://").to_owned();
    let addresses = [clients, pages].into_iter().cycle().take(2 * OPEN_FILES);
    let idle: Vec<_> = addresses
        .filter_map(|address| TcpStream::connect(address).ok())
        .collect();
    assert!(idle.len() > OPEN_FILES / 2, "only {} connections", idle.len());
    // Write enough that the Raft log and the key-value store both have to open new files.
    for i in 0..100 {
        rpc.put(format!("key/{i}").as_bytes(), &noise(i, 1 << 20)).unwrap();
    }
    assert_eq!(cluster.member_mut(0).exited(), None);
    drop(idle);
}

/// Background clients that repeatedly read all keys and discard the responses. They stop when this value is dropped.
struct Lists(tokio::runtime::Runtime);

impl Lists {
    fn start(url: &str, connections: usize, each: usize, revision: i64) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let all = request::get_all().revision(revision);
        let body = [
            &[0][..],
            &(all.encoded_len() as u32).to_be_bytes(),
            &all.encode_to_vec(),
        ]
        .concat();
        for _ in 0..connections {
            let channel = {
                let _inside = runtime.enter();
                Endpoint::from_shared(url.to_owned()).unwrap().connect_lazy()
            };
            for _ in 0..each {
                runtime.spawn(list(
                    channel.clone(),
                    format!("{url}/etcdserverpb.KV/Range"),
                    body.clone(),
                ));
            }
        }
        Self(runtime)
    }
}

async fn list(mut channel: Channel, url: String, body: Vec<u8>) {
    loop {
        let body = tonic::body::Body::new(http_body_util::Full::from(body.clone()));
        let request = http::Request::post(&url)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
        let mut answer = channel.call(request.body(body).unwrap()).await.unwrap().into_body();
        while let Some(frame) = answer.frame().await {
            // The member may exit at the end of the test.
            if frame.is_err() {
                return;
            }
        }
    }
}

#[test]
#[ignore = "make test-faults, alone: saturates the machine and asserts resident memory"]
fn flood_of_range_requests_and_writes_does_not_starve_other_clients() {
    const BYTES: usize = 100 << 20;
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(LEADER_WITHIN);
    let (rpc, url) = (cluster.rpc(leader), cluster.client_url(leader).to_owned());
    for number in 0..1000 {
        rpc.put(format!("large/{number}").as_bytes(), &vec![7; BYTES / 1000])
            .unwrap();
    }
    let lists = Lists::start(&url, 100, 10, 0);
    let writes = Writers::start(std::slice::from_ref(&url), 500);
    let granted = LeaseGrantRequest { ttl: 5, id: 7 };
    let mut lease = rpc.lease.clone();
    block_on(lease.lease_grant(granted)).unwrap();
    let client = block_on(Client::connect([&url], ConnectOptions::default())).unwrap();
    let kept = block_on(async { client.lease_keep_alive(7) });
    let began = Instant::now();
    let mut longest = Duration::ZERO;
    for number in 0.. {
        let put = Instant::now();
        rpc.put(b"other", number.to_string().as_bytes()).unwrap();
        longest = longest.max(put.elapsed());
        if began.elapsed() > Duration::from_secs(8) {
            println!("{number} puts beside 1,000 lists and 500 writers, the longest in {longest:?}");
            break;
        }
    }
    let ttl = LeaseTimeToLiveRequest { id: 7, keys: false };
    assert!(
        block_on(lease.lease_time_to_live(ttl)).unwrap().into_inner().ttl > 0,
        "the lease expired during the flood"
    );
    drop(kept);
    drop(writes.stop());
    lists.0.shutdown_background();
    let peak = resident_bytes_peak(cluster.pid(leader));
    println!("at most {} MiB", peak >> 20);
    assert!(peak < 3 << 29, "{peak} bytes for 1,000 lists of {BYTES}");
}

#[test]
#[ignore = "make test-faults, alone: saturates the machine and asserts resident memory"]
fn concurrent_large_historical_ranges_use_bounded_memory() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    cluster.await_leader(LEADER_WITHIN);
    let rpc = cluster.rpc(0);
    let written = (0..400).map(|number| {
        rpc.put(format!("{}", number % 200).as_bytes(), &vec![7; 100 << 10])
            .unwrap()
    });
    let revision = written.last().and_then(|reply| reply.header).unwrap().revision;
    let lists = Lists::start(cluster.client_url(0), 200, 1, revision - 100);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(4) {
        rpc.put(b"other", b"1").unwrap();
    }
    lists.0.shutdown_background();
    let peak = resident_bytes_peak(cluster.pid(0));
    println!("at most {} MiB for 200 lists of 20", peak >> 20);
    assert!(peak < 3 << 29, "{peak} bytes for 200 lists of 20 MB");
}
