//! Invalid and abusive input on the client and peer ports. The member must return a clear error, use little memory, not
//! panic and keep serving.
//!
//! Every entry of the error table that an RPC can return must be triggered by a test, either here or elsewhere.

use std::{
    collections::BTreeSet,
    future::Future,
    thread,
    time::{Duration, Instant},
};

use kv::{MemoryEngine, Store, StoreOptions};
use prost::Message as _;
use proto::{
    Error,
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest,
        PutResponse, RangeRequest, RequestOp, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
        WatchRequest, WatchResponse,
        compare::{CompareResult, CompareTarget},
        watch_request::RequestUnion,
    },
    node::{
        Command, Forward, Hello, Lane, Member as NodeMember, PeerFrame, PeerRequest, Refusal, Welcome, peer_frame,
        peer_request,
    },
};
use replica::{
    Answer, Input, Replica, ReplicaConfig, Role, Time, initial_membership,
    log::{Log as _, LogWrite, memory::MemoryLog},
};
use testkit::{
    Cluster, Kind,
    files::{resident_bytes, resident_bytes_peak},
    raw,
    request::{self, IntoOp, PutExt, RangeExt, WatchExt, with_timeout},
    rpc::{Rpc, block_on, call, runtime},
    text::assert_lacks,
    wait::Wait,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, metadata::MetadataValue};

/// Maximum memory growth that bad input may cause.
const GROWTH_BYTES_MAX: u64 = 100 << 20;
const LEADER_WITHIN: Duration = Duration::from_secs(20);

#[track_caller]
fn assert_is<T: std::fmt::Debug>(answer: Result<T, Status>, error: &Error) {
    let status = answer.expect_err(error.name());
    let expected = (error.code() as i32, error.text());
    assert_eq!((status.code() as i32, status.message()), expected, "{}", error.name());
}

#[track_caller]
fn assert_small_growth(grown: u64) {
    assert!(grown < GROWTH_BYTES_MAX, "{grown} bytes");
}

fn assert_serves(rpc: &Rpc) {
    let put = rpc.put(b"still", b"here");
    assert!(put.is_ok(), "the member stopped serving: {put:?}");
    assert_eq!(rpc.get(b"still").expect("a read").kvs.len(), 1);
}

fn put(key: &str) -> PutRequest {
    request::put(key, "v")
}

#[test]
fn invalid_requests_are_rejected() {
    let flags = ["--max-txn-ops=8", "--max-request-bytes=16384"];
    let cluster = Cluster::start(Kind::Dipper, 1, &flags);
    let rpc = cluster.rpc(0);

    assert_is(rpc.range(RangeRequest::default()), &Error::EmptyKey);
    assert_is(rpc.put_with(PutRequest::default()), &Error::EmptyKey);
    assert_is(rpc.delete_range(DeleteRangeRequest::default()), &Error::EmptyKey);
    let compare = TxnRequest {
        compare: vec![Compare::default()],
        ..TxnRequest::default()
    };
    assert_is(rpc.txn(compare), &Error::EmptyKey);
    let nested = request::txn(vec![request::txn(vec![PutRequest::default().into_op()]).into_op()]);
    assert_is(rpc.txn(nested), &Error::EmptyKey);

    let no_op = request::txn(vec![RequestOp { request: None }]);
    assert_is(rpc.txn(no_op), &Error::KeyNotFound);
    let missing = request::put("missing", "").ignore_value();
    assert_is(rpc.put_with(missing), &Error::KeyNotFound);
    let valued = put("a").ignore_value();
    assert_is(rpc.put_with(valued), &Error::ValueProvided);
    let leased = put("a").ignore_lease().lease(7);
    assert_is(rpc.put_with(leased), &Error::LeaseProvided);

    let many = request::txn((0..9).map(|i| put(&format!("k{i}")).into_op()).collect());
    assert_is(rpc.txn(many), &Error::TooManyOps);
    let many_compares = TxnRequest {
        compare: (0..9)
            .map(|i| Compare {
                key: format!("k{i}").into(),
                ..Compare::default()
            })
            .collect(),
        ..TxnRequest::default()
    };
    assert_is(rpc.txn(many_compares), &Error::TooManyOps);
    let twice = request::txn(vec![put("a").into_op(), put("a").into_op()]);
    assert_is(rpc.txn(twice), &Error::DuplicateKey);

    let unsorted = RangeRequest {
        sort_order: 99,
        ..request::get("a")
    };
    assert_is(rpc.range(unsorted), &Error::InvalidSortOption);
    let untargeted = RangeRequest {
        sort_target: -1,
        ..request::get("a")
    };
    assert_is(rpc.range(untargeted), &Error::InvalidSortOption);

    let mut without_text = Request::new(request::get("a"));
    let version = MetadataValue::try_from(&b"3.\xff"[..]).expect("any bytes but control characters");
    without_text.metadata_mut().insert("client-api-version", version);
    assert_is(
        call(rpc.kv.clone().range(without_text)),
        &Error::InvalidClientAPIVersion,
    );

    let large = request::put("large", vec![b'x'; 20_000]);
    assert_is(rpc.put_with(large), &Error::RequestTooLarge);
    // A request just below the limit is accepted. The limit applies to the whole request, not to the value.
    let fits = request::put("large", vec![b'x'; 16_000]);
    assert!(rpc.put_with(fits).is_ok());

    assert_serves(&rpc);
}

