//! Tests how a member of a drained zone moves its clients away.

use crate::fake::{Fake, OTHER, OWN, Served, lifecycle, limits, refusal, row};
use api::tls::{Acceptor, Listener};
use proto::{
    Error,
    etcdserverpb::{
        LeaseKeepAliveRequest, StatusRequest, WatchResponse, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
    node::{Member, Membership},
    operations::{OperationsRequest, operations_client::OperationsClient},
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use std::{os::unix::net::UnixListener, sync::Arc, time::Duration};
use testkit::request::{self, get, put};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    time::{sleep, timeout},
};
use tokio_stream::StreamExt as _;
use tonic::{Streaming, transport::Channel};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

pub const SOON: Duration = Duration::from_secs(30);

/// Drains `zones`. The member under test is in zone `a`, and the other member in zone `b`.
pub fn set_drained(fake: &Fake, zones: &[&str]) {
    let member = |id, zone: &str| Member {
        id,
        zone: zone.to_owned(),
        ..Member::default()
    };
    fake.members.send_replace(Arc::new(Membership {
        members: vec![member(OWN, "a"), member(OTHER, "b")],
        drained_zones: zones.iter().map(|zone| (*zone).to_owned()).collect(),
        ..Membership::default()
    }));
}

/// Starts a member whose drain delay outlasts the test.
pub fn start_with_long_delay(drained: &[&str], sockets: Vec<Listener<UnixListener>>) -> Served {
    let mut fake = Fake::new(limits(), 1 << 20);
    fake.lifecycle = lifecycle(Duration::from_hours(1));
    set_drained(&fake, drained);
    Served::serve(fake, Acceptor::default(), sockets)
}

pub async fn until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(SOON, poll).await.unwrap();
}

/// Starts the HTTP/2 handshake as grpc-go does, without a request.
async fn handshake<S: AsyncWrite + Unpin>(mut stream: S) -> S {
    let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface_and_settings).await.unwrap();
    stream
}

pub async fn connect(served: &Served) -> TcpStream {
    handshake(TcpStream::connect(served.address).await.unwrap()).await
}

pub async fn gets_settings(stream: &mut (impl AsyncRead + Unpin), within: Duration) -> bool {
    let mut header = [0; 9];
    let read = timeout(within, stream.read_exact(&mut header)).await;
    read.map(Result::unwrap).is_ok() && header[3] == 4
}

