//! The admission of requests and responses, on a member with the smallest memory budget.

use std::{thread, time::Duration};

use bytes::{Buf, Bytes};
use dipper_client::{Client, ConnectOptions};
use futures_util::future::join_all;
use h2::{
    RecvStream,
    client::{ResponseFuture, SendRequest},
};
use prost::Message;
use proto::{
    Error,
    etcdserverpb::{
        PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest,
        range_request::{SortOrder, SortTarget},
        watch_request::RequestUnion,
    },
    operations::{Operation, OperationsRequest, OperationsResponse, operation, outcome},
};
use serde_json::Value;
use testkit::{
    Cluster, Kind,
    http::ask,
    raw,
    request::{self, DeleteExt, IntoOp, RangeExt},
    rpc::{block_on, runtime},
    wait::Wait,
};
use tonic::{Code, Status, codegen::http};

/// Half of the budget.
const RESPONSE_MIB_MAX: usize = 16;
const PATIENCE: Duration = Duration::from_mins(2);
const STREAM: &str = "Operations/Stream";

#[test]
fn request_without_credentials_is_rejected_before_it_is_parsed() {
    let cluster = loaded(0);
    for (path, body) in [
        ("user/add", r#"{"name":"root","options":{"no_password":true}}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        let response = ask(cluster.client_url(0), "POST", &format!("/v3/auth/{path}"), "", body, 1);
        assert_eq!(response.status, 200, "{:?}", response.lines);
    }
    // Parsing any of these would fail with another error.
    let mut client = block_on(connect(&cluster));
    for (is_compressed, bytes) in [(false, 10), (false, 1 << 20), (true, 10)] {
        let response = block_on(send(&mut client, "KV/Txn", is_compressed, &vec![0xff; bytes]));
        let status = Status::from_header_map(block_on(response).unwrap().headers()).unwrap();
        assert_eq!(status.message(), Error::UserEmpty.text(), "{is_compressed} {bytes}");
    }
    assert_eq!(
        post(&cluster, "txn", "{ malformed }")["message"],
        Error::UserEmpty.text()
    );
}

#[test]
fn txn_with_too_many_operations_is_rejected_before_it_is_decoded() {
    let cluster = loaded(0);
    // Both end with a field of the wrong type, which decoding would report.
    let message = [&b"\x12\x00".repeat(100_000)[..], b"\x08\x01"].concat();
    let status = raw::unary(&raw::channel(cluster.client_url(0)), "/etcdserverpb.KV/Txn", message).unwrap_err();
    assert_eq!(status.message(), Error::TooManyOps.text());
    let text = format!(r#"{{"success":[{}1]}}"#, "{},".repeat(100_000));
    assert_eq!(post(&cluster, "txn", &text)["message"], Error::TooManyOps.text());
    assert_eq!(limit(&cluster, "refusals_total", "request_size"), 2);
}

#[test]
fn response_above_half_of_the_budget_is_sent_only_if_it_can_be_streamed() {
    let keys = RESPONSE_MIB_MAX + 1;
    let cluster = loaded(keys);
    let mut rpc = cluster.rpc(0);
    let revision = rpc.put(b"other", b"").unwrap().header.unwrap().revision - 1;
    assert_eq!(rpc.range(all()).unwrap().kvs.len(), keys);
    assert_eq!(rpc.range(all().revision(revision)).unwrap().kvs.len(), keys);
    let json = post(&cluster, "range", r#"{"key":"ay8=","range_end":"azA="}"#);
    assert_eq!(json["kvs"].as_array().unwrap().len(), keys);

    let ascending = RangeRequest {
        sort_order: SortOrder::None.into(),
        ..sorted()
    };
    let too_large = format!("the answer is larger than {} bytes", RESPONSE_MIB_MAX << 20);
    for status in [
        rpc.range(sorted()).map(drop),
        rpc.range(ascending.clone()).map(drop),
        block_on(rpc.kv.range_stream(ascending)).map(drop),
        block_on(rpc.kv.txn(request::txn(vec![all().into_op()]))).map(drop),
    ] {
        let status = status.unwrap_err();
        assert!(
            status.code() == Code::ResourceExhausted && status.message().contains(&too_large),
            "{status}"
        );
    }
    let error = block_on(streaming_client(&cluster).get("k/").prefix().send())
        .map(drop)
        .unwrap_err();
    assert!(error.to_string().contains(&too_large), "{error}");

    let delete = request::delete_range(all().key, all().range_end).prev_kv();
    let status = block_on(rpc.kv.delete_range(delete)).map(drop).unwrap_err();
    assert!(status.message().contains(&too_large), "{status}");
    assert_eq!(rpc.range(all()).unwrap().count, keys as i64);

    // Only the branch that is taken counts.
    let write = TxnRequest {
        failure: vec![all().into_op()],
        ..request::txn(vec![request::put("other", "1").into_op()])
    };
    assert!(block_on(rpc.kv.txn(write)).unwrap().get_ref().succeeded);
}

#[test]
fn burst_of_writes_with_large_responses_gets_them_all() {
    const KEYS: usize = 60;
    let cluster = loaded(0);
    let (rpc, client) = (cluster.rpc(0), streaming_client(&cluster));
    // The member must not go by the size that it has seen first.
    for value in [vec![7], vec![7; 1 << 20]] {
        for number in 0..KEYS {
            let put = client.put(format!("k/{number:02}"), value.clone());
            block_on(put.prev_kv().send()).unwrap();
        }
    }
    let put = |number: usize| PutRequest {
        prev_kv: true,
        ..request::put(format!("k/{number:02}"), "")
    };
    let txn = |number: usize| {
        let read = request::get(format!("k/{number:02}"));
        request::txn(vec![read.into_op(), request::put("other", "").into_op()])
    };
    let on_stream = join_all((0..KEYS).map(|number| client.txn_with(txn(number))));
    for response in block_on(on_stream) {
        assert!(response.unwrap().encoded_len() > 1 << 20);
    }
    let unary = (0..KEYS).map(async |number| rpc.kv.clone().txn(patient(txn(number))).await);
    for response in block_on(join_all(unary)) {
        assert!(response.unwrap().get_ref().encoded_len() > 1 << 20);
    }
    let unary = (0..KEYS).map(async |number| rpc.kv.clone().put(patient(put(number))).await);
    for response in block_on(join_all(unary)) {
        assert_eq!(response.unwrap().into_inner().prev_kv.unwrap().value.len(), 1 << 20);
    }
}

#[test]
fn concurrent_responses_that_exceed_the_budget_wait_for_each_other() {
    let cluster = loaded(4);
    let (rpc, client) = (cluster.rpc(0), streaming_client(&cluster));
    let write = request::txn(vec![request::txn(vec![all().into_op()]).into_op()]);
    thread::scope(|scope| {
        for _ in 0..6 {
            for request in [all(), sorted()] {
                let mut kv = rpc.kv.clone();
                scope
                    .spawn(move || assert_eq!(block_on(kv.range(patient(request))).unwrap().into_inner().kvs.len(), 4));
            }
            scope.spawn(|| {
                let response = block_on(rpc.kv.clone().txn(patient(write.clone()))).unwrap();
                assert!(response.get_ref().encoded_len() > 4 << 20);
            });
            scope.spawn(|| assert_eq!(block_on(client.get("k/").prefix().send()).unwrap().kvs.len(), 4));
        }
    });
}

#[test]
fn write_gets_its_response_or_is_not_applied_while_responses_are_unread() {
    const KEYS: usize = 24;
    let check = |method| {
        let cluster = loaded(KEYS);
        let revision = || cluster.rpc(0).get(b"none").unwrap().header.unwrap().revision;
        let before = revision();
        let mut client = block_on(connect_with_window(&cluster, 16 << 20));
        let mut unread = Vec::new();
        let refusal = loop {
            assert!(unread.len() < KEYS, "{method}: unread responses have no bound");
            match start_write(&mut client, method, unread.len()) {
                Ok(body) => unread.push(body),
                Err(message) => break message,
            }
        };
        assert_eq!(refusal, Error::RequestTooManyRequests.text(), "{method}");
        let refused = unread.len();
        assert_eq!(revision(), before + refused as i64, "{method}");

        // The refusal spares writes that return no values, and other clients.
        let plain = request::put("plain", "");
        block_on(open(&mut client, "KV/Put", &plain).data()).unwrap().unwrap();
        drop(start_write(&mut block_on(connect(&cluster)), method, KEYS - 1).unwrap());

        for mut body in unread {
            while let Some(chunk) = block_on(body.data()) {
                drop(body.flow_control().release_capacity(chunk.unwrap().len()));
            }
            let trailers = block_on(body.trailers()).unwrap().unwrap();
            assert_eq!(trailers["grpc-status"], "0", "{method}");
        }
        drop(start_write(&mut client, method, refused).unwrap());
    };
    // Each refusal comes only at the write's deadline.
    thread::scope(|scope| {
        for method in ["KV/Put", "KV/DeleteRange", "KV/Txn", STREAM] {
            scope.spawn(move || check(method));
        }
    });
}

/// Sends a write that returns the value of key `number`. Returns the response after its first bytes, or the error text.
fn start_write(client: &mut SendRequest<Bytes>, method: &str, number: usize) -> Result<RecvStream, String> {
    let key = format!("k/{number:02}");
    let put = PutRequest {
        prev_kv: true,
        ..request::put(&key, "")
    };
    let message = match method {
        "KV/Put" => put.encode_to_vec(),
        "KV/DeleteRange" => request::delete(&key).prev_kv().encode_to_vec(),
        "KV/Txn" => request::txn(vec![request::get(&key).into_op(), request::put(&key, "").into_op()]).encode_to_vec(),
        _ => {
            let operations = vec![Operation {
                op: Some(operation::Op::Put(put)),
                ..Operation::default()
            }];
            let cancels = Vec::new();
            OperationsRequest { operations, cancels }.encode_to_vec()
        }
    };
    let response = block_on(send(client, method, false, &message));
    let response = block_on(response).unwrap();
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status.message().to_owned());
    }
    let mut body = response.into_body();
    let mut first = block_on(body.data()).unwrap().unwrap();
    drop(body.flow_control().release_capacity(first.len()));
    assert_eq!(first.get_u8(), 0);
    if first.get_u32() > 1 << 20 {
        return Ok(body);
    }
    match OperationsResponse::decode(first).unwrap().outcomes.remove(0).result {
        Some(outcome::Result::Failure(failure)) => Err(failure.message),
        other => panic!("the response lacks the value: {other:?}"),
    }
}

#[test]
fn paused_reader_is_evicted_only_when_another_client_needs_its_memory() {
    let keys = RESPONSE_MIB_MAX - 2;
    let cluster = loaded(keys);
    let mut rpc = cluster.rpc(0);
    for has_rival in [false, true] {
        let mut paused = block_on(connect(&cluster));
        let response = block_on(send(&mut paused, "KV/Range", false, &sorted().encode_to_vec()));
        let mut body = block_on(response).unwrap().into_body();
        if has_rival {
            assert_eq!(
                block_on(rpc.kv.range(patient(sorted())))
                    .unwrap()
                    .into_inner()
                    .kvs
                    .len(),
                keys
            );
        } else {
            // Requests that fit beside the unread response do not wait for it, and do not evict it.
            thread::sleep(api::limits::STALL_TIMEOUT * 3 / 2);
            assert_eq!(rpc.range(all().limit(1)).unwrap().kvs.len(), 1);
        }
        let mut bytes = 0;
        while let Some(Ok(chunk)) = block_on(body.data()) {
            bytes += chunk.len();
            drop(body.flow_control().release_capacity(chunk.len()));
        }
        assert_eq!(bytes > keys << 20, !has_rival, "{bytes} bytes");
        assert_eq!(
            limit(&cluster, "refusals_total", "response_memory"),
            usize::from(has_rival)
        );
    }
}

#[test]
fn slow_reader_delays_no_small_response_of_its_user_and_releases_what_it_has_read() {
    let keys = RESPONSE_MIB_MAX - 1;
    let cluster = loaded(keys);
    let mut client = block_on(connect(&cluster));
    let mut slow = open(&mut client, "KV/Range", &sorted());
    for (request, mebibytes) in [(all().limit(1), 1), (all(), keys)] {
        read(&mut open(&mut client, "KV/Range", &request), mebibytes);
    }
    assert!(response_mebibytes(&cluster) >= keys);
    read(&mut slow, 10);
    Wait::up_to(PATIENCE).until("memory is released", || response_mebibytes(&cluster) <= keys - 9);
}

#[test]
fn shared_events_are_charged_once_until_the_slowest_watcher_has_read_them() {
    let keys = RESPONSE_MIB_MAX - 1;
    let cluster = loaded(keys);
    let delete = request::delete_range(all().key, all().range_end);
    let deleted = block_on(cluster.rpc(0).kv.delete_range(delete)).unwrap();
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        start_revision: deleted.get_ref().header.unwrap().revision,
        prev_kv: true,
        ..request::watch_range(all().key, all().range_end)
    }));
    let watch = WatchRequest { request_union };
    let mut watchers = [(); 4].map(|()| {
        let mut body = open(&mut block_on(connect(&cluster)), "Watch/Watch", &watch);
        read(&mut body, 1);
        body
    });
    for body in &mut watchers {
        assert!((keys - 1..=keys).contains(&response_mebibytes(&cluster)));
        read(body, 9);
    }
    Wait::up_to(PATIENCE).until("memory is released", || response_mebibytes(&cluster) <= keys - 9);
    drop(watchers);
    Wait::up_to(PATIENCE).until("all is released", || limit(&cluster, "used", "response_memory") == 0);
}