#[test]
fn requests_with_invalid_revision_lease_or_move_leader_target_are_rejected() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    for _ in 0..5 {
        rpc.put(b"a", b"v").expect("a put");
    }
    rpc.compact(request::compact(4)).expect("a compaction");
    assert_is(rpc.compact(request::compact(4)), &Error::Compacted);
    assert_is(rpc.compact(request::compact(0)), &Error::Compacted);
    assert_is(rpc.compact(request::compact(-5)), &Error::Compacted);
    assert_is(rpc.compact(request::compact(1_000)), &Error::FutureRev);
    assert_is(rpc.compact(request::compact(i64::MAX)), &Error::FutureRev);
    let at = |revision| request::get("a").revision(revision);
    assert_is(rpc.range(at(3)), &Error::Compacted);
    assert_is(rpc.range(at(1_000)), &Error::FutureRev);
    assert_is(rpc.range(at(i64::MAX)), &Error::FutureRev);
    assert_is(rpc.hash_kv(i64::MAX), &Error::FutureRev);
    assert_is(rpc.hash_kv(1), &Error::Compacted);

    let grant = |id, ttl| LeaseGrantRequest { id, ttl };
    rpc.lease_grant(grant(7, 100)).expect("a lease");
    assert_is(rpc.lease_grant(grant(7, 100)), &Error::LeaseExist);
    assert_is(rpc.lease_grant(grant(8, 9_000_000_001)), &Error::LeaseTTLTooLarge);
    assert_is(rpc.lease_grant(grant(8, i64::MAX)), &Error::LeaseTTLTooLarge);
    assert_is(rpc.lease_revoke(99), &Error::LeaseNotFound);
    let leased = put("a").lease(99);
    assert_is(rpc.put_with(leased), &Error::LeaseNotFound);

    assert_is(rpc.move_leader(4711), &Error::BadLeaderTransferee);
    assert_is(rpc.move_leader(0), &Error::BadLeaderTransferee);
    assert_serves(&rpc);
}

#[test]
fn extreme_limits_revisions_and_ttls_do_not_crash_the_member() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    for key in ["a", "b", "c"] {
        rpc.put(key.as_bytes(), b"v").expect("a put");
    }
    let all = || request::range("a", "z");
    for limit in [-1, i64::MIN, i64::MAX] {
        let reply = rpc.range(all().limit(limit)).expect("a range");
        assert_eq!((reply.kvs.len(), reply.more), (3, false), "limit {limit}");
    }
    for revision in [-1, i64::MIN] {
        let reply = rpc
            .range(all().revision(revision))
            .expect("a range at the current revision");
        assert_eq!(reply.kvs.len(), 3, "revision {revision}");
    }
    for bound in [-1, i64::MIN, i64::MAX] {
        let filtered = RangeRequest {
            min_mod_revision: bound,
            max_create_revision: bound,
            ..all()
        };
        rpc.range(filtered).expect("a filtered range");
    }
    let backwards = request::range("z", "a");
    assert_eq!(rpc.range(backwards).expect("an empty range").kvs.len(), 0);
    for ttl in [0, -1, i64::MIN] {
        let granted = rpc
            .lease_grant(LeaseGrantRequest { id: 0, ttl })
            .expect("the shortest lease");
        assert_eq!(granted.ttl, api::limits::LEASE_TTL_MIN, "TTL {ttl}");
    }
    for id in [-1, i64::MIN, i64::MAX, 0] {
        let reply = rpc.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true });
        assert_eq!(reply.expect("an answer about no lease").ttl, -1, "lease {id}");
    }
    let strange = Compare {
        result: 99,
        target: 77,
        key: "a".into(),
        ..Compare::default()
    };
    // etcd 3.4 responds with a failed comparison or an error. Any response is acceptable.
    println!(
        "an unknown comparison: {:?}",
        rpc.txn(TxnRequest {
            compare: vec![strange],
            ..TxnRequest::default()
        })
        .map(|reply| reply.succeeded)
    );
    let typed = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: "a".into(),
        ..Compare::default()
    };
    assert!(
        rpc.txn(TxnRequest {
            compare: vec![typed],
            ..TxnRequest::default()
        })
        .expect("a txn")
        .succeeded
    );
    let keep_alive = |id| {
        let mut client = rpc.lease.clone();
        block_on(async move {
            let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
            let mut replies = client.lease_keep_alive(requests).await?.into_inner();
            replies.message().await
        })
    };
    for id in [0, -1, i64::MIN, 4711] {
        let reply = keep_alive(id).expect("an answer").expect("one for each request");
        assert_eq!(reply.ttl, 0, "lease {id}");
    }
    assert_serves(&rpc);
}

#[test]
fn member_over_its_quota_rejects_puts_but_allows_deletes() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--quota-backend-bytes=100000"]);
    let rpc = cluster.rpc(0);
    let mut refusal = None;
    for i in 0..200 {
        if let Err(status) = rpc.put(format!("key-{i}").as_bytes(), &[b'x'; 1000]) {
            refusal = Some(status);
            break;
        }
    }
    assert_is::<()>(Err(refusal.expect("200 KB do not fit into 100")), &Error::NoSpace);
    // Exceeding the quota also raises the NOSPACE alarm, which makes `/health` fail.
    let wait = Wait::up_to(Duration::from_secs(10));
    wait.until("an alarm", || cluster.http(0, "/health").unwrap().0 != 200);
    let all = request::delete_range("key-", "key.");
    rpc.delete_range(all).expect("deleting makes room");
    wait.until("room after the delete", || rpc.put(b"again", b"v").is_ok());
}

