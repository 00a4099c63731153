//! KV, and the checks, headers and errors that all services share.

use crate::fake::{CLUSTER, OWN, Served, TERM, limits, nested, refusal, row};
use api::{member::Limits, rpc::Rpc};
use bytes::Bytes;
use http_body::{Body, Frame};
use prost::Message;
use proto::{
    Error, TXN_DEPTH_MAX,
    etcdserverpb::{
        Compare, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, compare, kv_client::KvClient,
        range_request::SortTarget, response_op::Response, watch_client::WatchClient,
    },
};
use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::atomic::Ordering,
    task::{Context, Poll},
    time::Duration,
};
use testkit::request::{self, CompactExt, DeleteExt, IntoOp, PutExt, RangeExt, WatchExt, get, put};
use tokio_stream::StreamExt as _;
use tonic::{
    Code, Status,
    codec::CompressionEncoding,
    codegen::{Service, http},
    transport::Channel,
};

/// Returns the expected header, as an `Option` like the response field.
#[allow(clippy::unnecessary_wraps)]
fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: CLUSTER,
        member_id: OWN,
        revision,
        raft_term: TERM,
    })
}

fn client(served: &Served) -> KvClient<Channel> {
    KvClient::new(served.channel.clone()).max_decoding_message_size(usize::MAX)
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_carry_full_headers() {
    let served = Served::start();
    let mut kv = client(&served);
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().header, header(1));
    assert_eq!(kv.put(put("a", "1")).await.unwrap().into_inner().header, header(2));
    let range = kv.range(get("a")).await.unwrap().into_inner();
    assert_eq!(
        (range.header, range.count, &range.kvs[0].value[..]),
        (header(2), 1, &b"1"[..])
    );
    let delete = request::delete("a").prev_kv();
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!(
        (deleted.header, deleted.deleted, deleted.prev_kvs.len()),
        (header(3), 1, 1)
    );
    let compacted = kv.compact(request::compact(3).physical()).await.unwrap().into_inner();
    assert_eq!(compacted.header, header(3));
    assert_eq!(served.counters.handled(Rpc::Range, Code::Ok), 2);
    assert_eq!(served.counters.started(Rpc::Put), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_etcd_codes_and_texts() {
    let served = Served::start();
    let mut kv = client(&served);
    kv.put(put("a", "1")).await.unwrap();
    assert_eq!(refusal(kv.put(put("", "1")).await), row(&Error::EmptyKey));
    assert_eq!(refusal(kv.range(get("")).await), row(&Error::EmptyKey));
    assert_eq!(
        refusal(kv.put(put("a", "1").ignore_value()).await),
        row(&Error::ValueProvided)
    );
    assert_eq!(
        refusal(kv.put(put("a", "1").lease(9)).await),
        row(&Error::LeaseNotFound)
    );
    assert_eq!(refusal(kv.range(get("a").revision(9)).await), row(&Error::FutureRev));
    assert_eq!(
        refusal(
            kv.range(RangeRequest {
                sort_order: 9,
                ..get("a")
            })
            .await
        ),
        row(&Error::InvalidSortOption)
    );
    kv.compact(request::compact(2)).await.unwrap();
    assert_eq!(refusal(kv.range(get("a").revision(1)).await), row(&Error::Compacted));
    assert_eq!(served.counters.handled(Rpc::Put, Code::InvalidArgument), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn write_and_read_only_transactions_are_served() {
    let served = Served::start();
    let mut kv = client(&served);
    let range = get("a").into_op();
    let write = put("a", "1").into_op();
    let absent = Compare {
        key: "a".into(),
        target: compare::CompareTarget::Version as i32,
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Compare::default()
    };
    let txn = TxnRequest {
        compare: vec![absent],
        success: vec![write.clone(), range.clone()],
        failure: vec![range],
    };
    let done = kv.txn(txn.clone()).await.unwrap().into_inner();
    assert_eq!((done.header, done.succeeded), (header(2), true));
    let nested = ResponseHeader {
        revision: 2,
        ..ResponseHeader::default()
    };
    match done.responses[1].response.clone().unwrap() {
        Response::ResponseRange(range) => assert_eq!((range.header, range.count), (Some(nested), 1)),
        other => panic!("{other:?}"),
    }
    assert!(!kv.txn(txn.clone()).await.unwrap().into_inner().succeeded);
    let read_only = TxnRequest {
        success: txn.failure.clone(),
        ..txn
    };
    let read = kv.txn(read_only.clone()).await.unwrap().into_inner();
    assert_eq!((read.header, read.succeeded), (header(2), false));
    let twice = request::txn(vec![write.clone(), write.clone()]);
    assert_eq!(refusal(kv.txn(twice).await), row(&Error::DuplicateKey));
    let many = request::txn(vec![write; 129]);
    assert_eq!(refusal(kv.txn(many).await), row(&Error::TooManyOps));

    // Without a leader, a serializable transaction succeeds and a linearizable one fails.
    served.fake.leader.send_replace(0);
    assert_eq!(refusal(kv.txn(read_only).await), row(&Error::Timeout));
    kv.txn(TxnRequest::default()).await.unwrap();
    // As in etcd's metrics, read-only transactions are counted separately.
    let txn = &served.counters.per_rpc()[Rpc::Txn as usize];
    let counts = |took: &[_; 2]| took.each_ref().map(api::histogram::Histogram::<1000, 14>::count);
    assert_eq!(counts(&txn.took), [2, 2]);
    assert_eq!(counts(&served.counters.requests().read_only_txns), [1, 2]);
    kv.range(get("a").serializable()).await.unwrap();
    assert_eq!(refusal(kv.range(get("a")).await), row(&Error::Timeout));
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_nesting_depth_is_limited() {
    let served = Served::start();
    let mut kv = client(&served);
    for depth in 1..=60 {
        let answer = kv.txn(nested(depth)).await;
        if depth <= TXN_DEPTH_MAX {
            assert!(answer.unwrap().into_inner().succeeded, "{depth}");
        } else {
            let text = "etcdserver: transactions are nested more than 48 deep in txn request".to_owned();
            assert_eq!(refusal(answer), (Code::InvalidArgument, text), "{depth}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_requests_are_served() {
    let served = Served::start();
    let mut kv = client(&served).send_compressed(CompressionEncoding::Gzip);
    kv.put(put("a", "1".repeat(1000))).await.unwrap();
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().kvs[0].value.len(), 1000);
    // A small message that would decompress beyond the request limit is rejected before it is fully decompressed.
    let bomb = kv.put(put("a", "1".repeat(64 << 20))).await;
    assert_eq!(refusal(bomb).0, Code::ResourceExhausted);
    let mut watch = WatchClient::new(served.channel.clone()).send_compressed(CompressionEncoding::Gzip);
    let request = request::create_watch(request::watch("a").start_revision(2));
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut events = watch.watch(requests).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().created);
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_request_gets_etcd_error_or_grpc_error_depending_on_its_size() {
    let served = Served::start();
    let mut kv = client(&served).max_encoding_message_size(usize::MAX);
    let of = |bytes: usize| put("a", vec![7; bytes]);
    kv.put(of(1_572_000)).await.unwrap();
    assert_eq!(refusal(kv.put(of(1_572_864)).await), row(&Error::RequestTooLarge));
    // A message that exceeds the limit by more than 512 KiB is rejected before decoding. The key, tags and lengths add
    // 8 bytes to the value's size.
    let text = "grpc: received message larger than max (3000008 vs. 2097152)".to_owned();
    assert_eq!(refusal(kv.put(of(3_000_000)).await), (Code::ResourceExhausted, text));
}

/// A request body that is sent in the given frames.
struct Frames(VecDeque<Bytes>);

impl Body for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(|bytes| Ok(Frame::data(bytes))))
    }
}

async fn call(served: &Served, method: &str, frames: &[&[u8]]) -> http::Response<tonic::body::Body> {
    let frames = frames.iter().map(|frame| Bytes::copy_from_slice(frame)).collect();
    let path = format!("/etcdserverpb.KV/{method}");
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::new(Frames(frames))).unwrap();
    let mut channel = served.channel.clone();
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    channel.call(request).await.unwrap()
}

fn prefix(flag: u8, length: usize) -> Vec<u8> {
    [&[flag][..], &(length as u32).to_be_bytes()].concat()
}

async fn framed(served: &Served, frames: &[&[u8]]) -> Status {
    let (head, mut body) = call(served, "Put", frames).await.into_parts();
    let mut status = Status::from_header_map(&head.headers);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        if let Ok(trailers) = frame.unwrap().into_trailers() {
            status = Status::from_header_map(&trailers);
        }
    }
    status.expect("every response has a status")
}

#[tokio::test(flavor = "multi_thread")]
async fn request_split_across_frames_is_served_unless_malformed() {
    let served = Served::start();
    let message = put("a", "1").encode_to_vec();
    let whole = [prefix(0, message.len()), message.clone()].concat();
    for at in 0..=whole.len() {
        let (first, second) = whole.split_at(at);
        assert_eq!(
            framed(&served, &[first, second]).await.code(),
            Code::Ok,
            "in two, at {at}"
        );
    }
    let single: Vec<_> = whole.chunks(1).collect();
    assert_eq!(framed(&served, &single).await.code(), Code::Ok);
    for (frames, code, text) in [
        (vec![], Code::Internal, "Missing request message."),
        (
            vec![whole[..3].to_vec()],
            Code::Internal,
            "Unexpected EOF decoding stream.",
        ),
        (
            vec![whole[..7].to_vec()],
            Code::Internal,
            "Unexpected EOF decoding stream.",
        ),
        (
            vec![prefix(1, message.len()), message.clone()],
            Code::Internal,
            "compressed-flag",
        ),
        (
            vec![prefix(9, message.len()), message.clone()],
            Code::Internal,
            "invalid compression flag: 9",
        ),
        (
            vec![prefix(0, 1 << 30)],
            Code::ResourceExhausted,
            "received message larger than max (1073741824 vs. ",
        ),
    ] {
        let frames: Vec<_> = frames.iter().map(|frame| &frame[..]).collect();
        let status = framed(&served, &frames).await;
        assert_eq!(status.code(), code, "{status:?}");
        assert!(status.message().contains(text), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_range_response_is_read_from_the_store_only_slightly_ahead_of_the_client() {
    let served = Served::start();
    let mut kv = client(&served);
    for i in 0..16 {
        kv.put(put(format!("k{i:02}"), "v".repeat(1 << 20))).await.unwrap();
    }
    let message = request::get_all().encode_to_vec();
    let answer = call(&served, "Range", &[&prefix(0, message.len()), &message]).await;
    let reads = || served.fake.pool_reads.load(Ordering::SeqCst);
    // A busy machine can delay the read-ahead by more than one polling interval.
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    let mut before = 0;
    while before != reads() || (before < 2 && tokio::time::Instant::now() < deadline) {
        before = reads();
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // One read computes the length and one reads ahead. HTTP/2 buffers account for at most 2 more.
    assert!((2..=4).contains(&before), "{before} reads");
    let (mut body, mut bytes) = (answer.into_body(), 0);
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        bytes += frame.unwrap().into_data().map_or(0, |data| data.len());
    }
    assert!(bytes > 16 << 20 && reads() > before, "{bytes} bytes, {} reads", reads());
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeded_quota_rejects_puts_but_allows_reads_and_deletes() {
    let served = Served::with(
        Limits {
            quota_bytes: Some(1000),
            ..limits()
        },
        1 << 20,
    );
    let mut kv = client(&served);
    kv.put(put("a", "1")).await.unwrap();
    assert_eq!(refusal(kv.put(put("b", "x".repeat(800))).await), row(&Error::NoSpace));
    kv.range(get("a")).await.unwrap();
    kv.delete_range(request::delete("a")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn range_stream_chunks_equal_the_unary_range() {
    let served = Served::start();
    let mut kv = client(&served);
    // Write more data than a unary response buffers at a time.
    for i in 0..2600 {
        kv.put(put(format!("k{i:04}"), "v".repeat(2000))).await.unwrap();
    }
    for request in [
        request::get_all(),
        request::get_all().limit(777),
        request::get_all().count_only(),
        request::get_all().keys_only().revision(1500),
        get("k0007"),
        get("missing"),
        // As in a unary Range, a `sort_target` without a `sort_order` means ascending order.
        RangeRequest {
            sort_target: SortTarget::Value as i32,
            ..request::get_all()
        },
    ] {
        let unary = kv.range(request.clone()).await.unwrap().into_inner();
        let mut stream = kv.range_stream(request.clone()).await.unwrap().into_inner();
        let mut merged = RangeResponse::default();
        let mut chunks = 0;
        while let Some(chunk) = stream.message().await.unwrap() {
            let chunk = chunk.range_response.unwrap();
            assert_eq!(merged.header, None, "the header is in the last chunk only");
            merged.kvs.extend(chunk.kvs);
            (merged.header, merged.more, merged.count) = (chunk.header, chunk.more, chunk.count);
            chunks += 1;
        }
        assert_eq!(merged, unary);
        assert!(request.limit == 0 || chunks > 1);
    }
    // Explicitly requesting the default order is allowed.
    let ascending = RangeRequest {
        sort_order: 1,
        ..request::get_all()
    };
    let mut chunks = kv.range_stream(ascending).await.unwrap().into_inner();
    while chunks.message().await.unwrap().is_some() {}
    let sorted = RangeRequest {
        sort_order: 2,
        ..request::get_all()
    };
    let text = "RangeStream does not support custom sort orders".to_owned();
    assert_eq!(refusal(kv.range_stream(sorted).await), (Code::Unimplemented, text));
    let filtered = RangeRequest {
        min_mod_revision: 2,
        ..request::get_all()
    };
    let text = "RangeStream does not support revision filters".to_owned();
    assert_eq!(refusal(kv.range_stream(filtered).await), (Code::Unimplemented, text));
    assert_eq!(served.counters.handled(Rpc::RangeStream, Code::Ok), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_request_headers_are_checked_and_not_leader_error_includes_the_leader_url() {
    let served = Served::start();
    let mut kv = client(&served);
    let with = |key: &'static str, value: &[u8]| {
        let mut request = tonic::Request::new(get("a").serializable());
        request.metadata_mut().insert(key, value.try_into().unwrap());
        request
    };
    kv.range(with("hasleader", b"true")).await.unwrap();
    for any_text in ["3.5", "2.9", "mine"] {
        let served = kv.range(with("client-api-version", any_text.as_bytes())).await;
        served.unwrap();
    }
    let no_text = kv.range(with("client-api-version", b"3.\xff")).await;
    assert_eq!(refusal(no_text), row(&Error::InvalidClientAPIVersion));

    served.fake.leader.send_replace(0);
    assert_eq!(
        refusal(kv.range(with("hasleader", b"true")).await),
        row(&Error::NoLeader)
    );
    kv.range(with("hasleader", b"false")).await.unwrap();

    served.fake.leader.send_replace(crate::fake::OTHER);
    let status = proto_maintenance(&served)
        .move_leader(proto::etcdserverpb::MoveLeaderRequest::default())
        .await;
    let status = status.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::FailedPrecondition, Error::NotLeader.text())
    );
    // Some libraries accept no field beyond etcd's.
    assert_eq!(status.metadata().get("dipper-leader"), None);
    let status = proto::etcdserverpb::maintenance_client::MaintenanceClient::new(served.dipper_client_channel())
        .move_leader(proto::etcdserverpb::MoveLeaderRequest::default())
        .await
        .unwrap_err();
    assert_eq!(status.metadata().get("dipper-leader").unwrap(), "http://leader:1");
}

fn proto_maintenance(served: &Served) -> proto::etcdserverpb::maintenance_client::MaintenanceClient<Channel> {
    proto::etcdserverpb::maintenance_client::MaintenanceClient::new(served.channel.clone())
}