#[test]
fn one_stream_cannot_take_the_window_of_its_connection() {
    let cluster = loaded(1);
    let mut client = block_on(connect(&cluster));
    // The response follows the member's settings.
    read(&mut open(&mut client, "KV/Range", &all()), 1);
    let request = http::Request::post("http://localhost/etcdserverpb.Watch/Watch");
    let request = request.header("content-type", "application/grpc").body(());
    let (_response, mut upload) = client.send_request(request.unwrap(), false).unwrap();
    upload.reserve_capacity(16 << 20);
    block_on(std::future::poll_fn(|cx| upload.poll_capacity(cx)))
        .unwrap()
        .unwrap();
    read(&mut open(&mut client, "KV/Range", &all()), 1);
}

#[test]
fn refusals_appear_in_the_metrics_and_the_log() {
    let mut cluster = loaded(RESPONSE_MIB_MAX + 1);
    assert_eq!(limit(&cluster, "refusals_total", "watches"), 0);
    let request_union = Some(RequestUnion::CreateRequest(request::watch(vec![1; 1 << 20])));
    let (watch, mut client) = (WatchRequest { request_union }, block_on(connect(&cluster)));
    // Each watch takes 2 of the 8 MiB, and one user gets 7.
    let _watches = [(); 5].map(|()| {
        let mut body = open(&mut client, "Watch/Watch", &watch);
        block_on(body.data()).unwrap().unwrap();
        body
    });
    let watches = ["refusals_total", "used", "capacity"].map(|metric| limit(&cluster, metric, "watches"));
    assert_eq!(watches, [2, 6 << 20, 8 << 20]);
    for text in ["a limit on clients was reached", "raise --memory-budget"] {
        cluster.member_mut(0).await_log(text, PATIENCE);
    }

    cluster.rpc(0).range(sorted()).map(drop).unwrap_err();
    let delete = request::delete_range(all().key, all().range_end).prev_kv();
    block_on(cluster.rpc(0).kv.delete_range(delete)).map(drop).unwrap_err();
    assert_eq!(limit(&cluster, "refusals_total", "response_size"), 2);
}

