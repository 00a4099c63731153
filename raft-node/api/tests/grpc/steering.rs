//! Tests how stock clients are steered away from a member. A raw HTTP/2 client plays each library's part.

use std::{
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use api::{
    lifecycle::Link,
    limits::{RENEWALS_MOVE_AFTER, URGENT_STREAMS_MOVE_AFTER, WATCHES_MOVE_AFTER},
    member::Member as _,
};
use bytes::{BufMut as _, Bytes};
use h2::{Reason, client::SendRequest};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, StatusRequest};
use proto::v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient};
use testkit::request::{self, RangeExt, get, put};
use tokio::{
    net::TcpStream,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{Code, Status, codegen::http};

use crate::{
    drain::{SOON, connect, gets_settings, set_drained, start_with_long_delay, until},
    fake::{OTHER, Served},
};

const GO: &str = "grpc-go/1.82.1";
/// It sends no `client-api-version`.
const GRPC_PROXY: &str = "grpc-go/1.80.0";
const JAVA: &str = "grpc-java-netty/1.82.0";
const NODE: &str = "grpc-node-js/1.14.7";
const PYTHON: &str = "grpc-python/1.86.1 grpc-c/59.0.0 (linux; chttp2)";
/// It has several endpoints, and so requires a leader.
const DIPPER: &str = "dipper-client/0.4.0";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

#[derive(Debug, PartialEq)]
enum Outcome {
    Served,
    Refused,
    Reset,
}

struct Client {
    agent: &'static str,
    sender: SendRequest<Bytes>,
    connection: JoinHandle<()>,
    deadline: Instant,
}

impl Client {
    /// Connects, and waits for the server's SETTINGS as gRPC does.
    async fn connect(served: &Served, agent: &'static str) -> Self {
        let stream = TcpStream::connect(served.address).await.unwrap();
        let mut builder = h2::client::Builder::new();
        let handshake = builder.initial_max_send_streams(0).handshake(stream);
        let (sender, connection) = handshake.await.unwrap();
        let connection = tokio::spawn(async { drop(connection.await) });
        until(|| sender.current_max_send_streams() > 0).await;
        Self {
            agent,
            sender,
            connection,
            deadline: Instant::now() + SOON,
        }
    }

    /// Connects without waiting for the server's SETTINGS.
    async fn connect_as_proxy(served: &Served, agent: &'static str) -> Self {
        let stream = TcpStream::connect(served.address).await.unwrap();
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        Self {
            agent,
            sender,
            connection: tokio::spawn(async { drop(connection.await) }),
            deadline: Instant::now() + SOON,
        }
    }

    async fn open(&self, path: &str, message: &impl Message) -> Result<http::Response<h2::RecvStream>, h2::Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let mut request = http::Request::post(format!("http://member{path}"))
            .header("content-type", "application/grpc")
            .header("user-agent", self.agent)
            .header("hasleader", (self.agent == DIPPER).to_string())
            .header("grpc-timeout", format!("{}m", left.as_millis()));
        if self.agent != GRPC_PROXY {
            request = request.header("client-api-version", "3.7");
        }
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut body) = sender.send_request(request.body(()).unwrap(), false)?;
        let mut bytes = vec![0];
        bytes.put_u32(message.encoded_len() as u32);
        message.encode(&mut bytes).unwrap();
        // An idle keep-alive stream has no message, and stays open.
        if !(path.ends_with("LeaseKeepAlive") && message.encoded_len() == 0) {
            body.send_data(bytes.into(), true)?;
        }
        response.await
    }

    async fn call(&self, path: &str, message: &impl Message) -> Outcome {
        let status = match self.open(path, message).await {
            Ok(response) => Status::from_header_map(response.headers()),
            Err(error) if error.reason() == Some(Reason::REFUSED_STREAM) => return Outcome::Reset,
            Err(error) => panic!("{error}"),
        };
        match status {
            None => Outcome::Served,
            Some(status) => {
                assert_eq!(status.code(), Code::Unavailable);
                // The Go client retries a write only after this text.
                assert_eq!(status.message() == "there is no connection available", self.agent == GO);
                Outcome::Refused
            }
        }
    }

    async fn closed(self) {
        timeout(SOON, self.connection).await.unwrap().unwrap();
    }
}

async fn set_link(served: &Served, link: Link) {
    let fake = &served.fake;
    fake.is_cut_off.store(link == Link::CutOff, SeqCst);
    fake.lags.store(link == Link::CatchingUp, SeqCst);
    let has_leader = matches!(link, Link::Serving | Link::CatchingUp);
    fake.leader.send_replace(if has_leader { OTHER } else { 0 });
    until(|| fake.lifecycle.link() == link).await;
}