#[test]
fn oversized_requests_get_the_standard_grpc_error() {
    check_oversized_requests();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn oversized_requests_are_not_buffered() {
    assert_small_growth(check_oversized_requests());
}

/// Checks the errors for oversized requests. Returns how many bytes the member's resident memory grew.
fn check_oversized_requests() -> u64 {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--max-request-bytes=16384"]);
    let rpc = cluster.rpc(0);
    let bound = 16384 + api::limits::GRPC_OVERHEAD_BYTES;
    let request = request::put("large", vec![b'x'; bound]);
    let size = request.encoded_len();
    let status = rpc.put_with(request).expect_err("it is above the bound");
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(
        status.message(),
        format!("grpc: received message larger than max ({size} vs. {bound})")
    );
    // A message far above the limit must be rejected without being buffered.
    let before = resident_bytes(cluster.pid(0));
    let channel = raw::channel(cluster.client_url(0));
    let status = raw::unary(&channel, "/etcdserverpb.KV/Put", vec![0; 64 << 20]).expect_err("it is above the bound");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let mut watch = rpc.watch.clone();
    let create = request::watch(vec![b'k'; bound]);
    let status = block_on(async move {
        let requests = tokio_stream::iter([request::create_watch(create)]);
        let mut replies = watch.watch(requests).await?.into_inner();
        replies.message().await
    });
    let status = status.expect_err("it is above the bound");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(
        status.message().starts_with("grpc: received message larger than max ("),
        "{status:?}"
    );
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    assert_serves(&rpc);
    grown
}

/// Returns an encoded request with transactions nested `depth` levels deep.
fn nested(depth: usize) -> Vec<u8> {
    let mut inner = request::txn(vec![put("deep").into_op()]).encode_to_vec();
    for _ in 0..depth {
        // Add one level of nesting: tag 0x22 is `RequestOp.request_txn`, and tag 0x12 is `TxnRequest.success`.
        for tag in [0x22, 0x12] {
            let mut outer = vec![tag];
            prost::encoding::encode_varint(inner.len() as u64, &mut outer);
            outer.append(&mut inner);
            inner = outer;
        }
    }
    inner
}

const PATHS: [&str; 14] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/MoveLeader",
    "/grpc.health.v1.Health/Check",
];

#[test]
fn malformed_bodies_and_deep_nesting_return_errors() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    let channel = raw::channel(cluster.client_url(0));
    let truncated = [0x0a, 0x7f, 1, 2, 3];
    let endless_varint = [0xff; 40];
    let wrong_type = [0x0d, 1, 2, 3, 4, 0x0b];
    for path in PATHS {
        for body in [&truncated[..], &endless_varint, &wrong_type] {
            let status = raw::unary(&channel, path, body.to_vec()).expect_err(path);
            assert_eq!(status.code(), Code::Internal, "{path} {body:?}: {status:?}");
            assert!(status.message().contains("decode"), "{path}: {status:?}");
        }
    }
    // Keys are arbitrary bytes, but string fields must be UTF-8.
    let status = raw::unary(&channel, "/grpc.health.v1.Health/Check", vec![0x0a, 2, 0xff, 0xfe]).expect_err("no UTF-8");
    assert_eq!(status.code(), Code::Internal, "{status:?}");
    // Shallow nesting is served and deep nesting is rejected. No depth overflows the stack.
    raw::unary(&channel, "/etcdserverpb.KV/Txn", nested(3)).expect("three levels are served");
    for depth in [60, 200, 20_000] {
        let body = nested(depth);
        let status = raw::unary(&channel, "/etcdserverpb.KV/Txn", body).expect_err("deep nesting");
        assert!(
            matches!(status.code(), Code::Internal | Code::InvalidArgument),
            "depth {depth}: {status:?}"
        );
        println!("{depth} levels: {status:?}");
    }
    let status = raw::unary(&channel, "/etcdserverpb.KV/Nonsense", Vec::new()).expect_err("no such method");
    assert_eq!(status.code(), Code::Unimplemented);
    let status = raw::unary(&channel, "/no.such.Service/Call", Vec::new()).expect_err("no such service");
    assert_eq!(status.code(), Code::Unimplemented);
    assert_serves(&rpc);
}

/// Returns deterministic pseudo-random bytes.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    (0..length as u64)
        .map(|i| replica::mix(seed.wrapping_mul(1 << 32) + i) as u8)
        .collect()
}

