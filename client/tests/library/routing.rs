//! Tests which member gets a request when the members are at different distances.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions, Error, Tls, Writes};
use testkit::{Cluster, Kind, ca::Authority, ports::Port, proxy::Proxy};

use crate::{
    auto_sync::{options, wait_for},
    sites::Sites,
};

/// Keeps a loaded machine from causing an election.
pub const STABLE: &[&str] = &["--election-timeout=5000"];

/// Returns options without hedging, so that only the routing decides where a read goes.
pub fn unhedged() -> ConnectOptions {
    ConnectOptions {
        hedge_after: Duration::from_mins(1),
        ..options()
    }
}

pub async fn serializable_reader(client: &Client) -> u64 {
    client.get("k").serializable().await.unwrap().header.unwrap().member_id
}

pub async fn reader(client: &Client) -> u64 {
    client.get("k").await.unwrap().header.unwrap().member_id
}

pub async fn writer(client: &Client) -> u64 {
    client.put("k", "v").await.unwrap().header.unwrap().member_id
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_go_to_the_nearest_member_unless_the_leader_is_faster() {
    let sites = Sites::start(3, STABLE);
    let [leader, near, far] = sites.leader_first();
    let (leader_id, near_id) = (sites.id(leader).await, sites.id(near).await);
    sites.links[leader].set_round_trip_ms(300);
    sites.links[far].set_round_trip_ms(200);
    let urls = sites.urls(&[far, leader, near]);
    let client = Client::connect(&urls, unhedged()).await.unwrap();
    wait_for("reads to move", async || reader(&client).await == near_id).await;
    wait_for("writes to move", async || writer(&client).await == leader_id).await;
    for _ in 0..5 {
        let written = client.put("k", "v").await.unwrap().header.unwrap();
        let read = client.get("k").await.unwrap();
        assert_eq!(
            (written.member_id, read.header.unwrap().member_id),
            (leader_id, near_id)
        );
        assert_eq!(read.kvs[0].mod_revision, written.revision);
        assert_eq!(serializable_reader(&client).await, near_id);
    }

    // The detour through the nearest member is no longer negligible.
    sites.links[near].set_round_trip_ms(100);
    let client = Client::connect(&urls, unhedged()).await.unwrap();
    wait_for("reads to move", async || reader(&client).await == leader_id).await;
    assert_eq!(serializable_reader(&client).await, near_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_stay_at_the_first_endpoint_if_all_are_equally_near_or_their_order_is_binding() {
    let sites = Sites::start(3, STABLE);
    let [leader, first, other] = sites.leader_first();
    let first_id = sites.id(first).await;
    let urls = sites.urls(&[first, other, leader]);
    for (writes, others_ms) in [(Writes::ToLeader, 190), (Writes::ToEndpoints, 0)] {
        sites.links.iter().for_each(|link| link.set_round_trip_ms(others_ms));
        sites.links[first].set_round_trip_ms(200);
        let client = Client::lazy(&urls, ConnectOptions { writes, ..unhedged() }).unwrap();
        for _ in 0..10 {
            assert_eq!(reader(&client).await, first_id, "{writes:?}");
            assert_eq!(serializable_reader(&client).await, first_id, "{writes:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-faults, alone: needs an idle machine, where a round trip takes less than 1 ms"]
async fn client_of_a_local_member_reads_without_contacting_the_others() {
    let sites = Sites::start(3, STABLE);
    let client = Client::lazy(sites.urls(&[0, 1, 2]), unhedged()).unwrap();
    for _ in 0..60 {
        reader(&client).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(sites.links.iter().map(Proxy::accepted).collect::<Vec<_>>(), [1, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_reads_leave_a_member_without_a_leader_only_for_a_healthy_one() {
    let mut peer_links = Vec::new();
    let mut sites = Sites::start_with(3, &[], |cluster| {
        peer_links.extend((0..3).map(|i| Proxy::for_member(cluster, i, Duration::ZERO)));
    });
    let [leader, near, far] = sites.leader_first();
    let near_id = sites.id(near).await;
    sites.links[leader].set_round_trip_ms(100);
    sites.links[far].set_round_trip_ms(100);
    let client = Client::connect(sites.urls(&[near, far, leader]), unhedged());
    let client = client.await.unwrap();
    let is_at_near = async || serializable_reader(&client).await == near_id;
    assert!(is_at_near().await);
    peer_links[near].set_cut(true);
    wait_for("reads to leave", async || !is_at_near().await).await;
    peer_links[near].set_cut(false);
    wait_for("reads to return", is_at_near).await;

    sites.cluster.kill(leader);
    sites.cluster.kill(far);
    wait_for("the loss of the leader", async || {
        sites.direct(near).status().await.unwrap().leader == 0
    })
    .await;
    assert!(is_at_near().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_a_distant_leader_that_is_not_an_endpoint() {
    let sites = Sites::start(3, STABLE);
    let [leader, follower, _] = sites.leader_first();
    let leader_id = sites.id(leader).await;
    for round_trip_ms in [200, 400] {
        sites
            .links
            .iter()
            .for_each(|link| link.set_round_trip_ms(round_trip_ms));
        let client = Client::lazy(sites.urls(&[follower]), ConnectOptions::default()).unwrap();
        wait_for("writes to move", async || writer(&client).await == leader_id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn default_timeouts_allow_tls_at_a_round_trip_of_one_second() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path(), "ca");
    let (files, secure) = (authority.certify("member", 1), Port::reserve());
    let _sites = Sites::start_with(1, &[], |cluster| {
        let member = cluster.member_mut(0);
        member
            .arguments
            .retain(|flag| !flag.starts_with("--listen-client-urls="));
        member.arguments.extend([
            format!(
                "--listen-client-urls={},https://{}",
                member.client_url,
                secure.address()
            ),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
        ]);
    });
    let link = Proxy::start(&secure.address(), Duration::ZERO);
    link.set_round_trip_ms(1000);
    let tls = Tls::signed_by(authority.pem().as_bytes()).unwrap();
    let client = Client::builder().endpoints([link.address()]).tls(tls);
    let client = client.connect().await.unwrap();
    let lease = client.lease_grant(60).await.unwrap().id;
    let mut watcher = client.watch("k").await.unwrap();
    client.put("k", "v").lease(lease).await.unwrap();
    client.lease_keep_alive_once(lease).await.unwrap();
    assert_eq!(watcher.next().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn call_does_not_wait_for_the_connect_timeout_of_an_unreachable_endpoint() {
    let sites = Sites::start(1, &[]);
    let unreachable = Proxy::start(sites.cluster.address(0), Duration::ZERO);
    unreachable.set_cut(true);
    // The attempt to connect to the first endpoint outlasts this deadline.
    let options = ConnectOptions {
        call_deadline: Duration::from_millis(2900),
        hedge_after: Duration::from_mins(1),
        ..ConnectOptions::default()
    };
    let client = || Client::lazy([unreachable.url(), sites.links[0].url()], options.clone()).unwrap();
    client().put("k", "v").await.unwrap();
    client().get("k").await.unwrap();
    client().watch("k").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_url_that_leads_to_another_cluster_gets_no_writes() {
    let other = Cluster::start(Kind::Dipper, 1, &[]);
    let misleading = Proxy::start(other.address(0), Duration::ZERO);
    let sites = Sites::start_with(3, STABLE, |cluster| {
        for i in 0..3 {
            cluster
                .member_mut(i)
                .set_flag("advertise-client-urls", &misleading.url());
        }
    });
    let [_, follower, _] = sites.leader_first();
    let follower_id = sites.id(follower).await;
    let client = Client::connect(sites.urls(&[follower]), options()).await.unwrap();
    wait_for("the client to try the URL", async || {
        assert_eq!(writer(&client).await, follower_id);
        misleading.accepted() > 0
    })
    .await;
    for _ in 0..20 {
        assert_eq!(writer(&client).await, follower_id);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn read_is_unavailable_if_no_endpoint_connects_within_the_connect_timeout() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::lazy([silent.local_addr().unwrap().to_string()], ConnectOptions::default()).unwrap();
    let error = client.with_deadline(Duration::from_secs(1)).get("k").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_endpoint_without_a_leader_is_dialed_again_and_gives_no_current_snapshot() {
    let mut sites = Sites::start(2, &[]);
    let client = Client::connect(sites.urls(&[0]), ConnectOptions::default())
        .await
        .unwrap();
    sites.cluster.kill(1);
    wait_for("the loss of the leader", async || {
        sites.direct(0).status().await.unwrap().leader == 0
    })
    .await;
    let before = sites.links[0].accepted();
    assert!(client.snapshot().await.unwrap().next().await.unwrap().is_ok());
    assert_eq!(sites.links[0].accepted(), before);
    wait_for("a new connection", async || {
        let first_chunk = async { client.snapshot_with_leader().await?.next().await.unwrap() };
        assert!(first_chunk.await.is_err());
        sites.links[0].accepted() > before
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_the_same_ids_gets_no_writes() {
    let prepare = || Cluster::prepare_dipper(1, STABLE);
    let (mut cluster, mut twin) = (prepare(), prepare());
    let own_peer_url = twin.member(0).peer_url.clone();
    twin.advertise(&own_peer_url, &cluster.member(0).peer_url);
    twin.start_all();
    let misleading = Proxy::start(twin.address(0), Duration::ZERO);
    cluster
        .member_mut(0)
        .set_flag("advertise-client-urls", &misleading.url());
    cluster.start_all();
    let [founder, other] = [&cluster, &twin].map(|each| Client::lazy([each.client_url(0)], options()).unwrap());
    let ids = async |client: &Client| {
        let header = client.status().await.unwrap().header.unwrap();
        (header.cluster_id, header.member_id)
    };
    assert_eq!(ids(&founder).await, ids(&other).await);
    let follower = cluster.lay_out_newcomer();
    let peer_urls = [cluster.member(follower).peer_url.clone()];
    founder.member_add(peer_urls, false).await.unwrap();
    cluster.member_mut(follower).arguments.push(STABLE[0].to_owned());
    cluster.restart_ready(follower);

    let builder = || crate::auto_sync::builder(&[cluster.client_url(follower)]);
    for builder in [builder(), builder().auto_sync(Duration::from_millis(100))] {
        let (client, before) = (builder.lazy().unwrap(), misleading.accepted());
        wait_for("the client to try the URL", async || {
            writer(&client).await;
            misleading.accepted() > before
        })
        .await;
        for _ in 0..20 {
            writer(&client).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(client.active_endpoints(), [cluster.client_url(follower)]);
        assert_eq!(other.get("k").await.unwrap().count, 0);
    }
}