/// Starts a member that has lost its leader, and then found one that it cannot keep up with.
async fn catching_up() -> Served {
    let served = Served::start();
    set_link(&served, Link::CutOff).await;
    set_link(&served, Link::CatchingUp).await;
    served
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_is_catching_up_refuses_writes_without_executing_them() {
    let served = catching_up().await;
    for (agent, outcome) in [
        (GO, Outcome::Refused),
        (JAVA, Outcome::Reset),
        (GRPC_PROXY, Outcome::Reset),
    ] {
        let client = Client::connect(&served, agent).await;
        let local = get("k").serializable();
        assert_eq!(client.call(RANGE, &local).await, Outcome::Served);
        let status = client.call("/etcdserverpb.Maintenance/Status", &StatusRequest {});
        assert_eq!(status.await, Outcome::Served);
        assert_eq!(client.call(PUT, &put("k", "v")).await, outcome, "{agent}");
        if outcome == Outcome::Reset {
            client.closed().await;
        }
    }
    assert_eq!(served.fake.view().revision(), 1);

    // gRPC's C core retries no refusal.
    let python = Client::connect(&served, PYTHON).await;
    assert_eq!(python.call(PUT, &put("k", "v")).await, Outcome::Served);
    python.closed().await;
    // Node's `etcd3` might stop using its only host, which is merely slow.
    let node = Client::connect(&served, NODE).await;
    assert_eq!(node.call(PUT, &put("k", "v")).await, Outcome::Served);

    set_link(&served, Link::Serving).await;
    let client = Client::connect(&served, GO).await;
    assert_eq!(client.call(PUT, &put("k", "v")).await, Outcome::Served);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_falls_behind_sends_clients_away_until_it_keeps_up() {
    let served = Served::start();
    set_link(&served, Link::Serving).await;
    let python = Client::connect(&served, PYTHON).await;
    assert_eq!(python.call(PUT, &put("k", "v")).await, Outcome::Served);
    for (link, outcome) in [(Link::CatchingUp, Outcome::Refused), (Link::Serving, Outcome::Served)] {
        served.fake.is_behind.store(link == Link::CatchingUp, SeqCst);
        served.fake.leader.send_replace(OTHER);
        until(|| served.fake.lifecycle.link() == link).await;
        for agent in [GO, DIPPER] {
            let client = Client::connect(&served, agent).await;
            assert_eq!(client.call(PUT, &put("k", "v")).await, outcome, "{agent}");
        }
    }
    python.closed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_write_fails_early_only_if_it_was_not_executed() {
    let served = Served::start();
    let time = Duration::from_millis(900);
    served.fake.writes_hang.store(true, SeqCst);
    for (link, wait, text) in [
        (Link::Serving, time, "timed out"),
        (Link::CutOff, time / 2, "try another"),
    ] {
        set_link(&served, link).await;
        let mut node = Client::connect(&served, NODE).await;
        let began = Instant::now();
        node.deadline = began + time;
        let response = node.open(PUT, &put("k", "v")).await.unwrap();
        testkit::text::assert_contains(Status::from_header_map(response.headers()).unwrap().message(), text);
        assert!(began.elapsed() >= wait, "{link:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_ends_when_its_renewal_stalls_on_a_member_that_is_catching_up() {
    let served = catching_up().await;
    let _stall = served.fake.renewing.lock().await;
    let client = Client::connect(&served, GO).await;
    let began = Instant::now();
    let response = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &LeaseKeepAliveRequest { id: 1 });
    let mut responses = response.await.unwrap().into_body();
    let trailers = timeout(SOON, responses.trailers()).await.unwrap().unwrap().unwrap();
    assert_eq!(Status::from_header_map(&trailers).unwrap().code(), Code::Unavailable);
    assert!(began.elapsed() >= RENEWALS_MOVE_AFTER);

    // After a reset, gRPC tries another member without a pause.
    set_link(&served, Link::CutOff).await;
    let client = Client::connect(&served, GO).await;
    let reopened = client.call("/etcdserverpb.Lease/LeaseKeepAlive", &LeaseKeepAliveRequest { id: 1 });
    assert_eq!(reopened.await, Outcome::Reset);
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_of_node_moves_before_its_next_renewal() {
    let served = catching_up().await;
    let client = Client::connect(&served, NODE).await;
    let response = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &());
    let mut responses = response.await.unwrap().into_body();
    let trailers = timeout(SOON, responses.trailers()).await.unwrap().unwrap().unwrap();
    assert_eq!(
        Status::from_header_map(&trailers).unwrap().code(),
        Code::FailedPrecondition
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_lag_ends_a_stream_only_if_it_lags_again() {
    let stream_ends = async |lags_again: bool| {
        let served = Served::start();
        set_link(&served, Link::Serving).await;
        let client = Client::connect(&served, NODE).await;
        let response = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &());
        let mut responses = response.await.unwrap().into_body();
        served.fake.is_behind.store(true, SeqCst);
        served.fake.is_recovering.store(true, SeqCst);
        served.fake.leader.send_replace(OTHER);
        until(|| served.fake.lifecycle.link() == Link::CatchingUp).await;
        let margin = Duration::from_millis(500);
        let early_end = timeout(URGENT_STREAMS_MOVE_AFTER + margin, responses.trailers());
        assert!(early_end.await.is_err());

        served.fake.is_behind.store(lags_again, SeqCst);
        served.fake.is_recovering.store(false, SeqCst);
        let wait = if lags_again { SOON } else { margin };
        timeout(wait, responses.trailers()).await.is_ok()
    };
    assert_eq!(tokio::join!(stream_ends(true), stream_ends(false)), (true, false));
}

/// nginx forwards its client's user agent, and takes a reset as a reason to avoid the member for 10 s.
#[tokio::test(flavor = "multi_thread")]
async fn stream_of_a_proxy_is_never_reset() {
    let served = catching_up().await;
    let proxy = Client::connect_as_proxy(&served, JAVA).await;
    assert_eq!(proxy.call(PUT, &put("k", "v")).await, Outcome::Served);
}

/// A proxy sends the requests of all its clients over one connection.
#[tokio::test(flavor = "multi_thread")]
async fn each_request_on_a_shared_connection_is_treated_as_its_own_library_needs() {
    for first in [NODE, GO, PYTHON] {
        let served = catching_up().await;
        let mut proxy = Client::connect_as_proxy(&served, first).await;
        assert_eq!(proxy.call(RANGE, &get("k").serializable()).await, Outcome::Served);
        for (agent, outcome) in [(GO, Outcome::Refused), (PYTHON, Outcome::Served)] {
            proxy.agent = agent;
            assert_eq!(proxy.call(PUT, &put("k", "v")).await, outcome, "{agent} after {first}");
        }

        set_link(&served, Link::Serving).await;
        let mut proxy = Client::connect_as_proxy(&served, first).await;
        assert_eq!(proxy.call(PUT, &put("k", "v")).await, Outcome::Served);
        let mut streams = Vec::new();
        for (agent, code) in [
            (GO, Code::Unavailable),
            (NODE, Code::FailedPrecondition),
            (PYTHON, Code::Unavailable),
        ] {
            proxy.agent = agent;
            let response = proxy.open("/etcdserverpb.Lease/LeaseKeepAlive", &()).await;
            streams.push((agent, code, response.unwrap().into_body()));
        }
        served.fake.lifecycle.close();
        for (agent, code, mut responses) in streams {
            let trailers = timeout(SOON, responses.trailers()).await.unwrap().unwrap().unwrap();
            let status = Status::from_header_map(&trailers).unwrap();
            assert_eq!(status.code(), code, "{agent} after {first}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_returns_is_admitted() {
    let served = catching_up().await;
    for agent in [GO, NODE, JAVA] {
        let deadline = Instant::now() + SOON;
        let attempt = async || {
            let client = Client::connect(&served, agent).await;
            Client { deadline, ..client }.call(PUT, &put("k", "v")).await
        };
        while attempt().await != Outcome::Served {
            assert!(Instant::now() < deadline, "{agent}");
        }
    }
    assert_eq!(served.fake.view().revision(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn login_that_has_returned_admits_one_stream() {
    let served = Served::start();
    set_link(&served, Link::Serving).await;
    served.fake.is_behind.store(true, SeqCst);
    served.fake.leader.send_replace(OTHER);
    until(|| served.fake.lifecycle.link() == Link::CatchingUp).await;
    let deadline = Instant::now() + SOON;
    let is_refused = async |path: &str| {
        let client = Client::connect(&served, GO).await;
        let response = Client { deadline, ..client }.open(path, &()).await.unwrap();
        Status::from_header_map(response.headers()).is_some_and(|status| status.code() == Code::Unavailable)
    };
    while is_refused("/etcdserverpb.Auth/Authenticate").await {
        assert!(Instant::now() < deadline);
    }
    assert!(!is_refused("/etcdserverpb.Watch/Watch").await);
    assert!(is_refused("/etcdserverpb.Watch/Watch").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_waits_for_an_election_and_is_refused_if_the_member_is_cut_off() {
    let served = Served::start();
    set_link(&served, Link::Serving).await;
    for (end, outcome) in [(Link::Serving, Outcome::Served), (Link::CutOff, Outcome::Refused)] {
        set_link(&served, Link::Electing).await;
        let client = Client::connect(&served, GO).await;
        let request = put("k", "v");
        let end = async {
            sleep(Duration::from_millis(100)).await;
            set_link(&served, end).await;
        };
        assert_eq!(tokio::join!(client.call(PUT, &request), end).0, outcome);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_stays_cut_off_ends_only_the_streams_that_resume() {
    let served = Served::start();
    set_link(&served, Link::Serving).await;
    let mut watches = Vec::new();
    for agent in [GO, JAVA, NODE, PYTHON] {
        let client = Client::connect(&served, agent).await;
        let request = request::create_watch(request::watch("k"));
        let response = client.open("/etcdserverpb.Watch/Watch", &request).await;
        let mut events = response.unwrap().into_body();
        events.data().await.unwrap().unwrap();
        watches.push((client, events));
    }
    let campaign = CampaignRequest {
        name: "e".into(),
        ..CampaignRequest::default()
    };
    ElectionClient::new(served.channel.clone())
        .campaign(campaign)
        .await
        .unwrap();
    let java = Client::connect(&served, JAVA).await;
    let election = LeaderRequest { name: "e".into() };
    let mut leaders = java
        .open("/v3electionpb.Election/Observe", &election)
        .await
        .unwrap()
        .into_body();
    leaders.data().await.unwrap().unwrap();

    // A blip ends no stream, and does not count toward a later fault.
    set_link(&served, Link::CutOff).await;
    sleep(Duration::from_millis(300)).await;
    set_link(&served, Link::Serving).await;
    // A stream sees only the latest state, so the recovery has to last.
    sleep(Duration::from_millis(500)).await;
    let cut_at = Instant::now();
    set_link(&served, Link::CutOff).await;
    let (_python, open) = watches.pop().unwrap();
    for (client, mut events) in watches {
        let response = timeout(WATCHES_MOVE_AFTER + SOON, events.data()).await.unwrap();
        assert!(response.is_none(), "{response:?}");
        assert!(cut_at.elapsed() >= WATCHES_MOVE_AFTER, "{}", client.agent);
        let trailers = timeout(SOON, events.trailers()).await.unwrap().unwrap().unwrap();
        let code = if client.agent == NODE {
            Code::FailedPrecondition
        } else {
            Code::Unavailable
        };
        assert_eq!(Status::from_header_map(&trailers).unwrap().code(), code);
        client.closed().await;
    }
    for mut stream in [open, leaders] {
        assert!(timeout(Duration::from_millis(300), stream.data()).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_member_keeps_serving_a_client_whose_requests_return() {
    let served = start_with_long_delay(&["a"], Vec::new());
    let client = Client::connect(&served, GO).await;
    let began = Instant::now();
    let mut puts = 0;
    let mut refusals = 0;
    while refusals < 3 {
        let request = put("k", puts.to_string());
        if client.call(PUT, &request).await != Outcome::Served {
            refusals += 1;
            // The Go client pauses for this long before a retry.
            sleep(Duration::from_millis(25)).await;
            assert_eq!(client.call(PUT, &request).await, Outcome::Served);
        }
        puts += 1;
        assert!(began.elapsed() < SOON);
        sleep(Duration::from_millis(20)).await;
    }
    assert!(served.fake.lifecycle.clients_remaining() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_member_refuses_nothing_to_a_library_that_retries_rarely() {
    let served = start_with_long_delay(&["a"], Vec::new());
    for agent in [JAVA, NODE] {
        let client = Client::connect(&served, agent).await;
        for key in ["a", "b", "c"] {
            assert_eq!(client.call(PUT, &put(key, "v")).await, Outcome::Served);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_member_parks_a_client_with_another_endpoint_until_it_is_needed() {
    let recalls: [fn(&Served); 2] = [
        |served| set_drained(&served.fake, &[]),
        |served| served.fake.is_reachable.store(false, SeqCst),
    ];
    for recall in recalls {
        let served = start_with_long_delay(&["a"], Vec::new());
        served.fake.is_reachable.store(true, SeqCst);
        let client = Client::connect(&served, GO).await;
        for key in ["a", "b", "c"] {
            assert_eq!(client.call(PUT, &put(key, "v")).await, Outcome::Refused);
        }
        client.closed().await;
        let mut parked = connect(&served).await;
        assert!(!gets_settings(&mut parked, Duration::from_secs(1)).await);
        // Other clients on that host are not parked.
        assert!(gets_settings(&mut connect(&served).await, Duration::from_secs(10)).await);
        until(|| served.fake.lifecycle.clients_remaining() == 0).await;
        recall(&served);
        assert!(gets_settings(&mut parked, Duration::from_secs(10)).await);
    }
}
