//! Conditional puts, `update`, `try_lock`, borrowed keys and streams.

use std::time::Duration;

use dipper_client::Swap;
use futures_util::{TryStreamExt, future::try_join_all};
use testkit::{Cluster, Kind, proxy::Proxy};

use crate::{
    local_server::{LONG_TTL_SECONDS, WAIT, connect, finish},
    stm::through_link_first,
};

#[tokio::test]
async fn everyday_calls_are_atomic() {
    check_everyday_calls(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd"]
async fn everyday_calls_are_atomic_on_etcd() {
    check_everyday_calls(Kind::etcd()).await;
}

async fn check_everyday_calls(kind: Kind) {
    let cluster = Cluster::start(kind, 1, &[]);
    let client = connect(&cluster.endpoints()).await.namespace("app/");
    let key = "k".to_owned();
    let lease = client.lease_grant(LONG_TTL_SECONDS).await.unwrap().id;
    let put = |value: &str| client.put(&key, value).lease(lease);

    assert_eq!(put("a").if_value("").await, Ok(Swap::Conflict(None)));
    let Ok(Swap::Written(first)) = put("a").if_absent().await else {
        panic!("the key was absent")
    };
    assert_eq!(client.get(&key).await.unwrap().kvs[0], first);
    assert_eq!(put("b").if_absent().await, Ok(Swap::Conflict(Some(first.clone()))));
    assert!(put("b").if_revision(first.mod_revision).await.unwrap().is_written());
    assert!(!put("c").if_revision(first.mod_revision).await.unwrap().is_written());
    assert!(put("").if_value("b").await.unwrap().is_written());

    for (key, lease) in [("k", lease), ("new", 0)] {
        try_join_all((0..8).map(|_| client.update(key, |old| Some(append(old)))))
            .await
            .unwrap();
        let last = client.update(key, |_| None::<String>).await.unwrap().unwrap();
        assert_eq!((last.value.len(), last.lease), (8, lease));
    }
    let pages = client.get("").prefix().pages(1).into_stream();
    assert_eq!(pages.try_collect::<Vec<_>>().await.unwrap().len(), 2);

    let guard = client.try_lock("lock").await.unwrap().unwrap();
    assert!(client.try_lock("lock").await.unwrap().is_none());
    assert_eq!(client.get("lock/").prefix().await.unwrap().count, 1);
    let holder = client.leaders("lock").into_stream().try_next().await.unwrap();
    assert_eq!(holder.unwrap().unwrap().key, guard.key());
    let token = guard.fencing_token();
    guard.unlock().await.unwrap();
    assert!(client.try_lock("lock").await.unwrap().unwrap().fencing_token() > token);
}

#[tokio::test]
async fn update_is_applied_once_if_its_request_or_response_is_lost() {
    let cluster = Cluster::start(Kind::Dipper, 1, &[]);
    let other = connect(&cluster.endpoints()).await;
    for is_applied in [false, true] {
        other.put("k", "").await.unwrap();
        let link = Proxy::start(cluster.address(0), Duration::ZERO);
        let client = through_link_first(&link, &cluster);
        let link = std::sync::Mutex::new(Some(link));
        let is_sent = std::cell::Cell::new(false);
        let update = client.update("k", |old| {
            assert!(!is_sent.replace(true), "the change must not be computed again");
            link.lock().unwrap().as_ref().unwrap().set_cut(true);
            Some(append(old))
        });
        let fault = async {
            WAIT.until_async("the write", async || is_sent.get()).await;
            // The client cannot tell this write from its own.
            if is_applied {
                other.put("k", "+").await.unwrap();
            }
            link.lock().unwrap().take();
        };
        let (result, ()) = tokio::join!(finish(update), fault);
        let expected = if is_applied { Err(true) } else { Ok(()) };
        assert_eq!(result.map(drop).map_err(|error| error.is_unknown_outcome()), expected);
        assert_eq!(other.get("k").await.unwrap().kvs[0].value, "+");
    }
}

fn append(old: Option<&[u8]>) -> Vec<u8> {
    [old.unwrap_or_default(), b"+"].concat()
}
