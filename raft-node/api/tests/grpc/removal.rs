//! Tests what clients receive from a member between applying its own removal and exiting.

use std::sync::Arc;

use api::{lifecycle::Link, member::Member as _};
use proto::{
    Error,
    cluster::{ZoneListRequest, cluster_client::ClusterClient as ZoneClient},
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest, StatusRequest, WatchRequest,
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
    },
    node::{Command, Reconfigure, command::Op, reconfigure::Change},
};
use testkit::{
    http,
    request::{RangeExt, get, put, with_metadata},
};
use tonic::{Code, transport::Endpoint};

use crate::{
    drain::until,
    fake::{OWN, Served, refusal, row},
};

/// Starts a member that holds the key `k` and has applied its removal. Its lifecycle has not noticed that yet.
async fn removed() -> Served {
    let served = Served::start();
    KvClient::new(served.channel.clone()).put(put("k", "1")).await.unwrap();
    until(|| served.fake.lifecycle.link() == Link::Serving).await;
    let change = Some(Change::Remove(OWN));
    let removal = Command::from(Op::Reconfigure(Reconfigure { change }));
    served.fake.apply(removal).unwrap();
    served
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_refuses_with_unavailable_and_is_no_learner() {
    let served = removed().await;
    let channel = || served.channel.clone();
    let (mut kv, mut leases) = (KvClient::new(channel()), LeaseClient::new(channel()));
    let (members, zones) = (
        MemberListRequest { linearizable: true },
        ZoneListRequest { linearizable: true },
    );
    let unary = [
        refusal(kv.put(put("k", "2")).await),
        refusal(kv.range(get("k")).await),
        refusal(leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await),
        refusal(ClusterClient::new(channel()).member_list(members).await),
        refusal(ZoneClient::new(channel()).zone_list(zones).await),
    ];
    assert_eq!(unary.to_vec(), vec![row(&Error::NoLeader); unary.len()]);

    let watch = tokio_stream::pending::<WatchRequest>();
    let watch = WatchClient::new(channel()).watch(watch).await;
    assert_eq!(refusal(watch), row(&Error::Stopped));
    let renewals = tokio_stream::pending::<LeaseKeepAliveRequest>();
    assert_eq!(refusal(leases.lease_keep_alive(renewals).await), row(&Error::Stopped));

    let local = kv.range(get("k").serializable()).await.unwrap().into_inner();
    assert_eq!(local.kvs[0].value, "1");
    let status = MaintenanceClient::new(channel()).status(StatusRequest {}).await;
    assert!(!status.unwrap().into_inner().is_learner);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_refuses_json_requests_with_503() {
    let served = removed().await;
    let url = format!("http://{}", served.address);
    for path in ["/v3/kv/put", "/v3/kv/range"] {
        let answer = tokio::task::block_in_place(|| http::ask(&url, "POST", path, "", r#"{"key":"aw=="}"#, usize::MAX));
        let body = answer.lines.concat();
        assert_eq!(answer.status, 503, "{path}: {body}");
        assert!(body.contains(Error::NoLeader.text()), "{path}: {body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_makes_the_go_client_retry_a_write_elsewhere() {
    let served = removed().await;
    let endpoint = Endpoint::from_shared(format!("http://{}", served.address)).unwrap();
    let mut kv = KvClient::new(endpoint.user_agent("grpc-go/1.82.1").unwrap().connect_lazy());
    let refused = kv.put(with_metadata(put("k", "2"), "client-api-version", "3.7")).await;
    let retried = (Code::Unavailable, "there is no connection available".to_owned());
    assert_eq!(refusal(refused), retried);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_is_removed_without_a_drain_becomes_unready() {
    let served = removed().await;
    let fake = &served.fake;
    assert!(!fake.lifecycle.is_stopping());
    fake.members.send_replace(Arc::clone(fake.view().membership()));
    until(|| fake.lifecycle.is_stopping() && fake.lifecycle.link() != Link::Serving).await;
}