async fn watch(channel: Channel) -> Streaming<WatchResponse> {
    let create = request::create_watch(request::watch("k"));
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn during_the_delay_clients_are_warned_and_served() {
    let served = start_with_long_delay(&[], Vec::new());
    let mut kv = KvClient::new(served.dipper_client_channel());
    let mut health = HealthClient::new(served.channel.clone());
    let mut updates = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut events = watch(served.channel.clone()).await;
    for (zones, status) in [
        (&["b"][..], ServingStatus::Serving),
        (&["a"], ServingStatus::NotServing),
        // Clients stay if all voters are drained.
        (&["a", "b"], ServingStatus::Serving),
        (&["a"], ServingStatus::NotServing),
        (&[], ServingStatus::Serving),
    ] {
        set_drained(&served.fake, zones);
        while timeout(SOON, updates.message()).await.unwrap().unwrap().unwrap().status != status as i32 {}
        let response = kv.put(put("k", "v")).await.unwrap();
        let is_marked = response.metadata().contains_key("dipper-drained");
        assert_eq!(is_marked, status == ServingStatus::NotServing, "{zones:?}");
        assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
        assert!(gets_settings(&mut connect(&served).await, SOON).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_is_not_complete_during_the_delay() {
    let served = start_with_long_delay(&[], Vec::new());
    set_drained(&served.fake, &["a"]);
    until(|| served.fake.lifecycle.is_drained()).await;
    assert_eq!(served.fake.lifecycle.clients_remaining(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_ends_streams_and_lets_requests_finish() {
    let served = Served::start();
    let channel = || served.channel.clone();
    let mut events = watch(channel()).await;
    let renewals = tokio_stream::pending::<LeaseKeepAliveRequest>();
    let mut renewals = LeaseClient::new(channel()).lease_keep_alive(renewals).await.unwrap();
    let election = LeaderRequest { name: "e".into() };
    let mut leaders = ElectionClient::new(channel()).observe(election).await.unwrap();
    let (requests, unsent) = tokio::sync::mpsc::channel::<OperationsRequest>(1);
    let unsent = tokio_stream::wrappers::ReceiverStream::new(unsent);
    let mut operations = OperationsClient::new(channel()).stream(unsent).await.unwrap();
    let mut kv = KvClient::new(served.another_channel());
    kv.range(get("k")).await.unwrap();
    assert_eq!(served.fake.lifecycle.clients_remaining(), 2);

    set_drained(&served.fake, &["a"]);
    let ends = async {
        assert_eq!(refusal(events.message().await), row(&Error::Stopped));
        assert_eq!(refusal(renewals.get_mut().message().await), row(&Error::Stopped));
        assert_eq!(refusal(leaders.get_mut().message().await), row(&Error::Stopped));
        assert!(operations.get_mut().message().await.unwrap().unwrap().closing);
    };
    timeout(SOON, ends).await.unwrap();
    // The idle connection closes. The other one stays until the client has ended its last call.
    until(|| served.fake.lifecycle.clients_remaining() == 1).await;
    drop(requests);
    assert_eq!(operations.get_mut().message().await.unwrap(), None);
    drop((events, renewals, leaders, operations));
    until(|| served.fake.lifecycle.clients_remaining() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_starts_drained_delays_the_handshake_except_on_unix_sockets() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let socket = Listener {
        socket: UnixListener::bind(&path).unwrap(),
        acceptor: Acceptor::default(),
    };
    let mut served = start_with_long_delay(&["a"], vec![socket]);
    let mut local = handshake(UnixStream::connect(&path).await.unwrap()).await;
    assert!(gets_settings(&mut local, SOON).await);
    let began = std::time::Instant::now();
    let mut held = connect(&served).await;
    assert!(gets_settings(&mut held, SOON).await);
    // gRPC's `pick_first` tries the next address after 250 ms.
    assert!(began.elapsed() > Duration::from_millis(250));
    drop((held, local));
    served.stop(SOON);
}

#[tokio::test(flavor = "multi_thread")]
async fn held_connection_is_released_on_close_and_does_not_delay_shutdown() {
    let mut served = start_with_long_delay(&["a"], Vec::new());
    let traffic = Arc::clone(served.handle.as_ref().unwrap().traffic());
    let (closed, _open) = (connect(&served).await, connect(&served).await);
    until(|| traffic.connections() == 2).await;
    drop(closed);
    until(|| traffic.connections() == 1).await;
    let began = std::time::Instant::now();
    served.stop(SOON);
    assert!(began.elapsed() < SOON);
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_reach_a_drained_member_and_are_not_counted() {
    let served = start_with_long_delay(&["a"], Vec::new());
    let mut maintenance = MaintenanceClient::new(served.channel.clone());
    timeout(SOON, maintenance.status(StatusRequest {}))
        .await
        .unwrap()
        .unwrap();
    until(|| served.fake.lifecycle.clients_remaining() == 0).await;

    // `dipper-client` waits for the response to a PING before it sends a request.
    let mut pinging = connect(&served).await;
    pinging.write_all(b"\0\0\x08\x06\0\0\0\0\0pingping").await.unwrap();
    assert!(gets_settings(&mut pinging, SOON).await);

    let mut stream = TcpStream::connect(served.address).await.unwrap();
    stream
        .write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let mut response = String::new();
    timeout(SOON, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.contains("Connection: close"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_without_another_endpoint_keeps_its_streams() {
    let served = start_with_long_delay(&["a"], Vec::new());
    let mut events = watch(served.channel.clone()).await;
    let mut idle = KvClient::new(served.another_channel());
    idle.range(get("k")).await.unwrap();
    // The drain stops waiting for the idle connection.
    until(|| served.fake.lifecycle.clients_remaining() == 1).await;
    idle.put(put("k", "v")).await.unwrap();
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
}