#[test]
fn member_keeps_serving_after_garbage_on_the_client_port() {
    check_garbage_on_the_client_port();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn garbage_on_the_client_port_uses_little_memory() {
    assert_small_growth(check_garbage_on_the_client_port());
}

/// Checks that the member survives garbage from clients. Returns the member's memory growth.
fn check_garbage_on_the_client_port() -> u64 {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    assert_serves(&rpc);
    let before = resident_bytes(cluster.pid(0));
    let address = cluster.client_url(0).trim_start_matches("http://").to_owned();
    let patience = Duration::from_millis(200);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let with_preface = |bytes: Vec<u8>| [&preface[..], &bytes].concat();
    for seed in 0..20 {
        raw::poke(&address, &noise(seed, 4096), patience);
        raw::poke(&address, &with_preface(noise(seed, 4096)), patience);
    }
    let cases: Vec<Vec<u8>> = vec![
        Vec::new(),
        preface[..10].to_vec(),
        // A frame header that announces 16 MiB.
        with_preface(vec![0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]),
        // A SETTINGS frame whose length is not a multiple of 6, and a HEADERS frame on stream 0.
        with_preface(vec![0, 0, 5, 4, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5]),
        with_preface(vec![0, 0, 1, 1, 4, 0, 0, 0, 0, 0x82]),
        b"GET / HTTP/1.1\r\n".repeat(2000),
        [&b"GET /"[..], &vec![b'a'; 2 << 20], b" HTTP/1.1\r\n\r\n"].concat(),
        [&b"GET / HTTP/1.1\r\nx: "[..], &vec![b'a'; 2 << 20], b"\r\n\r\n"].concat(),
        b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999999999999\r\n\r\n".to_vec(),
        b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n".to_vec(),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
    ];
    for bytes in &cases {
        raw::poke(&address, bytes, patience);
    }
    assert_serves(&rpc);
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    assert!(cluster.member_mut(0).exited().is_none());
    assert_lacks(&cluster.member(0).log_text(), "panicked");
    grown
}

fn frame(message: &impl prost::Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    let mut frame = (body.len() as u32).to_be_bytes().to_vec();
    frame.extend(crc32fast::hash(&body).to_be_bytes());
    frame.extend(body);
    frame
}

fn hello(hello: &Hello) -> Vec<u8> {
    [b"DIPP".to_vec(), frame(hello)].concat()
}

fn welcome(answer: &[u8]) -> Welcome {
    Welcome::decode(answer.get(8..).unwrap_or_default()).expect("a Welcome")
}

/// Returns the cluster ID, member ID and incarnation from a member's `FORMAT` file.
fn identity(cluster: &Cluster, i: usize) -> (u64, u64, Vec<u8>) {
    let text = std::fs::read_to_string(cluster.member(i).data_dir.join("FORMAT")).expect("its FORMAT");
    let field = |name: &str| {
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        u128::from_str_radix(line.expect("a line of FORMAT"), 16).expect("hexadecimal digits")
    };
    let incarnation = field("incarnation").to_be_bytes().to_vec();
    (field("cluster") as u64, field("member") as u64, incarnation)
}

/// Returns the process ID of member `i`, which it sends even with a refusal.
fn process_of(cluster: &Cluster, i: usize) -> u64 {
    let address = cluster.member(i).peer_url.trim_start_matches("http://");
    welcome(&raw::poke(address, &hello(&Hello::default()), Duration::from_secs(20))).process
}

#[test]
fn garbage_and_unknown_peers_on_the_peer_port_are_rejected() {
    check_garbage_on_the_peer_port();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn garbage_on_the_peer_port_uses_little_memory() {
    assert_small_growth(check_garbage_on_the_peer_port());
}

/// Checks that invalid handshakes and frames are rejected. Returns the member's memory growth.
fn check_garbage_on_the_peer_port() -> u64 {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let rpc = cluster.rpc(0);
    assert_serves(&rpc);
    let before = resident_bytes(cluster.pid(0));
    let address = cluster.member(0).peer_url.trim_start_matches("http://").to_owned();
    let patience = Duration::from_millis(200);
    let (cluster_id, own, _) = identity(&cluster, 0);
    let (_, peer, incarnation) = identity(&cluster, 1);
    let good = Hello {
        protocol_version: 1,
        cluster_id,
        from: peer,
        to: own,
        incarnation: incarnation.into(),
        lane: Lane::Bulk.into(),
        process: process_of(&cluster, 1),
        ..Hello::default()
    };
    // A follower serves before it has dialled the other follower, whose process it accepts only afterwards.
    for i in 0..3 {
        let is_connected = |line: &&str| line.starts_with("etcd_network_active_peers{") && line.ends_with(" 1");
        let has_peers = |cluster: &Cluster| cluster.metrics(i).lines().filter(is_connected).count() == 2;
        let deadline = Instant::now() + Duration::from_secs(30);
        cluster.await_condition(i, deadline, has_peers).unwrap();
    }

    for seed in 0..20 {
        raw::poke(&address, &noise(seed, 4096), patience);
        raw::poke(&address, &[b"DIPP".to_vec(), noise(seed, 4096)].concat(), patience);
    }
    // Send a length prefix of 4 GiB, first in the handshake and then in a frame after a valid handshake.
    raw::poke(&address, b"DIPP\xff\xff\xff\xff\x00\x00\x00\x00", patience);
    raw::poke(&address, &[hello(&good), vec![0xff; 8]].concat(), patience);

    // The member closes a rejected connection immediately, so this timeout is reached only if the test fails.
    let refused_within = Duration::from_secs(20);
    let refused = |hello_: Hello| {
        let answer = welcome(&raw::poke(&address, &hello(&hello_), refused_within));
        assert!(!answer.reason.is_empty(), "{answer:?}");
        answer.refusal()
    };
    assert_eq!(
        refused(Hello {
            cluster_id: cluster_id ^ 1,
            ..good.clone()
        }),
        Refusal::OtherCluster
    );
    assert_eq!(
        refused(Hello {
            to: own ^ 1,
            ..good.clone()
        }),
        Refusal::OtherMember
    );
    assert_eq!(
        refused(Hello {
            from: 4711,
            ..good.clone()
        }),
        Refusal::NotAMember
    );
    assert_eq!(
        refused(Hello {
            protocol_version: 99,
            ..good.clone()
        }),
        Refusal::OtherProtocol
    );
    assert_eq!(
        refused(Hello {
            incarnation: vec![7; 16].into(),
            ..good.clone()
        }),
        Refusal::Amnesia
    );
    let strange = welcome(&raw::poke(
        &address,
        &hello(&Hello {
            incarnation: vec![7; 3].into(),
            ..good.clone()
        }),
        refused_within,
    ));
    assert_ne!(strange.refusal(), Refusal::Accepted, "an incarnation of three bytes");

    // After a valid handshake, send well-formed frames with invalid payloads.
    let raft = |bytes: Vec<u8>| PeerFrame::from(peer_frame::Body::Raft(bytes.into()));
    let request = |body| PeerFrame::from(peer_frame::Body::Request(PeerRequest { id: 1, body }));
    let unknown = Command {
        op: None,
        ..Command::default()
    };
    let forward = Forward {
        commands: vec![unknown],
        term: 0,
    };
    let frames = [
        raft(noise(1, 100)),
        raft(Vec::new()),
        raft(raft_message(0, peer, own)),
        raft(raft_message(1, peer, own)),
        raft(raft_message(2, peer, own)),
        raft(raft_message(15, peer, own)),
        raft(raft_message(7, 4711, 4712)),
        request(None),
        request(Some(peer_request::Body::Forward(Forward::default()))),
        request(Some(peer_request::Body::Forward(forward))),
        PeerFrame::default(),
    ];
    for target in 0..3 {
        let address = cluster.member(target).peer_url.trim_start_matches("http://").to_owned();
        let (_, own, _) = identity(&cluster, target);
        let from = (target + 1) % 3;
        let (_, peer, incarnation) = identity(&cluster, from);
        for lane in [Lane::Bulk, Lane::Urgent] {
            let greeting = Hello {
                from: peer,
                to: own,
                incarnation: incarnation.clone().into(),
                lane: lane.into(),
                process: process_of(&cluster, from),
                ..good.clone()
            };
            for frame_ in &frames {
                raw::poke(
                    &address,
                    &[hello(&greeting), frame(frame_)].concat(),
                    Duration::from_millis(50),
                );
            }
            raw::poke(
                &address,
                &[hello(&greeting), frame(&PeerFrame::default()), noise(9, 300)].concat(),
                Duration::from_millis(50),
            );
        }
    }
    let page = cluster.metrics(0);
    println!(
        "{}",
        page.lines()
            .filter(|line| line.contains("peer") && !line.starts_with('#'))
            .collect::<Vec<_>>()
            .join("\n")
    );
    cluster.await_ready(Duration::from_secs(30)).expect("all members serve");
    for i in 0..3 {
        assert!(cluster.member_mut(i).exited().is_none());
        assert_serves(&cluster.rpc(i));
        assert_lacks(&cluster.member(i).log_text(), "panicked");
    }
    resident_bytes(cluster.pid(0)).saturating_sub(before)
}

/// Encodes a Raft message that has only a type, a sender and a recipient.
fn raft_message(kind: u8, from: u64, to: u64) -> Vec<u8> {
    let mut bytes = vec![0x08, kind];
    for (tag, number) in [(0x10, to), (0x18, from)] {
        bytes.push(tag);
        prost::encoding::encode_varint(number, &mut bytes);
    }
    bytes
}

/// Both directions of a watch stream.
struct Watching {
    requests: tokio::sync::mpsc::Sender<WatchRequest>,
    replies: Streaming<WatchResponse>,
}

async fn watching(rpc: &Rpc) -> Result<Watching, Status> {
    let (requests, outgoing) = tokio::sync::mpsc::channel(1024);
    let mut client = rpc.watch.clone();
    let replies = client.watch(ReceiverStream::new(outgoing)).await?.into_inner();
    Ok(Watching { requests, replies })
}

impl Watching {
    async fn ask(&self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.requests.send(request).await.expect("the stream is open");
    }

    async fn next(&mut self) -> WatchResponse {
        let reply = tokio::time::timeout(Duration::from_secs(20), self.replies.message()).await;
        reply.expect("a response in time").expect("no error").expect("no end")
    }
}

fn create(key: &str, watch_id: i64) -> RequestUnion {
    RequestUnion::CreateRequest(request::watch(key).watch_id(watch_id))
}

#[test]
fn invalid_watch_requests_are_rejected_or_ignored() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    block_on(async {
        let mut stream = watching(&rpc).await.expect("a stream");
        // Cancelling an unknown ID gets no response and leaves the stream open.
        for watch_id in [0, 4711, -7, i64::MIN, i64::MAX] {
            stream
                .ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
                .await;
        }
        stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        stream
            .requests
            .send(WatchRequest { request_union: None })
            .await
            .expect("the stream is open");
        stream.ask(create("a", 5)).await;
        let created = stream.next().await;
        assert!(created.created && created.watch_id == 5, "{created:?}");
        stream.ask(create("a", 5)).await;
        let twice = stream.next().await;
        assert!(twice.created && twice.canceled && twice.watch_id == -1, "{twice:?}");
        assert!(twice.cancel_reason.contains("duplicate watch ID"), "{twice:?}");
        for (start_revision, reason) in [(-1, Error::Compacted.text()), (i64::MIN, Error::Compacted.text())] {
            let strange = request::watch("a").start_revision(start_revision);
            stream.ask(RequestUnion::CreateRequest(strange)).await;
            let refused = stream.next().await;
            assert!(refused.canceled && refused.cancel_reason == reason, "{refused:?}");
        }
        let backwards = request::watch_range("b", "a");
        stream.ask(RequestUnion::CreateRequest(backwards)).await;
        let refused = stream.next().await;
        assert!(
            refused.canceled && refused.cancel_reason.contains("range is empty"),
            "{refused:?}"
        );
        let filters = WatchCreateRequest {
            filters: vec![99, -1],
            watch_id: i64::MIN,
            start_revision: i64::MAX,
            ..request::watch("z")
        };
        stream.ask(RequestUnion::CreateRequest(filters)).await;
        assert!(stream.next().await.created);
    });
    rpc.put(b"a", b"v").expect("a put");
    assert_serves(&rpc);
}

fn open_watches(cluster: &Cluster) -> f64 {
    cluster.metric(0, "etcd_debugging_mvcc_watcher_total")
}

const WATCHES: usize = 10_000;

#[test]
fn member_serves_ten_thousand_watches_on_one_stream() {
    check_watches_on_one_stream();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn ten_thousand_watches_on_one_stream_use_little_memory() {
    assert_small_growth(check_watches_on_one_stream());
}

/// Opens, uses and drops `WATCHES` watches on one stream. Returns the member's memory growth.
fn check_watches_on_one_stream() -> u64 {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    assert_serves(&rpc);
    let before = resident_bytes(cluster.pid(0));
    block_on(async {
        let mut stream = watching(&rpc).await.expect("a stream");
        let requests = stream.requests.clone();
        let asking = tokio::spawn(async move {
            for i in 0..WATCHES {
                let request = WatchRequest {
                    request_union: Some(create(&format!("w-{i:05}"), 0)),
                };
                requests.send(request).await.expect("the stream is open");
            }
        });
        let mut ids = BTreeSet::new();
        for _ in 0..WATCHES {
            let created = stream.next().await;
            assert!(created.created && !created.canceled, "{created:?}");
            ids.insert(created.watch_id);
        }
        asking.await.expect("asking");
        assert_eq!(ids.len(), WATCHES);
        let mut kv = rpc.kv.clone();
        kv.put(put("w-04711")).await.expect("a put");
        let event = stream.next().await;
        assert_eq!(event.events.len(), 1, "{event:?}");
    });
    // The stream was dropped above, so the member must release its watches.
    Wait::up_to(Duration::from_secs(20)).until("the watches are gone", || open_watches(&cluster) == 0.0);
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    println!("{WATCHES} watches on one stream: {} KiB", grown >> 10);
    assert_serves(&rpc);
    grown
}

#[test]
fn member_serves_ten_thousand_watch_streams() {
    check_watches_on_separate_streams();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn ten_thousand_watch_streams_use_little_memory() {
    assert_small_growth(check_watches_on_separate_streams());
}

/// Opens and uses `WATCHES` streams with one watch each. Returns the member's memory growth.
fn check_watches_on_separate_streams() -> u64 {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    assert_serves(&rpc);
    let before = resident_bytes(cluster.pid(0));
    let grown = block_on(async {
        let mut streams = Vec::new();
        for connection in 0..10 {
            let rpc = cluster.rpc(0);
            for i in 0..WATCHES / 10 {
                let stream = watching(&rpc).await.expect("a stream");
                stream.ask(create(&format!("w-{connection}-{i}"), 0)).await;
                streams.push(stream);
            }
        }
        for stream in &mut streams {
            assert!(stream.next().await.created);
        }
        let mut kv = rpc.kv.clone();
        kv.put(put("w-9-999")).await.expect("a put");
        let event = streams.last_mut().expect("a stream").next().await;
        assert_eq!(event.events.len(), 1, "{event:?}");
        let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
        println!("{WATCHES} streams of one watch each: {} KiB", grown >> 10);
        grown
    });
    assert_serves(&rpc);
    grown
}

/// Size of the large values. It far exceeds the amount that the member buffers for one watch stream.
const LARGE_VALUE_BYTES: usize = 100_000;

#[test]
fn large_events_arrive_intact_while_ten_thousand_watches_are_not_being_read() {
    check_unread_watches();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn ten_thousand_unread_watches_use_little_memory() {
    assert_small_growth(check_unread_watches());
}

/// Checks that unread watches keep large events intact. Returns the member's memory growth.
fn check_unread_watches() -> u64 {
    const PUTS: u64 = 8;
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    assert_serves(&rpc);
    let before = resident_bytes(cluster.pid(0));
    let mut streams = block_on(async {
        let mut streams = Vec::new();
        // The first two streams, which are read later, get their own connection. On a shared connection, the unread
        // streams would use up the flow-control window and would have to be cancelled first. That is not possible,
        // because an h2 client treats the connection as broken after cancelling 1,000 streams with data in flight.
        for watches in [2].into_iter().chain([WATCHES / 10; 10]) {
            let rpc = cluster.rpc(0);
            for i in 0..watches {
                let stream = watching(&rpc).await.expect("a stream");
                let request = WatchCreateRequest {
                    prev_kv: i % 2 == 0,
                    ..request::watch("large")
                };
                stream.ask(RequestUnion::CreateRequest(request)).await;
                streams.push(stream);
            }
        }
        streams
    });
    Wait::up_to(Duration::from_mins(1)).until("all watches are open", || {
        open_watches(&cluster) >= streams.len() as f64
    });
    let opened = resident_bytes(cluster.pid(0)).saturating_sub(before);
    for i in 0..PUTS {
        let value = noise(i, LARGE_VALUE_BYTES);
        rpc.put_with(request::put("large", value)).expect("a put");
        // Let the member send the event to every watch, as far as flow control allows, before the next put.
        thread::sleep(Duration::from_millis(200));
    }
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    println!(
        "{WATCHES} watches that nobody reads: {} KiB, with {PUTS} values of {LARGE_VALUE_BYTES} bytes {} KiB",
        opened >> 10,
        grown >> 10
    );
    // The buffered events are intact: the first two streams receive them, with and without `prev_kv`.
    block_on(async {
        for (stream, has_prev) in streams.iter_mut().zip([true, false]) {
            assert!(stream.next().await.created);
            let mut events = Vec::new();
            while events.len() < PUTS as usize {
                events.extend(stream.next().await.events);
            }
            for (i, event) in events.into_iter().enumerate() {
                let value = |i: usize| bytes::Bytes::from(noise(i as u64, LARGE_VALUE_BYTES));
                assert_eq!(event.kv.expect("a put has it").value, value(i));
                let prev = (has_prev && i > 0).then(|| value(i - 1));
                assert_eq!(event.prev_kv.map(|kv| kv.value), prev);
            }
        }
    });
    assert_serves(&rpc);
    grown
}

/// Runs `count` transactions of ten 10 KB values each, overwriting the same keys repeatedly.
fn write_large(rpc: &Rpc, count: usize) {
    for i in 0..count {
        let ops = (0..10).map(|j| {
            let value = noise((i * 10 + j) as u64, 10_000);
            request::put(format!("large-{:02}-{j}", i % 50), value).into_op()
        });
        rpc.txn(request::txn(ops.collect())).expect("a txn");
    }
}

/// Number of clients that never read their responses. The member may buffer one revision (200 KB here) for each of
/// their watches, and one chunk for each of their `RangeStream` calls.
const UNREAD_LARGE: usize = 60;

#[test]
#[ignore = "make test-faults, alone: long run that asserts resident memory"]
fn clients_that_never_read_use_little_memory_and_block_no_other_client() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let rpc = cluster.rpc(0);
    // Write until resident memory stops growing. The caches and memtables have their own limits, so their growth must
    // not be attributed to the clients.
    let (mut before, mut quiet) = (0, 0);
    for _ in 0..40 {
        write_large(&rpc, 300);
        let resident = resident_bytes(cluster.pid(0));
        quiet = if resident > before + (2 << 20) { 0 } else { quiet + 1 };
        before = resident.max(before);
        if quiet == 3 {
            break;
        }
    }
    write_large(&rpc, 1_000);
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    println!(
        "{} KiB resident; without watchers, writing another 100 MB adds {} KiB",
        before >> 10,
        grown >> 10
    );
    before += grown;
    let all = |watch_id| RequestUnion::CreateRequest(request::watch_all().prev_kv().watch_id(watch_id));
    // These streams stay open, but their responses are never polled.
    let idle: Vec<_> = (0..UNREAD_LARGE)
        .map(|_| {
            let rpc = cluster.rpc(0);
            let rpc_range = rpc.clone();
            block_on(async move {
                let stream = watching(&rpc).await.expect("a stream");
                stream.ask(all(0)).await;
                let mut kv = rpc_range.kv.clone();
                let everything = request::get_all();
                let chunks = kv
                    .range_stream(everything)
                    .await
                    .expect("a stream of chunks")
                    .into_inner();
                (stream, chunks, rpc)
            })
        })
        .collect();
    println!(
        "with their buffers full: {} KiB more",
        resident_bytes(cluster.pid(0)).saturating_sub(before) >> 10
    );
    write_large(&rpc, 1_000);
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    println!(
        "{UNREAD_LARGE} watches and as many RangeStreams that nobody reads, over 100 MB of events: {} KiB",
        grown >> 10
    );
    assert_small_growth(grown);
    // The idle clients do not block a client that reads.
    block_on(async {
        let mut stream = watching(&rpc).await.expect("a stream");
        stream.ask(all(0)).await;
        assert!(stream.next().await.created);
        let mut kv = rpc.kv.clone();
        kv.put(put("small")).await.expect("a put");
        assert_eq!(stream.next().await.events.len(), 1);
    });
    drop(idle);
    a_thousand_idle_watches(&cluster, &rpc);
    assert_serves(&rpc);
}

/// Checks that 1,000 watches that are never read use little memory. The member may buffer one response for each watch,
/// and a response holds at least one revision (20 KB here).
fn a_thousand_idle_watches(cluster: &Cluster, rpc: &Rpc) {
    const UNREAD: usize = 1_000;
    Wait::up_to(Duration::from_secs(20)).until("the other watches are gone", || open_watches(cluster) == 0.0);
    let before = resident_bytes(cluster.pid(0));
    let idle = block_on(async {
        let mut streams = Vec::new();
        for _ in 0..10 {
            let rpc = cluster.rpc(0);
            for _ in 0..UNREAD / 10 {
                let stream = watching(&rpc).await.expect("a stream");
                let all = request::watch_range("key-", "key.");
                stream.ask(RequestUnion::CreateRequest(all)).await;
                streams.push(stream);
            }
        }
        streams
    });
    Wait::up_to(Duration::from_mins(1)).until("all watches are open", || open_watches(cluster) >= UNREAD as f64);
    let began = Instant::now();
    for i in 0..1_000 {
        let ops = (0..20).map(|j| request::put(format!("key-{j}"), noise(i * 20 + j, 1_000)).into_op());
        rpc.txn(request::txn(ops.collect())).expect("a txn");
    }
    let grown = resident_bytes(cluster.pid(0)).saturating_sub(before);
    println!(
        "{UNREAD} watches that nobody reads, over 20 MB of events in {:?}: {} KiB",
        began.elapsed(),
        grown >> 10
    );
    assert_small_growth(grown);
    drop(idle);
}

/// Starts a call in the background.
fn later<T: Send + 'static>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>> + Send + 'static,
) -> tokio::task::JoinHandle<Result<T, Status>> {
    runtime().spawn(async move { call.await.map(tonic::Response::into_inner) })
}

fn outcome<T>(call: tokio::task::JoinHandle<Result<T, Status>>) -> Result<T, Status> {
    let outcome = block_on(async { tokio::time::timeout(Duration::from_mins(1), call).await });
    outcome.expect("a response in time").expect("the call does not panic")
}

#[test]
fn move_leader_is_rejected_on_follower_or_for_unknown_target() {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(LEADER_WITHIN);
    let follower = (leader + 1) % 3;
    let id = identity(&cluster, follower).1;
    let on = |i: usize| cluster.rpc(i);
    assert_is(on(follower).move_leader(id), &Error::NotLeader);
    assert_is(on(leader).move_leader(4711), &Error::BadLeaderTransferee);
    on(leader).move_leader(id).expect("it moves");
    Wait::up_to(Duration::from_secs(5)).until("the follower leads", || cluster.leader() == Some(follower));
}

/// Asserts that `write` is acknowledged and was applied exactly once.
fn assert_done_once(write: tokio::task::JoinHandle<Result<PutResponse, Status>>, key: &str, rpc: &Rpc) {
    outcome(write).expect("the next leader commits the write");
    let kvs = rpc.get(key.as_bytes()).expect("a read").kvs;
    assert_eq!(kvs.iter().map(|kv| kv.version).collect::<Vec<_>>(), [1]);
}

#[test]
fn uncommitted_write_on_deposed_leader_is_retried_and_applied_once() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let leader = cluster.await_leader(LEADER_WITHIN);
    let rpc = cluster.rpc(leader);
    assert_serves(&rpc);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        cluster.kill(other);
    }
    // The write reaches only the leader's log, before the leader notices that it has lost its quorum.
    let mut kv = rpc.kv.clone();
    let write = later(async move { kv.put(with_timeout(put("replaced"), Duration::from_secs(50))).await });
    thread::sleep(Duration::from_millis(40));
    cluster.pause(leader);
    for other in others {
        cluster.restart(other);
    }
    for other in others {
        cluster
            .await_member(other, Instant::now() + Duration::from_secs(20))
            .expect("the other members keep serving");
    }
    let other = cluster.rpc(others[0]);
    other.put(b"other", b"v").expect("a write without the old leader");
    cluster.resume(leader);
    assert_done_once(write, "replaced", &other);
}