fn limit(cluster: &Cluster, metric: &str, name: &str) -> usize {
    cluster.metric(0, &format!("dipper_limit_{metric}{{limit=\"{name}\"}}")) as usize
}

fn response_mebibytes(cluster: &Cluster) -> usize {
    limit(cluster, "used", "response_memory") >> 20
}

/// Sends a request, and returns its unread response.
fn open(client: &mut SendRequest<Bytes>, method: &str, request: &impl Message) -> RecvStream {
    let response = block_on(send(client, method, false, &request.encode_to_vec()));
    let response = block_on(async { tokio::time::timeout(PATIENCE, response).await });
    response.unwrap().unwrap().into_body()
}

/// Reads at least `mebibytes` of a response.
fn read(body: &mut RecvStream, mebibytes: usize) {
    let mut bytes = 0;
    while bytes < mebibytes << 20 {
        let chunk = block_on(body.data()).unwrap().unwrap();
        bytes += chunk.len();
        body.flow_control().release_capacity(chunk.len()).unwrap();
    }
}

/// Starts a member and writes `keys` values of 1 MiB.
fn loaded(keys: usize) -> Cluster {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--memory-budget=32MiB"]);
    let rpc = cluster.rpc(0);
    for number in 0..keys {
        rpc.put(format!("k/{number:02}").as_bytes(), &vec![7; 1 << 20]).unwrap();
    }
    cluster
}

