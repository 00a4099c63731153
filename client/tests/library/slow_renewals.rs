//! Tests lease renewal against a mock server whose responses are slow.

use std::{pin::Pin, time::Duration};

use dipper_client::{Client, KeepAliveState, etcdserverpb as pb};
use futures_util::{Stream, StreamExt};
use proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use tokio::{net::TcpListener, task::JoinSet, time::Instant};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming, transport::Server};

/// The mock server's response delay. It is longer than the client's initial response timeout.
const DELAY: Duration = Duration::from_secs(2);

/// A mock Lease service that responds to each renewal after [`DELAY`], and reports the lease ID as the TTL.
struct SlowLeases;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Lease for SlowLeases {
    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        requests: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Reply<Self::LeaseKeepAliveStream> {
        let responses = requests.into_inner().then(|request| async {
            let id = request?.id;
            tokio::time::sleep(DELAY).await;
            Ok(pb::LeaseKeepAliveResponse {
                header: None,
                id,
                ttl: id,
            })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_grant(&self, _: Request<pb::LeaseGrantRequest>) -> Reply<pb::LeaseGrantResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn lease_revoke(&self, _: Request<pb::LeaseRevokeRequest>) -> Reply<pb::LeaseRevokeResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn lease_time_to_live(&self, _: Request<pb::LeaseTimeToLiveRequest>) -> Reply<pb::LeaseTimeToLiveResponse> {
        Err(Status::unimplemented("mock"))
    }

    async fn lease_leases(&self, _: Request<pb::LeaseLeasesRequest>) -> Reply<pb::LeaseLeasesResponse> {
        Err(Status::unimplemented("mock"))
    }
}

/// Starts a mock server and returns a client for it. Dropping the returned `JoinSet` stops the server.
async fn connect() -> (Client, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let router = Server::builder().add_service(LeaseServer::new(SlowLeases));
    let mut server = JoinSet::new();
    server.spawn(async move {
        router
            .serve_with_incoming(TcpListenerStream::new(listener))
            .await
            .unwrap();
    });
    let options = dipper_client::ConnectOptions {
        call_deadline: Duration::from_secs(30),
        ..Default::default()
    };
    (Client::lazy([endpoint], options).unwrap(), server)
}

#[tokio::test]
async fn keep_alive_succeeds_when_server_responds_slowly() {
    let (client, _server) = connect().await;
    let mut keep_alive = client.lease_keep_alive(60);
    let (once, state) = tokio::join!(client.lease_keep_alive_once(60), keep_alive.changed());
    assert_eq!(once.unwrap().ttl, 60);
    assert!(matches!(state, Some(KeepAliveState::Alive(_))), "{state:?}");
}

#[tokio::test]
async fn keep_alive_counts_ttl_from_when_the_request_was_sent() {
    let (client, _server) = connect().await;
    // The TTL is 3 s. The second response arrives 2 s after the first response but 4 s after the first request, so the
    // client must report the lease as lost.
    let mut keep_alive = client.lease_keep_alive(3);
    let deadline = Instant::now() + Duration::from_secs(20);
    while !matches!(keep_alive.changed().await, Some(KeepAliveState::Lost(_))) {
        assert!(
            Instant::now() < deadline,
            "the holder trusts a lease that may have expired"
        );
    }
}