/// Pauses the leader, sends a write that a follower forwards to it, and then applies `then` to the leader.
fn forward_to_paused_leader(then: impl Fn(&mut Cluster, usize)) {
    // The long timeout keeps the paused leader in office until the follower has forwarded the write.
    let mut cluster = Cluster::start(Kind::Dipper, 3, &["--election-timeout=5000"]);
    let leader = cluster.await_leader(LEADER_WITHIN);
    let rpc = cluster.rpc((leader + 1) % 3);
    assert_serves(&rpc);
    cluster.pause(leader);
    let mut kv = rpc.kv.clone();
    let write = later(async move { kv.put(with_timeout(put("forwarded"), Duration::from_secs(50))).await });
    thread::sleep(Duration::from_millis(20));
    then(&mut cluster, leader);
    assert_done_once(write, "forwarded", &rpc);
    if cluster.member(leader).child.is_some() {
        // The old leader finds the forwarded write in its receive buffer and must not apply it a second time.
        cluster.resume(leader);
        cluster.await_ready(Duration::from_secs(30)).expect("all members serve");
        assert_eq!(rpc.get(b"forwarded").expect("a read").kvs[0].version, 1);
    }
}

#[test]
fn forwarded_write_succeeds_when_the_leader_freezes() {
    forward_to_paused_leader(|_, _| {});
}

