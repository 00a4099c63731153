//! Checks that a small request cannot make a member allocate several times the size of its data set.
//!
//! These tests compare the peak resident memory of real processes. Without the memory limits, each request would use at
//! least twice the allowed growth, so allocator noise does not affect the result.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions, Writes};
use proto::etcdserverpb::{
    Compare, RangeRequest, TxnRequest,
    compare::CompareTarget,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
    response_op::Response,
};
use serde_json::Value;

use testkit::{
    Cluster, Kind,
    files::resident_bytes_peak,
    http::ask,
    load::assert_hashes_equal,
    request::{self, DeleteExt, RangeExt},
    rpc::{Rpc, block_on, runtime},
};

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 1 << 20;
/// Maximum growth in peak resident memory for a member that does not build a large response.
const GROWTH_MAX: u64 = 100 * MIB;
/// Generous timeout, because handling hundreds of megabytes is slow on a loaded machine.
const PATIENCE: Duration = Duration::from_mins(2);

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn large_txn_uses_little_memory_on_other_members_and_during_log_replay() {
    let growths = growth_of_others(Kind::Dipper);
    assert!(growths.iter().all(|growth| *growth < GROWTH_MAX), "{growths:?}");
}

#[test]
#[ignore = "make test-faults: runs a build with an injected bug"]
fn memory_test_detects_injected_bug_where_every_member_builds_the_txn_response() {
    let growths = growth_of_others(Kind::Mutant("every-member-builds-responses"));
    assert!(growths.iter().all(|growth| *growth > GROWTH_MAX), "{growths:?}");
}

/// Sends member 0 a write transaction with a 256 MiB response. Returns the memory growth of member 1, first after it
/// has applied the transaction and then after it has replayed the transaction following a crash.
fn growth_of_others(kind: Kind) -> [u64; 2] {
    // Write too little to trigger an idle flush, so that a restarted member has to replay the transaction.
    let mut cluster = loaded(kind, 3, 2);
    let before = [0, 1].map(|member| resident_bytes_peak(cluster.pid(member)));
    let request = txn([vec![Request::RequestRange(all()); 127], vec![put("x")]].concat());
    let response = block_on(client(&cluster, false).txn_with(request)).unwrap();
    for op in &response.responses[..127] {
        assert!(matches!(&op.response, Some(Response::ResponseRange(range)) if range.kvs.len() == 2));
    }
    let responder = resident_bytes_peak(cluster.pid(0)).saturating_sub(before[0]);
    assert!(responder < 400 * MIB, "the response was in memory twice: {responder}");
    let growth = |cluster: &Cluster| {
        assert_eq!(cluster.rpc(1).get(b"x").unwrap().count, 1);
        resident_bytes_peak(cluster.pid(1)).saturating_sub(before[1])
    };
    let applied = growth(&cluster);
    cluster.kill(1);
    cluster.restart_ready(1);
    [applied, growth(&cluster)]
}

