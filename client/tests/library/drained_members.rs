//! Tests how the client leaves a drained member. An HTTP/2 proxy in front of a real member sends the signals of a
//! drain, and counts the streams that stay open.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dipper_client::{Client, ConnectOptions, KeepAliveState, Writes};
use h2::{RecvStream, SendStream, client::SendRequest, server::SendResponse};
use testkit::{Cluster, ports::Port};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
    task::JoinSet,
    time::timeout,
};
use tonic::codegen::http::{HeaderValue, Request, Response};

use crate::{
    auto_sync::wait_for,
    routing::{STABLE, reader, unhedged, writer},
    sites::Sites,
};

#[derive(Default)]
struct Drain {
    is_on: AtomicBool,
    go_away: Notify,
    /// Number of watch and keep-alive streams that the client has not ended.
    streams: AtomicUsize,
}

/// Starts a proxy to `target`. Dropping the `JoinSet` stops it.
async fn proxy(target: &str) -> (String, Arc<Drain>, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (target, drain, mut task) = (target.to_owned(), Arc::<Drain>::default(), JoinSet::new());
    let shared = Arc::clone(&drain);
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&target).await.unwrap();
            client.set_nodelay(true).and(server.set_nodelay(true)).unwrap();
            connections.spawn(serve(client, server, Arc::clone(&shared)));
        }
    });
    (url, drain, task)
}

async fn serve(client: TcpStream, server: TcpStream, drain: Arc<Drain>) -> Option<()> {
    let (sender, upstream) = h2::client::handshake(server).await.ok()?;
    let (mut downstream, mut tasks) = (h2::server::handshake(client).await.ok()?, JoinSet::new());
    tasks.spawn(async move { upstream.await.ok() });
    loop {
        tokio::select! {
            call = downstream.accept() => {
                let (request, respond) = call?.ok()?;
                tasks.spawn(forward(request, respond, sender.clone(), Arc::clone(&drain)));
            }
            () = drain.go_away.notified() => downstream.graceful_shutdown(),
        }
    }
}

async fn forward(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    sender: SendRequest<Bytes>,
    drain: Arc<Drain>,
) -> Option<()> {
    let (head, body) = request.into_parts();
    let is_stream = usize::from(
        ["/Watch", "/LeaseKeepAlive"]
            .iter()
            .any(|name| head.uri.path().ends_with(name)),
    );
    let mut sender = sender.ready().await.ok()?;
    let (response, to) = sender.send_request(Request::from_parts(head, ()), false).ok()?;
    let up = async {
        drain.streams.fetch_add(is_stream, Relaxed);
        copy(body, to).await;
        drain.streams.fetch_sub(is_stream, Relaxed);
    };
    let down = async {
        let (mut head, body) = response.await.ok()?.into_parts();
        if drain.is_on.load(Relaxed) {
            head.headers.insert("dipper-drained", HeaderValue::from_static("true"));
        }
        let to = respond.send_response(Response::from_parts(head, ()), false).ok()?;
        copy(body, to).await
    };
    tokio::join!(up, down).1
}

async fn copy(mut from: RecvStream, mut to: SendStream<Bytes>) -> Option<()> {
    while let Some(data) = poll_fn(|cx| from.poll_data(cx)).await {
        let data = data.ok()?;
        from.flow_control().release_capacity(data.len()).ok()?;
        to.send_data(data, false).ok()?;
    }
    match from.trailers().await.ok()? {
        Some(trailers) => to.send_trailers(trailers).ok(),
        None => to.send_data(Bytes::new(), true).ok(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_leaves_a_drained_member_and_returns_after_the_undrain() {
    let sites = Sites::start(3, STABLE);
    let [leader, near, _] = sites.leader_first();
    let near_id = sites.id(near).await;
    sites.links[leader].set_round_trip_ms(200);
    for (writes, streams) in [(Writes::ToEndpoints, false), (Writes::ToLeader, true)] {
        let (url, drain, _proxy) = proxy(sites.cluster.address(near)).await;
        let options = ConnectOptions {
            writes,
            streams,
            ..unhedged()
        };
        let client = Client::connect([url, sites.links[leader].url()], options);
        let client = client.await.unwrap();
        let mut watcher = client.watch("k").await.unwrap();
        let mut keep_alive = client.lease_keep_alive(client.lease_grant(10).await.unwrap().id);
        keep_alive.changed().await.unwrap();
        assert_eq!(reader(&client).await, near_id);
        assert!(drain.streams.load(Relaxed) >= if streams { 1 } else { 2 });

        drain.is_on.store(true, Relaxed);
        // The proxy marks only the headers of new calls, not the messages of an open operation stream.
        client.status().await.unwrap();
        assert_ne!(reader(&client).await, near_id);
        let written = client.put("k", "v").await.unwrap().header.unwrap();
        assert_ne!(written.member_id, near_id);
        wait_for("the streams to move", async || drain.streams.load(Relaxed) == 0).await;
        let batch = watcher.next().await.unwrap().unwrap();
        assert_eq!(batch.events[0].kv.as_ref().unwrap().mod_revision, written.revision);
        for _ in 0..2 {
            let state = keep_alive.changed().await;
            assert!(matches!(state, Some(KeepAliveState::Alive(_))), "{state:?}");
        }

        drain.is_on.store(false, Relaxed);
        wait_for("reads to return", async || reader(&client).await == near_id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_member_is_used_if_no_other_is_reachable_even_after_its_goaway() {
    let (sites, dead) = (Sites::start(1, &[]), Port::reserve());
    for streams in [false, true] {
        let (url, drain, _proxy) = proxy(sites.cluster.address(0)).await;
        drain.is_on.store(true, Relaxed);
        let client = Client::lazy([url, dead.url()], ConnectOptions { streams, ..unhedged() }).unwrap();
        // The watch keeps the connection open after the GOAWAY.
        let mut watcher = client.watch("k").await.unwrap();
        for _ in 0..5 {
            writer(&client).await;
            reader(&client).await;
            let batch = timeout(Duration::from_mins(1), watcher.next()).await.unwrap();
            assert_eq!(batch.unwrap().unwrap().events.len(), 1);
            drain.go_away.notify_waiters();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_uses_only_its_operation_stream_leaves_a_drained_member() {
    // The member closes the stream only after its drain delay.
    let mut cluster = Cluster::prepare_dipper(3, &["--drain-delay=1m"]);
    for i in 0..3 {
        cluster.member_mut(i).arguments.push(format!("--zone=z{i}"));
    }
    cluster.start_all();
    let urls = [0, 1, 2].map(|i| cluster.client_url(i));
    let options = ConnectOptions {
        streams: true,
        ..unhedged()
    };
    let client = Client::connect(urls, options).await.unwrap();
    let used_id = reader(&client).await;
    let used = (0..3).find(|i| cluster.member_id(*i) == used_id).unwrap();

    let operator = Client::connect(urls, unhedged()).await.unwrap();
    let zone = format!("z{used}");
    wait_for("the drain", async || operator.zone_drain(&zone).await.is_ok()).await;
    let is_unready = async || cluster.http(used, "/readyz").unwrap().0 == 503;
    wait_for("the member to be unready", is_unready).await;
    reader(&client).await;
    assert_ne!(reader(&client).await, used_id);
}