#[test]
fn forwarded_write_succeeds_when_the_leader_dies() {
    forward_to_paused_leader(Cluster::kill);
}

#[test]
#[ignore = "make test-faults, alone: asserts resident memory, and needs to send 90 MiB before a write times out"]
fn leaderless_member_rejects_writes_once_its_queue_is_full() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let alone = cluster.await_leader(LEADER_WITHIN);
    let rpc = cluster.rpc(alone);
    assert_serves(&rpc);
    cluster.kill((alone + 1) % 3);
    cluster.kill((alone + 2) % 3);
    Wait::up_to(Duration::from_secs(10)).until("it has no leader", || {
        rpc.status().is_ok_and(|status| status.leader == 0)
    });
    let required = request::with_metadata(request::get("a"), "hasleader", "true");
    assert_is(call(rpc.kv.clone().range(required)), &Error::NoLeader);
    assert_is(rpc.get(b"a"), &Error::NoLeader);

    // Up to 64 MiB of writes, and 8 MiB more per client, wait for a leader. The rest are rejected immediately. Send only
    // a few at a time, because requests in transit also use memory.
    let before = resident_bytes(cluster.pid(alone));
    let value = noise(1, 1 << 20);
    let mut writes = Vec::new();
    for i in 0..90 {
        let mut kv = rpc.kv.clone();
        let request = request::put(format!("waiting-{i}"), &value);
        writes.push(later(async move { kv.put(request).await }));
        if writes.len() % 10 == 0 {
            Wait::up_to(Duration::from_secs(10)).until("the member has queued or rejected the writes", || {
                let answered = writes.iter().filter(|write| write.is_finished()).count();
                answered as f64 + cluster.metric(alone, "etcd_server_proposals_pending") >= writes.len() as f64
            });
        }
    }
    let mut refused = 0;
    for write in writes {
        let status = outcome(write).expect_err("there is no leader");
        if status.message() == Error::RequestTooManyRequests.text() {
            assert_is::<()>(Err(status), &Error::RequestTooManyRequests);
            refused += 1;
        } else {
            assert_is::<()>(Err(status), &Error::NoLeader);
        }
    }
    let grown = resident_bytes_peak(cluster.pid(alone)).saturating_sub(before);
    println!(
        "{refused} of 90 writes of 1 MiB were refused at once; {} KiB more at most",
        grown >> 10
    );
    assert!((12..32).contains(&refused), "{refused} of 90");
    assert_small_growth(grown);
}

