//! Connections that are slow, dead or full, and calls that could harm each other.

use std::time::Duration;

use dipper_client::{Client, ConnectOptions, ConnectionState, Error, Tls, Writes, rustls};
use futures_util::{FutureExt, future::try_join_all};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use testkit::{Cluster, Kind, ca::Authority, ports::Port, proxy::Proxy};

use crate::local_server::{WAIT, connect, finish, start};

/// Returns options with which a client uses only its endpoints, and no timeout expires on a loaded machine.
fn direct() -> ConnectOptions {
    ConnectOptions {
        call_deadline: Duration::from_secs(30),
        keepalive_timeout: Duration::from_secs(20),
        writes: Writes::ToEndpoints,
        ..ConnectOptions::default()
    }
}

#[tokio::test]
async fn connection_attempt_outlives_the_call_that_started_it() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let options = ConnectOptions {
        connect_timeout: Duration::from_mins(1),
        ..direct()
    };
    let client = Client::lazy([link.address()], options).unwrap();
    link.set_cut(true);
    for _ in 0..3 {
        client
            .with_deadline(Duration::from_millis(50))
            .get("k")
            .await
            .unwrap_err();
    }
    link.set_cut(false);
    client.get("k").await.unwrap();
    assert_eq!(link.accepted(), 1);
}

#[tokio::test]
async fn failed_connection_attempts_back_off() {
    let dead = Port::reserve();
    let link = Proxy::start(&dead.address(), Duration::ZERO);
    let client = Client::lazy([link.address()], direct()).unwrap();
    client.with_deadline(Duration::from_secs(1)).get("k").await.unwrap_err();
    // The shortest possible delays allow 8 attempts. A slow machine only makes fewer.
    assert!(link.accepted() <= 9, "{} attempts", link.accepted());
}

#[tokio::test]
async fn dead_connection_is_replaced_although_no_call_waits_for_long() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let link = Proxy::start(cluster.address(0), Duration::ZERO);
    let client = Client::connect([link.address()], direct().for_dipper_only())
        .await
        .unwrap();
    let before = link.accepted();
    link.set_cut(true);
    WAIT.until_async("a new connection", async || {
        // The call is dropped after one poll, so it is never open while another task runs.
        drop(client.get("k").send().now_or_never());
        link.accepted() > before
    })
    .await;
}

#[tokio::test]
async fn watches_beyond_the_stream_limit_block_nothing() {
    for limit in [1, 8] {
        let cluster = Cluster::start(Kind::Dipper, 1, &[&format!("--max-concurrent-streams={limit}")]);
        let client = connect(&cluster.endpoints()).await;
        let watchers = try_join_all((0..20).map(|_| client.watch("k").open())).await.unwrap();
        client.put("k", "v").await.unwrap();
        try_join_all((0..20).map(|_| client.get("k").send())).await.unwrap();
        for mut watcher in watchers {
            assert_eq!(finish(watcher.next()).await.unwrap().unwrap().events.len(), 1);
        }
    }
}

#[tokio::test]
async fn oversized_put_does_not_end_the_shared_stream() {
    let cluster = Cluster::start(Kind::Dipper, 1, &["--max-request-bytes=1000"]);
    let client = Client::lazy(
        cluster.addresses(),
        ConnectOptions {
            streams: true,
            ..direct()
        },
    )
    .unwrap();
    for bytes in [499 << 10, 520 << 10, 3 << 20] {
        let (large, small) = tokio::join!(client.put("large", vec![0; bytes]), client.put("small", "v"));
        assert!(matches!(large, Err(Error::Server { .. })), "{large:?}");
        small.unwrap();
    }
}

#[tokio::test]
async fn longest_durations_do_not_overflow() {
    let (server, client) = start().await;
    let options = ConnectOptions {
        call_deadline: Duration::MAX,
        connect_timeout: Duration::MAX,
        hedge_after: Duration::MAX,
        keepalive_interval: Duration::MAX,
        keepalive_timeout: Duration::MAX,
        ..ConnectOptions::default()
    };
    let builder = Client::builder().endpoints([server.endpoint(); 2]).options(options);
    let unlimited = builder.auto_sync(Duration::MAX).connect().await.unwrap();
    for client in [unlimited, client.with_deadline(Duration::MAX)] {
        let mut watcher = client.watch("k").await.unwrap();
        let registration = client.register("k", "v").ttl(9_000_000_000).await.unwrap();
        finish(watcher.next()).await.unwrap().unwrap();
        registration.deregister().await.unwrap();
        client.register("k", "v").ttl(i64::MAX).await.unwrap_err();
        client.lock("l").ttl(i64::MAX).await.unwrap_err();
        client.watch("k").start_revision(i64::MAX).await.unwrap();
        client.cache("").page_size(i64::MIN).await.unwrap();
    }
}

#[tokio::test]
async fn connection_state_follows_a_lost_quorum_and_an_outage() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let client = connect(&cluster.endpoints()).await;
    assert_eq!(client.connection_state().await, ConnectionState::Ready);
    let client = client.with_deadline(Duration::from_millis(500));
    let reach = async |is_wanted: fn(ConnectionState) -> bool| {
        WAIT.until_async("the next state", async || is_wanted(client.connection_state().await))
            .await;
    };
    cluster.kill(0);
    reach(|state| state == ConnectionState::NoLeader).await;
    cluster.kill(1);
    reach(|state| matches!(state, ConnectionState::Unavailable(_))).await;
    cluster.start_all();
    reach(|state| state == ConnectionState::Ready).await;
}

#[tokio::test]
async fn own_rustls_configuration_verifies_the_server_and_takes_a_client_certificate() {
    let mut cluster = Cluster::prepare_dipper(1, &["--client-cert-auth"]);
    let authority = Authority::new(cluster.directory(), "ca");
    let (files, port) = (authority.certify("member", 1), Port::reserve());
    let member = cluster.member_mut(0);
    member
        .arguments
        .retain(|flag| !flag.starts_with("--listen-client-urls="));
    member.arguments.extend([
        format!("--listen-client-urls={},https://{}", member.client_url, port.address()),
        format!("--cert-file={}", files.certificate.display()),
        format!("--key-file={}", files.key.display()),
        format!("--trusted-ca-file={}", authority.file().display()),
    ]);
    cluster.start_all();
    let (certificate, key) = authority.certify("application", 2).texts();
    let trusting = |authority: &Authority| {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap())
            .unwrap();
        let config = rustls::ClientConfig::builder_with_provider(proto::tls::provider().into());
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let tls = Tls::from_rustls(config.with_no_client_auth());
        let builder = Client::builder().endpoints([port.address()]).options(direct());
        builder
            .tls(tls.with_certificate(&certificate, &key).unwrap())
            .lazy()
            .unwrap()
    };
    trusting(&authority).put("k", "v").await.unwrap();
    let stranger = trusting(&Authority::new(cluster.directory(), "other"));
    stranger
        .with_deadline(Duration::from_millis(500))
        .get("k")
        .await
        .unwrap_err();
}