#[test]
fn txn_with_oversized_response_is_not_applied() {
    check_oversized_responses();
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn txns_with_oversized_responses_use_bounded_memory() {
    let growths = check_oversized_responses();
    assert!(growths.iter().all(|growth| *growth < GROWTH_MAX), "{growths:?}");
}

/// Sends transactions whose responses exceed the size limit, and checks their outcome. Returns the growth in peak
/// resident memory of each member.
fn check_oversized_responses() -> [u64; 3] {
    let cluster = loaded(Kind::Dipper, 3, 5);
    let before = [0, 1, 2].map(|member| resident_bytes_peak(cluster.pid(member)));
    let ranges = |count| vec![Request::RequestRange(all()); count];
    let flat = txn([ranges(127), vec![put("x")]].concat());
    let nested = txn([vec![Request::RequestTxn(txn(ranges(11))); 11], vec![put("x")]].concat());
    for streams in [false, true] {
        let client = client(&cluster, streams);
        for request in [&flat, &nested] {
            let error = block_on(client.txn_with(request.clone())).map(drop).unwrap_err();
            assert!(error.to_string().contains("was not executed"), "{error}");
        }
        let error = block_on(client.txn_with(txn(ranges(127)))).map(drop).unwrap_err();
        assert!(error.to_string().contains("the answer is larger than"), "{error}");
    }
    let urls = [0, 1, 2].map(|member| cluster.client_url(member).to_owned());
    for url in &urls {
        assert_eq!(Rpc::connect(url).get(b"x").unwrap().count, 0);
    }
    let growths = [0, 1, 2].map(|member| resident_bytes_peak(cluster.pid(member)).saturating_sub(before[member]));
    assert_hashes_equal(&urls, 6);
    growths
}

#[test]
fn large_range_and_delete_responses_are_complete() {
    for streams in [false, true] {
        let cluster = loaded(Kind::Dipper, 1, 5);
        let client = client(&cluster, streams);
        let listed = block_on(client.get("k/").prefix().send()).unwrap().kvs;
        assert_eq!(listed.len(), 5);
        let sorted = client.get("k/").prefix().sort(SortTarget::Mod, SortOrder::Descend);
        assert!(block_on(sorted.send()).unwrap().kvs.iter().eq(listed.iter().rev()));
        let deleted = block_on(client.delete("k/").prefix().prev_kv().send()).unwrap();
        assert!(deleted.deleted == 5 && deleted.prev_kvs == listed);
    }
}

#[test]
fn gateway_returns_large_txn_responses_up_to_its_size_limit() {
    let cluster = loaded(Kind::Dipper, 1, 2);
    let post = |ranges: usize| {
        let ranges = r#"{"request_range":{"key":"ay8=","range_end":"azA="}},"#.repeat(ranges);
        let body = format!(r#"{{"success":[{ranges}{{"request_put":{{"key":"eA=="}}}}]}}"#);
        let response = ask(cluster.client_url(0), "POST", "/v3/kv/txn", "", &body, 1);
        serde_json::from_str::<Value>(&response.lines[0]).unwrap()
    };
    let response = post(2);
    assert_eq!(response["header"]["revision"], "4");
    assert_eq!(response["succeeded"], true);
    assert_eq!(response["responses"][2]["response_put"]["header"]["revision"], "4");
    let range = &response["responses"][1]["response_range"];
    assert_eq!(range["count"], "2");
    assert_eq!(range["kvs"][1]["mod_revision"], "3");
    let value = range["kvs"][1]["value"].as_str().unwrap();
    assert_eq!(value.len(), VALUE_BYTES.div_ceil(3) * 4);

    let message = post(65)["message"].as_str().unwrap_or_default().to_owned();
    assert!(message.contains("was not executed"), "{message}");
    assert_eq!(cluster.rpc(0).get(b"x").unwrap().kvs[0].version, 1);
}

#[test]
#[ignore = "make test-faults: asserts resident memory"]
fn requests_over_large_ranges_use_bounded_memory() {
    const KEYS: usize = 600;
    let mut cluster = loaded(Kind::Dipper, 1, KEYS);
    let sorted = RangeRequest {
        sort_order: SortOrder::Descend as i32,
        ..all()
    };
    let best_key = RangeRequest {
        sort_target: SortTarget::Value as i32,
        limit: 1,
        ..sorted.clone()
    };
    let keys = sorted.clone().keys_only();
    let compare = |number| Compare {
        key: key(number).into(),
        target: CompareTarget::Value as i32,
        ..Compare::default()
    };
    let many_compares = TxnRequest {
        compare: (0..KEYS).map(compare).collect(),
        ..txn(vec![put("x")])
    };
    let delete = request::delete_range(all().key, all().range_end).prev_kv();
    let with_put = txn(vec![Request::RequestRange(all()), put("x")]);
    // Restart the member for each request, because peak memory never decreases.
    let mut failures = Vec::new();
    let mut check = |name: &str, expected: &str, send: &dyn Fn(Rpc) -> Result<(), tonic::Status>| {
        assert!(cluster.stop(0, PATIENCE).success());
        cluster.restart_ready(0);
        // Fill the block cache before measuring, because its size depends on the machine.
        let rpc = cluster.rpc(0);
        for number in 0..KEYS {
            rpc.get(key(number).as_bytes()).unwrap();
        }
        let before = resident_bytes_peak(cluster.pid(0));
        let result = send(rpc);
        let result = result.map_or_else(|status| status.message().to_owned(), |()| "ok".to_owned());
        let growth = resident_bytes_peak(cluster.pid(0)).saturating_sub(before) / MIB;
        println!("{name}: {growth} MiB, {result}");
        // A member reads up to 64 MiB of a range before it computes the response size. The 250 MiB limit allows for
        // that.
        if growth > 250 || !result.contains(expected) {
            failures.push(format!("{name}: {growth} MiB, {result}"));
        }
    };
    let range = |request: RangeRequest| move |mut rpc: Rpc| block_on(rpc.kv.range(request.clone())).map(drop);
    let write = |request: TxnRequest| move |mut rpc: Rpc| block_on(rpc.kv.txn(request.clone())).map(drop);
    check("sorted", "the answer is larger", &range(sorted));
    check("sorted with a limit", "ok", &range(best_key));
    check("sorted keys", "ok", &range(keys));
    check("in key order", "ok", &read_all(all(), KEYS));
    check("historical", "ok", &read_all(all().revision(KEYS as i64), KEYS - 1));
    check(
        "one oversized range and a put",
        "the answer is larger",
        &write(with_put),
    );
    check("compares", "ok", &write(many_compares));
    check("delete", "was not executed", &|mut rpc| {
        block_on(rpc.kv.delete_range(delete.clone())).map(drop)
    });
    assert!(failures.is_empty(), "{failures:#?}");
    assert_eq!(cluster.rpc(0).get(b"x").unwrap().count, 0);
}

/// Returns a function that sends `request`, and checks that it returns the first `keys` keys with their values.
fn read_all(request: RangeRequest, keys: usize) -> impl Fn(Rpc) -> Result<(), tonic::Status> {
    move |mut rpc| {
        let kvs = block_on(rpc.kv.range(request.clone()))?.into_inner().kvs;
        let found = kvs.iter().map(|kv| (kv.key.to_vec(), kv.value.len()));
        assert!(found.eq((0..keys).map(|number| (key(number).into_bytes(), VALUE_BYTES))));
        Ok(())
    }
}

/// Starts a cluster and writes `keys` values of 1 MiB, one per revision.
fn loaded(kind: Kind, members: usize, keys: usize) -> Cluster {
    let flags: &[&str] = if keys > 128 { &["--max-txn-ops=1000"] } else { &[] };
    let cluster = Cluster::start(kind, members, flags);
    let rpc = cluster.rpc(0);
    for number in 0..keys {
        rpc.put(key(number).as_bytes(), &vec![number as u8; VALUE_BYTES])
            .unwrap();
    }
    cluster
}

/// Returns a client of the first member.
fn client(cluster: &Cluster, streams: bool) -> Client {
    let _inside = runtime().enter();
    let options = ConnectOptions {
        call_deadline: PATIENCE,
        keepalive_timeout: PATIENCE,
        writes: Writes::ToEndpoints,
        streams,
        ..ConnectOptions::default()
    };
    Client::lazy([cluster.client_url(0)], options).unwrap()
}

fn key(number: usize) -> String {
    format!("k/{number:04}")
}

fn all() -> RangeRequest {
    request::range("k/", "k0")
}

fn put(key: &'static str) -> Request {
    Request::RequestPut(request::put(key, ""))
}

fn txn(requests: Vec<Request>) -> TxnRequest {
    request::txn(requests.into_iter().map(request::op).collect())
}
