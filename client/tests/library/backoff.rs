//! The rate at which watches, keep-alives and logins are retried, counted by the server.

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use dipper_client::{CacheState, Client, Code, Error, KeepAliveState, RegistrationState, ServerError, prelude::*};
use testkit::{Cluster, Kind};
use tokio::time::sleep;

use crate::local_server::{LONG_TTL_SECONDS, WAIT, calls, connect, finish};

#[tokio::test]
async fn streams_back_off_without_a_quorum_and_resume_with_one() {
    const STREAMS: u64 = 10;
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let client = connect(&cluster.endpoints()).await;
    let (mut watchers, mut keep_alives) = (Vec::new(), Vec::new());
    for _ in 0..STREAMS {
        watchers.push(client.watch("k").await.unwrap());
        let mut keep_alive = client.lease_keep_alive(client.lease_grant(30).await.unwrap().id);
        keep_alive.changed().await;
        keep_alives.push(keep_alive);
    }
    cluster.kill(1);
    for method in ["Watch", "LeaseKeepAlive"] {
        let before = calls(&cluster, 0, method);
        WAIT.until_async("retries", async || calls(&cluster, 0, method) > before + STREAMS)
            .await;
    }
    sleep(Duration::from_secs(5)).await;
    for method in ["Watch", "LeaseKeepAlive"] {
        let (began, before) = (Instant::now(), calls(&cluster, 0, method));
        sleep(Duration::from_secs(1)).await;
        let per_stream = (calls(&cluster, 0, method) - before) / STREAMS;
        let rate = per_stream as f64 / began.elapsed().as_secs_f64();
        assert!(rate <= 3.0, "{rate} {method} streams per second");
    }
    cluster.restart_ready(1);
    WAIT.until_async("a write", async || client.put("k", "v").await.is_ok())
        .await;
    for watcher in &mut watchers {
        finish(watcher.next()).await.unwrap().unwrap();
    }
    let is_alive = |state| matches!(state, KeepAliveState::Alive(_));
    assert!(keep_alives.iter().all(|each| is_alive(each.state())));
}

#[tokio::test]
async fn watcher_that_is_read_after_an_error_backs_off() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let client = connect(&cluster.endpoints()).await;
    client.put("k", "1").await.unwrap();
    let revision = client.put("k", "2").await.unwrap().revision();
    client.compact(revision).await.unwrap();
    let mut watcher = client.watch("k").start_revision(1).await.unwrap();
    let began = Instant::now();
    for _ in 0..9 {
        let next = finish(watcher.next()).await.unwrap();
        assert!(matches!(next, Err(Error::Compacted { .. })), "{next:?}");
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
}

#[tokio::test]
async fn old_password_backs_off_and_a_rotated_one_is_used_immediately() {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &["--bcrypt-cost=4"]);
    let admin = connect(&cluster.endpoints()).await;
    admin.user_add("root", "first").await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();

    let builder = Client::builder().endpoints(cluster.addresses());
    let password = Arc::new(Mutex::new("first".to_owned()));
    let source = Arc::clone(&password);
    let provider = move || ready(Ok::<_, Infallible>(("root".to_owned(), source.lock().unwrap().clone())));
    let client = builder.clone().credentials(provider).lazy().unwrap();
    let client = client.with_deadline(Duration::from_secs(30));
    let cache = client.cache("").await.unwrap();
    let registration = client.register("a", "").ttl(LONG_TTL_SECONDS).await.unwrap();
    client.user_change_password("root", "second").await.unwrap();
    // After a restart, every stream has to log in.
    cluster.kill(0);
    cluster.restart(0);
    let is_rejected = || {
        cache
            .error()
            .is_some_and(|error| error.row() == Some(&ServerError::AuthFailed))
    };
    WAIT.until_async("a rejected login", async || is_rejected()).await;
    let (began, before) = (Instant::now(), calls(&cluster, 0, "Authenticate"));
    for _ in 0..100 {
        assert_eq!(client.get("a").await.unwrap_err().row(), Some(&ServerError::AuthFailed));
    }
    let logins = calls(&cluster, 0, "Authenticate") - before;
    assert!(logins <= 10 + began.elapsed().as_secs(), "{logins} logins");
    let patient = finish(client.cache("").wait_for_ready()).await;
    assert_eq!(patient.unwrap_err().row(), Some(&ServerError::AuthFailed));

    "second".clone_into(&mut password.lock().unwrap());
    client.get("a").await.unwrap();
    WAIT.until_async("a recovery", async || {
        cache.state() == CacheState::Live && matches!(registration.state(), RegistrationState::Registered { .. })
    })
    .await;

    let broken = builder.credentials(|| ready(Err("no such file"))).lazy().unwrap();
    let Err(Error::Server { code, text, .. }) = finish(broken.put("k", "v")).await else {
        panic!("the provider's failure is final")
    };
    assert!(
        code == Code::Unauthenticated && text.ends_with("no such file"),
        "{text}"
    );
}
