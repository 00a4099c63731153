//! Requests that a web page can send to a gRPC path.

use crate::fake::Served;
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use std::future::poll_fn;
use testkit::{
    http::ask,
    request::{get, put},
};
use tonic::{
    body::Body,
    codegen::{Service, http},
};

const PUT: &str = "/etcdserverpb.KV/Put";
const ORIGIN: &str = "http://page.example";

#[tokio::test(flavor = "multi_thread")]
async fn web_page_cannot_call_an_rpc() {
    let served = Served::start();
    let message = put("a", "1").encode_to_vec();
    let frame = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
    let frame = String::from_utf8(frame).unwrap();
    let is_written = async || {
        let found = KvClient::new(served.channel.clone()).range(get("a")).await;
        found.unwrap().into_inner().count > 0
    };
    // Returns the status, and whether the response allows the origin.
    let http1 = |method, content_type: &str| {
        let headers = format!("Origin: {ORIGIN}\r\nContent-Type: {content_type}\r\n");
        let response = ask(&served.address.to_string(), method, PUT, &headers, &frame, 1);
        (
            response.status,
            response.header("access-control-allow-origin").is_some(),
        )
    };
    let http2 = async |method, content_type: Option<&str>| {
        let mut request = http::Request::builder()
            .method(method)
            .uri(PUT)
            .header("origin", ORIGIN);
        if let Some(content_type) = content_type {
            request = request.header("content-type", content_type);
        }
        let mut channel = served.channel.clone();
        poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
        let response = channel.call(request.body(Body::new(frame.clone())).unwrap()).await;
        let (head, _) = response.unwrap().into_parts();
        (
            head.status.as_u16(),
            head.headers.contains_key("access-control-allow-origin"),
        )
    };

    // These content types need no preflight.
    for content_type in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data"] {
        assert_eq!(http1("POST", content_type), (404, false), "{content_type}");
        assert_eq!(http2("POST", Some(content_type)).await, (404, false), "{content_type}");
    }
    assert_eq!(http2("POST", None).await, (404, false));
    // The preflight for gRPC's content type fails, whatever `--cors` allows.
    assert_eq!(http1("OPTIONS", "text/plain"), (404, false));
    assert_eq!(http2("OPTIONS", None).await, (404, false));
    // After DNS rebinding, a page needs no preflight, but it cannot use HTTP/2.
    assert_eq!(http1("POST", "application/grpc"), (404, false));
    assert!(!is_written().await);

    assert_eq!(http2("POST", Some("application/grpc")).await.0, 200);
    assert!(is_written().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn response_over_http2_has_a_date_and_no_body_after_head() {
    let served = Served::start();
    let stream = tokio::net::TcpStream::connect(served.address).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    for (method, has_body) in [("GET", true), ("HEAD", false)] {
        let request = http::Request::builder().method(method).uri("http://member/v3/kv/range");
        sender = sender.ready().await.unwrap();
        let (response, _) = sender.send_request(request.body(()).unwrap(), true).unwrap();
        let response = response.await.unwrap();
        // The console corrects the browser's clock by it.
        assert!(response.headers().contains_key("date"), "{method}");
        let first = response.into_body().data().await;
        assert_eq!(first.map(Result::unwrap).is_some(), has_body, "{method}");
    }
}
