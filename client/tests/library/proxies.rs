//! Responses that proxies and etcd's TLS port send, but no Dipper member does.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use dipper_client::{Client, ConnectOptions, Writes};
use testkit::{Cluster, Kind, ports::Port, process::KillOnDrop, programs};
use tokio::net::TcpListener;
use tonic::codegen::http::{HeaderMap, Response};

use crate::local_server::finish;

/// A gRPC frame with a `WatchResponse` that has only `created` set.
const CREATED: &[u8] = &[0, 0, 0, 0, 2, 0x18, 1];
/// A gRPC frame with a `WatchResponse` that has one event at revision 5.
const EVENT: &[u8] = &[0, 0, 0, 0, 6, 0x5a, 4, 0x12, 2, 0x18, 5];

fn client_of(address: String, streams: bool) -> Client {
    let options = ConnectOptions {
        streams,
        writes: Writes::ToEndpoints,
        call_deadline: Duration::from_secs(30),
        ..ConnectOptions::default()
    };
    Client::lazy([address], options).unwrap()
}

/// Serves one connection. `script` returns the body for a path, and its `grpc-status` unless the trailers are missing.
async fn serve(mut script: impl FnMut(&str) -> (Vec<u8>, Option<u16>) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let mut requests = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let (body, status) = script(request.uri().path());
            let head = Response::builder().header("content-type", "application/grpc").body(());
            let mut stream = respond.send_response(head.unwrap(), false).unwrap();
            stream.send_data(Bytes::from(body), status.is_none()).unwrap();
            if let Some(status) = status {
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", status.into());
                stream.send_trailers(trailers).unwrap();
            }
            requests.push(request);
        }
    });
    address
}

#[tokio::test]
async fn watch_resumes_if_its_stream_ends_without_a_status() {
    let mut events = [&[][..], EVENT].into_iter();
    let address = serve(move |_| ([CREATED, events.next().unwrap_or_default()].concat(), None)).await;
    let mut watcher = client_of(address, false).watch("k").await.unwrap();
    assert_eq!(finish(watcher.next()).await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test]
async fn put_becomes_unary_if_the_trailers_refuse_the_stream() {
    let script = |path: &str| match path {
        "/etcdserverpb.KV/Put" => (vec![0; 5], Some(0)),
        _ => (Vec::new(), Some(tonic::Code::Unimplemented as u16)),
    };
    client_of(serve(script).await, true).put("k", "v").await.unwrap();
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn cache_reaches_a_foreign_revision_through_etcds_proxy() {
    let (cluster, port) = (Cluster::start(Kind::Dipper, 1, &[]), Port::reserve());
    let mut proxy = Command::new(programs::etcd_37());
    proxy.args(["grpc-proxy", "start", "--endpoints", cluster.address(0)]);
    proxy.args([
        "--listen-addr",
        &port.address(),
        "--advertise-client-url",
        &port.address(),
    ]);
    let _proxy = KillOnDrop(
        proxy
            .current_dir(cluster.directory())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let client = client_of(port.address(), false);
    client.get("is up").await.unwrap();
    let cache = client
        .with_deadline(Duration::from_secs(3))
        .cache("own/")
        .await
        .unwrap();
    let header = client.put("foreign", "v").await.unwrap().header.unwrap();
    finish(cache.wait_for(header.revision)).await;
}