/// The leader confirms the read index, but the entry at that index is never applied. The test drives `Replica`
/// directly, because no client request can stall the apply thread.
#[test]
fn linearizable_read_times_out_when_read_index_is_never_applied() {
    let mut log = MemoryLog::new();
    let config = ReplicaConfig {
        id: replica::MemberId(1),
        election_ticks: 15,
        heartbeat_ticks: 3,
        derived: replica::Derived::Nothing,
        catch_up_entries: 1_000,
        queue_bytes: replica::QueueBytes::MAX,
        checks_members: true,
        seed: 1,
        logger: slog::Logger::root(slog::Discard, slog::o!()),
    };
    let mut store = Store::open(MemoryEngine::new(), StoreOptions::default());
    let alone = NodeMember {
        id: 1,
        ..NodeMember::default()
    };
    store.bootstrap(initial_membership(7, vec![alone]));
    let mut replica = Replica::<u32>::new(&config, log.recovered(), log.reader(), &store);
    let mut inputs = Vec::new();
    let (mut now, mut applied, mut answers) = (Time::ZERO, 0, Vec::new());
    let mut turn = |replica: &mut Replica<u32>, input, applies: bool| {
        now += replica::limits::TICK;
        let output = replica.step(now, inputs.drain(..).chain(input));
        for write in output.writes {
            log.write(&[LogWrite { ..write.group }]);
            inputs.push(Input::Persisted { number: write.number });
        }
        if let Some(last) = output.committed.last().filter(|_| applies) {
            applied = last.entry.index;
            inputs.push(Input::Applied {
                index: applied,
                lease_changes: Vec::new(),
                members: None,
            });
        }
        answers.extend(output.answers);
        (now, answers.clone())
    };
    let mut turns = 0;
    while replica.status().role != Role::Leader || !replica.status().serving {
        turn(&mut replica, None, true);
        turns += 1;
        assert!(turns < 1_000, "a single voter does not lead: {:?}", replica.status());
    }
    let command = Command::from(proto::node::command::Op::Put(put("a")));
    turn(
        &mut replica,
        Some(Input::Propose {
            command,
            waiter: 1,
            deadline: Time::MAX,
        }),
        false,
    );
    let (now, _) = turn(&mut replica, None, false);
    turn(
        &mut replica,
        Some(Input::Read {
            waiter: 2,
            deadline: now + Duration::from_millis(100),
        }),
        false,
    );
    let mut said = Vec::new();
    for _ in 0..20 {
        said = turn(&mut replica, None, false).1;
    }
    assert_eq!(said, [(2, Answer::Failed(Error::TimeoutWaitAppliedIndex))]);
}
