//! `Client::namespace` against a real Dipper.

use std::time::Duration;

use bytes::Bytes;
use dipper_client::{
    Client, Compare, Get, ServerError, TestServer,
    etcdserverpb::{LeaseTimeToLiveRequest, request_op::Request, response_op::Response},
    history::{KeyHistoryRequest, RangeHistoryRequest},
    mvccpb::KeyValue,
};

use crate::local_server::{LONG_TTL_SECONDS, await_key_count, finish, start};

/// Keys just outside the namespace `app/`, in sorted order. They include the prefix itself and its range end.
const OUTSIDE: [&str; 5] = ["a", "app", "app/", "app0", "z"];

/// Starts a server and writes the `OUTSIDE` keys, plus `a`, `b` and `c` inside the namespace `app/`. Returns the
/// server, a client without a namespace, and a client for `app/`.
async fn populated() -> (TestServer, Client, Client) {
    let (server, root) = start().await;
    for key in OUTSIDE {
        root.put(key, "outside").await.unwrap();
    }
    let app = root.namespace("app/");
    for key in ["a", "b", "c"] {
        app.put(key, "inside").await.unwrap();
    }
    (server, root, app)
}

fn keys_of(kvs: &[KeyValue]) -> Vec<Bytes> {
    kvs.iter().map(|kv| kv.key.clone()).collect()
}

async fn keys(get: Get<'_>) -> Vec<Bytes> {
    keys_of(&get.await.unwrap().kvs)
}

