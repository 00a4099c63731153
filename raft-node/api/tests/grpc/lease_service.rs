//! The Lease service from a client's point of view. The fake's leases never expire.

use crate::fake::{Served, refusal, row};
use proto::{
    Error,
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        kv_client::KvClient, lease_client::LeaseClient,
    },
};
use std::sync::atomic::Ordering;
use testkit::request::{self, PutExt};
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread")]
async fn lease_can_be_granted_queried_and_revoked() {
    let served = Served::start();
    let mut lease = LeaseClient::new(served.channel.clone());
    let mut kv = KvClient::new(served.channel.clone());
    // Generated lease IDs must not collide with IDs that clients chose.
    let given = lease
        .lease_grant(LeaseGrantRequest { ttl: 30, id: 100 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((given.id, given.ttl, given.header.unwrap().revision), (100, 30, 1));
    let drawn = lease
        .lease_grant(LeaseGrantRequest { ttl: -5, id: 0 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((drawn.id, drawn.ttl), (101, 2));
    assert_eq!(
        refusal(lease.lease_grant(LeaseGrantRequest { ttl: 9, id: 100 }).await),
        row(&Error::LeaseExist)
    );
    let forever = LeaseGrantRequest {
        ttl: 9_000_000_001,
        id: 0,
    };
    assert_eq!(refusal(lease.lease_grant(forever).await), row(&Error::LeaseTTLTooLarge));

    for key in ["b", "a"] {
        kv.put(request::put(key, "").lease(100)).await.unwrap();
    }
    let ttl_request = |id, keys| LeaseTimeToLiveRequest { id, keys };
    let left = lease
        .lease_time_to_live(ttl_request(100, true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((left.id, left.ttl, left.granted_ttl), (100, 30, 30));
    assert_eq!(left.keys, ["a", "b"]);
    assert!(
        lease
            .lease_time_to_live(ttl_request(100, false))
            .await
            .unwrap()
            .into_inner()
            .keys
            .is_empty()
    );
    let unknown = lease
        .lease_time_to_live(ttl_request(7, true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((unknown.id, unknown.ttl, unknown.granted_ttl), (7, -1, 0));

    let ids: Vec<i64> = lease
        .lease_leases(LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner()
        .leases
        .iter()
        .map(|l| l.id)
        .collect();
    assert_eq!(ids, [100, 101]);
    let revoked = lease
        .lease_revoke(LeaseRevokeRequest { id: 100 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(revoked.header.unwrap().revision, 4);
    assert_eq!(
        refusal(lease.lease_revoke(LeaseRevokeRequest { id: 100 }).await),
        row(&Error::LeaseNotFound)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_responses_are_ordered_and_end_on_shutdown() {
    let served = Served::start();
    let mut lease = LeaseClient::new(served.channel.clone());
    for id in [1, 2] {
        lease.lease_grant(LeaseGrantRequest { ttl: 10 * id, id }).await.unwrap();
    }
    let (send, receive) = tokio::sync::mpsc::channel(16);
    for id in [1, 9, 2, 1] {
        send.send(LeaseKeepAliveRequest { id }).await.unwrap();
    }
    let requests = tokio_stream::wrappers::ReceiverStream::new(receive);
    let mut answers = lease
        .lease_keep_alive(Request::new(requests))
        .await
        .unwrap()
        .into_inner();
    for (id, ttl) in [(1, 10), (9, 0), (2, 20), (1, 10)] {
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), (id, ttl));
        assert!(answer.header.unwrap().raft_term > 0);
    }
    served.fake.lifecycle.close();
    let status = answers.message().await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, Error::Stopped.text())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_keep_alives_are_batched() {
    const REQUESTS: usize = 100;
    let served = Served::start();
    let mut lease = LeaseClient::new(served.channel.clone());
    lease.lease_grant(LeaseGrantRequest { ttl: 10, id: 1 }).await.unwrap();
    let (send, receive) = tokio::sync::mpsc::channel(REQUESTS);
    let requests = tokio_stream::wrappers::ReceiverStream::new(receive);
    // Block the first batch until all other requests have reached the member.
    let hangs = served.fake.renewing.lock().await;
    send.send(LeaseKeepAliveRequest { id: 1 }).await.unwrap();
    let mut answers = lease
        .lease_keep_alive(Request::new(requests))
        .await
        .unwrap()
        .into_inner();
    let first = tokio::spawn(async move {
        let answer = answers.message().await.unwrap().unwrap();
        (answer, answers)
    });
    while served.fake.renewals.load(Ordering::SeqCst) == 0 {
        tokio::task::yield_now().await;
    }
    for _ in 1..REQUESTS {
        send.send(LeaseKeepAliveRequest { id: 1 }).await.unwrap();
    }
    while send.capacity() < REQUESTS {
        tokio::task::yield_now().await;
    }
    // This call follows the keep-alive requests on the same connection, so its response proves that they have arrived.
    lease.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    drop(hangs);
    let (_, mut answers) = first.await.unwrap();
    for _ in 1..REQUESTS {
        assert_eq!(answers.message().await.unwrap().unwrap().ttl, 10);
    }
    let rounds = served.fake.renewals.load(Ordering::SeqCst);
    assert!(rounds < 5, "{rounds} rounds for {REQUESTS} requests");
}
