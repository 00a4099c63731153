//! Requests that must end, or must not be executed, although their client does not cancel them.

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream, client::ResponseFuture};
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use testkit::{http::ask, request};
use tokio::{net::TcpStream, time::timeout};
use tonic::{Code, Status, codegen::http};

use crate::{drain::SOON, fake::Served};

const PUT: &str = "KV/Put";

/// Sends the headers of a gRPC request on a new connection.
async fn open(served: &Served, method: &str, timeout: &str) -> (ResponseFuture, SendStream<Bytes>) {
    let socket = TcpStream::connect(served.address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let head = http::Request::post(format!("http://member/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-timeout", timeout);
    client.send_request(head.body(()).unwrap(), false).unwrap()
}

fn prefixed(message: &impl Message) -> Bytes {
    let length = (message.encoded_len() as u32).to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()].concat().into()
}

async fn read_to_end(response: ResponseFuture) -> Result<http::Response<RecvStream>, h2::Error> {
    let mut response = response.await?;
    while response.body_mut().data().await.transpose()?.is_some() {}
    Ok(response)
}

async fn count_keys(served: &Served) -> i64 {
    let found = KvClient::new(served.channel.clone()).range(request::get_all()).await;
    found.unwrap().into_inner().count
}

#[tokio::test(flavor = "multi_thread")]
async fn put_with_an_expired_or_malformed_timeout_is_not_executed() {
    let served = Served::start();
    for (timeout, code, http_status) in [
        ("0n", Code::DeadlineExceeded, 504),
        ("1n", Code::DeadlineExceeded, 504),
        ("soon", Code::Internal, 400),
    ] {
        let (response, mut body) = open(&served, PUT, timeout).await;
        // The member may already have refused the request.
        drop(body.send_data(prefixed(&request::put("a", "1")), true));
        let status = Status::from_header_map(response.await.unwrap().headers());
        assert_eq!(status.map(|status| status.code()), Some(code), "{timeout}");

        let (address, header) = (served.address.to_string(), format!("Grpc-Timeout: {timeout}\r\n"));
        let response = ask(&address, "POST", "/v3/kv/put", &header, r#"{"key":"YQ=="}"#, 1);
        assert_eq!(response.status, http_status, "{timeout}");
    }
    assert_eq!(count_keys(&served).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_and_unfinished_requests_end_at_their_deadline() {
    let served = Served::start();
    for (method, sent) in [
        ("Watch/Watch", prefixed(&request::create_watch(request::watch("a")))),
        ("Lease/LeaseKeepAlive", Bytes::new()),
        (PUT, prefixed(&request::put("a", "1")).slice(..7)),
    ] {
        let (response, mut body) = open(&served, method, "200m").await;
        body.send_data(sent, false).unwrap();
        let error = timeout(SOON, read_to_end(response)).await.unwrap().unwrap_err();
        assert_eq!(error.reason(), Some(Reason::CANCEL), "{method}");
    }
    let (address, watch) = (served.address.to_string(), r#"{"create_request":{"key":"YQ=="}}"#);
    let response = ask(
        &address,
        "POST",
        "/v3/watch",
        "Grpc-Timeout: 500m\r\n",
        watch,
        usize::MAX,
    );
    testkit::text::assert_contains(response.lines.last().unwrap(), "context deadline exceeded");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_served_without_the_end_of_its_stream() {
    let served = Served::start();
    for (key, bytes) in [("small", 1), ("large", 100_000)] {
        let (response, mut body) = open(&served, PUT, "1M").await;
        let put = prefixed(&request::put(key, "v".repeat(bytes)));
        body.send_data(put, false).unwrap();
        timeout(SOON, read_to_end(response)).await.unwrap().unwrap();
    }
    assert_eq!(count_keys(&served).await, 2);
}