#[tokio::test]
async fn namespaced_reads_see_only_keys_under_the_prefix() {
    let (_server, root, app) = populated().await;
    assert_eq!(root.get("app/a").await.unwrap().kvs[0].value, "inside");
    assert_eq!(app.get("a").await.unwrap().kvs[0].value, "inside");
    assert!(keys(app.get("z")).await.is_empty());
    assert_eq!(keys(app.get("").prefix()).await, ["a", "b", "c"]);
    assert_eq!(keys(app.get("").from_key()).await, ["a", "b", "c"]);
    assert_eq!(keys(app.get("b").prefix()).await, ["b"]);
    assert_eq!(keys(app.get("b").from_key()).await, ["b", "c"]);
    assert_eq!(keys(app.get("b").range_end("\0")).await, ["b", "c"]);
    assert_eq!(keys(app.get("a").range_end("c")).await, ["a", "b"]);
    assert_eq!(app.get("").prefix().count_only().await.unwrap().count, 3);
    let streamed = app.get("").prefix().send_streamed().await.unwrap();
    assert_eq!(keys_of(&streamed.kvs), ["a", "b", "c"]);

    let mut pages = app.get("").prefix().pages(2);
    assert_eq!(keys_of(&pages.next().await.unwrap().unwrap().kvs), ["a", "b"]);
    assert_eq!(keys_of(&pages.next().await.unwrap().unwrap().kvs), ["c"]);
    assert!(pages.next().await.is_none());

    let with_long_deadline = app.with_deadline(Duration::from_mins(1));
    assert_eq!(keys(with_long_deadline.get("").prefix()).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn namespaced_writes_change_only_keys_under_the_prefix() {
    let (_server, root, app) = populated().await;
    let put = app.put("a", "changed").prev_kv().await.unwrap();
    assert_eq!(put.prev_kv.unwrap().key, "a");
    assert_eq!(app.delete("z").await.unwrap().deleted, 0);
    let deleted = app.delete("c").from_key().prev_kv().await.unwrap();
    assert_eq!(keys_of(&deleted.prev_kvs), ["c"]);
    assert_eq!(app.delete("").prefix().await.unwrap().deleted, 2);
    assert_eq!(keys(root.get("").prefix()).await, OUTSIDE);
    assert_eq!(root.get("a").await.unwrap().kvs[0].value, "outside");
}

#[tokio::test]
async fn namespace_rejects_empty_key_with_same_error_as_server() {
    let (_server, root, app) = populated().await;
    let expected = root.put("", "v").await.unwrap_err();
    assert_eq!(expected.row(), Some(&ServerError::EmptyKey));
    let nested = Request::RequestTxn(app.txn().then_delete("").into_request());
    let results = [
        app.put("", "v").await.map(drop),
        app.get("").await.map(drop),
        app.get("").range_end("z").await.map(drop),
        app.delete("").await.map(drop),
        app.txn().when(Compare::version("").equal(1)).await.map(drop),
        app.txn().then(nested).await.map(drop),
    ];
    for result in results {
        assert_eq!(result.unwrap_err(), expected);
    }
    assert_eq!(root.get("app/").await.unwrap().kvs[0].value, "outside");
}

#[tokio::test]
async fn namespace_prefix_applies_to_nested_transactions() {
    let (_server, root, app) = populated().await;
    let all_inside = || Compare::value("").equal("inside").prefix();
    let inner = app
        .txn()
        .when(Compare::version("z").greater(0))
        .or_else(Request::RequestPut(app.put("a", "changed").prev_kv().into_request()))
        .or_else(Request::RequestDeleteRange(
            app.delete("c").from_key().prev_kv().into_request(),
        ));
    let outer = app
        .txn()
        .when(all_inside())
        .then(Request::RequestTxn(inner.into_request()));
    let outer = outer.await.unwrap();
    assert!(outer.succeeded);
    let Some(Response::ResponseTxn(inner)) = &outer.responses[0].response else {
        panic!("{outer:?}");
    };
    let (Some(Response::ResponsePut(put)), Some(Response::ResponseDeleteRange(delete))) =
        (&inner.responses[0].response, &inner.responses[1].response)
    else {
        panic!("{inner:?}");
    };
    assert_eq!(put.prev_kv.as_ref().unwrap().key, "a");
    assert_eq!(keys_of(&delete.prev_kvs), ["c"]);
    assert_eq!(
        keys(root.get("app/").from_key()).await,
        ["app/", "app/a", "app/b", "app0", "z"]
    );

    // A read-only transaction takes another code path.
    let read = app.txn().when(all_inside()).or_else_get("a").await.unwrap();
    let Some(Response::ResponseRange(range)) = &read.responses[0].response else {
        panic!("{read:?}");
    };
    assert_eq!(range.kvs[0].key, "a");
    assert_eq!(range.kvs[0].value, "changed");
}

#[tokio::test]
async fn namespaced_watch_sees_only_keys_under_the_prefix() {
    let (_server, root, app) = populated().await;
    let mut watcher = app.watch("").prefix().prev_kv().await.unwrap();
    for key in OUTSIDE {
        root.put(key, "changed").await.unwrap();
    }
    root.put("app/a", "changed").await.unwrap();
    app.delete("b").await.unwrap();

    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(finish(watcher.next()).await.unwrap().unwrap().events);
    }
    for (event, key) in events.into_iter().zip(["a", "b"]) {
        assert_eq!(event.kv.unwrap().key, key);
        assert_eq!(event.prev_kv.unwrap().key, key);
    }
}

#[tokio::test]
async fn namespaced_history_covers_only_keys_under_the_prefix() {
    let (_server, _root, app) = populated().await;
    let request = KeyHistoryRequest {
        key: "a".into(),
        ..Default::default()
    };
    let changes = app.key_history(&request).await.unwrap().changes;
    let kv = changes[0].event.clone().unwrap().kv.unwrap();
    assert_eq!((kv.key, kv.value), ("a".into(), "inside".into()));

    let request = RangeHistoryRequest {
        range_end: "\0".into(),
        ..Default::default()
    };
    let changes = app.range_history(&request).await.unwrap().changes;
    let kvs: Vec<_> = changes.into_iter().filter_map(|change| change.event?.kv).collect();
    assert_eq!(keys_of(&kvs), ["a", "b", "c"]);
}

#[tokio::test]
async fn lease_time_to_live_omits_keys_outside_the_namespace() {
    let (_server, root) = start().await;
    let id = root.lease_grant(LONG_TTL_SECONDS).await.unwrap().id;
    for key in ["app/", "app/k", "other/k"] {
        root.put(key, "").lease(id).await.unwrap();
    }
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let app = root.namespace("app/");
    assert_eq!(app.lease_time_to_live(request).await.unwrap().keys, ["k"]);
    assert_eq!(root.lease_time_to_live(request).await.unwrap().keys.len(), 3);
}

#[tokio::test]
async fn nested_namespaces_concatenate_their_prefixes() {
    let (_server, root) = start().await;
    let outer = root.namespace("outer/");
    let inner = outer.namespace("").namespace("inner/");
    outer.put("z", "").await.unwrap();
    inner.put("k", "").await.unwrap();
    assert_eq!(keys(inner.get("").prefix()).await, ["k"]);
    assert_eq!(keys(outer.get("").prefix()).await, ["inner/k", "z"]);
    assert_eq!(
        keys(root.namespace("").get("").prefix()).await,
        ["outer/inner/k", "outer/z"]
    );
}

#[tokio::test]
async fn namespace_prefix_may_end_in_0xff() {
    let (_server, root) = start().await;
    for key in [&b"a\xfe"[..], b"b", b"\xff\xfe"] {
        root.put(key, "outside").await.unwrap();
    }
    let last: &[u8] = b"\xff\xff";
    for prefix in [&b"a\xff"[..], b"\xff\xff"] {
        let namespace = root.namespace(prefix);
        namespace.put("\0", "").await.unwrap();
        namespace.put(last, "").await.unwrap();
        assert_eq!(keys(namespace.get("").prefix()).await, [&b"\0"[..], last]);
        assert_eq!(keys(namespace.get(last).prefix()).await, [last]);
        assert_eq!(namespace.delete("").from_key().await.unwrap().deleted, 2);
    }
    assert_eq!(keys(root.get("").prefix()).await.len(), 3);
}

#[tokio::test]
async fn locks_and_elections_in_different_namespaces_are_independent() {
    let (_server, root) = start().await;
    let (red, blue) = (root.namespace("red/"), root.namespace("blue/"));
    let guard = finish(red.lock("job").ttl(LONG_TTL_SECONDS)).await.unwrap();
    let _other = finish(blue.lock("job").ttl(LONG_TTL_SECONDS)).await.unwrap();
    assert_eq!(
        keys(root.get("red/").prefix()).await,
        [format!("red/job/{:x}", guard.lease_id())]
    );
    assert!(red.txn().when(guard.is_owner()).await.unwrap().succeeded);
    assert!(!blue.txn().when(guard.is_owner()).await.unwrap().succeeded);

    // The waiter must watch its predecessor's key inside the namespace.
    let contender = red.clone();
    let waiter = tokio::spawn(async move { contender.lock("job").ttl(LONG_TTL_SECONDS).await });
    await_key_count(&root, "red/job/", 2).await;
    guard.unlock().await.unwrap();
    finish(waiter).await.unwrap().unwrap().unlock().await.unwrap();

    let election = red.election("scheduler").ttl(LONG_TTL_SECONDS);
    let leadership = finish(election.campaign("a")).await.unwrap();
    let mut observer = election.observe();
    assert_eq!(finish(observer.changed()).await.unwrap().unwrap().key, leadership.key());
    leadership.proclaim("b").await.unwrap();
    let proclaimed = finish(observer.changed()).await.unwrap().unwrap();
    assert_eq!(proclaimed.key, leadership.key());
    assert_eq!(proclaimed.value, "b");
    assert_eq!(blue.election("scheduler").leader().await.unwrap(), None);
}