fn all() -> RangeRequest {
    request::range("k/", "k0")
}

fn sorted() -> RangeRequest {
    RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..all()
    }
}

fn patient<T>(message: T) -> tonic::Request<T> {
    request::with_timeout(message, PATIENCE)
}

fn post(cluster: &Cluster, method: &str, body: &str) -> Value {
    let response = ask(cluster.client_url(0), "POST", &format!("/v3/kv/{method}"), "", body, 1);
    serde_json::from_str(&response.lines[0]).unwrap()
}

/// Returns a client that uses an Operations stream.
fn streaming_client(cluster: &Cluster) -> Client {
    let _inside = runtime().enter();
    let options = ConnectOptions {
        call_deadline: PATIENCE,
        keepalive_timeout: PATIENCE,
        streams: true,
        ..ConnectOptions::default()
    };
    Client::lazy([cluster.client_url(0)], options).unwrap()
}

/// Opens a connection that receives only 64 KiB of a response until the test reads it.
async fn connect(cluster: &Cluster) -> SendRequest<Bytes> {
    connect_with_window(cluster, 1 << 20).await
}

/// Opens a connection like [`connect`], which receives `window_bytes` of all its responses together.
async fn connect_with_window(cluster: &Cluster, window_bytes: u32) -> SendRequest<Bytes> {
    let stream = tokio::net::TcpStream::connect(cluster.address(0)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (client, mut connection) = h2::client::handshake(stream).await.unwrap();
    connection.set_target_window_size(window_bytes);
    tokio::spawn(connection);
    client
}

async fn send(client: &mut SendRequest<Bytes>, method: &str, is_compressed: bool, message: &[u8]) -> ResponseFuture {
    std::future::poll_fn(|cx| client.poll_ready(cx)).await.unwrap();
    let package = if method == STREAM {
        "dipper.operations"
    } else {
        "etcdserverpb"
    };
    let request = http::Request::post(format!("http://localhost/{package}.{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", "gzip");
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
    let prefixed = [
        &[u8::from(is_compressed)],
        &(message.len() as u32).to_be_bytes()[..],
        message,
    ]
    .concat();
    body.send_data(prefixed.into(), true).unwrap();
    response
}
