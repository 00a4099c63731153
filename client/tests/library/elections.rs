//! `Client::election` against a real Dipper.

use bytes::Bytes;
use dipper_client::{Election, Leaders, Leadership, ServerError, prelude::*};
use tokio::task::JoinHandle;

use crate::local_server::{LONG_TTL_SECONDS, await_key_count, finish, start};

fn spawn_candidate(election: &Election, value: &'static str) -> JoinHandle<Leadership> {
    let election = election.clone();
    tokio::spawn(async move { election.campaign(value).await.unwrap() })
}

/// Returns the value of the next leader, after at most one vacancy.
async fn next_value(observer: &mut Leaders) -> Bytes {
    let leader = match finish(observer.changed()).await.unwrap() {
        None => finish(observer.changed()).await.unwrap(),
        leader => leader,
    };
    leader.expect("a vacancy is reported once").value
}

#[tokio::test]
async fn election_passes_leadership_in_arrival_order() {
    let (_server, client) = start().await;
    let election = client.election("scheduler").ttl(LONG_TTL_SECONDS);
    let mut observer = election.observe();
    assert_eq!(election.leader().await.unwrap(), None);

    let first = finish(election.campaign("a")).await.unwrap();
    let second = spawn_candidate(&election, "b");
    await_key_count(&client, "scheduler/", 2).await;
    let third = spawn_candidate(&election, "c");
    await_key_count(&client, "scheduler/", 3).await;
    assert_eq!(next_value(&mut observer).await, "a");

    first.proclaim("a, ready").await.unwrap();
    assert_eq!(next_value(&mut observer).await, "a, ready");
    let leader = election.leader().await.unwrap().unwrap();
    assert_eq!((&leader.key, &leader.value[..]), (first.key(), &b"a, ready"[..]));
    assert!(!second.is_finished());

    let first_token = first.fencing_token();
    first.resign().await.unwrap();
    let second = finish(second).await.unwrap();
    assert!(second.fencing_token() > first_token);
    assert_eq!(next_value(&mut observer).await, "b");
    assert!(!third.is_finished());

    drop(second);
    let third = finish(third).await.unwrap();
    assert_eq!(next_value(&mut observer).await, "c");
    third.resign().await.unwrap();
    assert_eq!(election.leader().await.unwrap(), None);
}

#[tokio::test]
async fn cancelled_campaign_withdraws_candidate() {
    let (_server, client) = start().await;
    let election = client.election("scheduler").ttl(LONG_TTL_SECONDS);
    let leadership = finish(election.campaign("a")).await.unwrap();
    let candidate = spawn_candidate(&election, "b");
    await_key_count(&client, "scheduler/", 2).await;
    candidate.abort();
    await_key_count(&client, "scheduler/", 1).await;
    leadership.resign().await.unwrap();
    assert_eq!(election.leader().await.unwrap(), None);
}

#[tokio::test]
async fn deposed_leader_cannot_proclaim_or_write() {
    let (_server, client) = start().await;
    let election = client.election("scheduler").ttl(LONG_TTL_SECONDS);
    let old = finish(election.campaign("old")).await.unwrap();
    assert!(client.txn().when(old.is_leader()).await.unwrap().succeeded);
    client.lease_revoke(old.lease_id()).await.unwrap();
    let _new = finish(election.campaign("new")).await.unwrap();

    assert_eq!(finish(old.lost()).await.row(), Some(&ServerError::LeaseNotFound));
    let error = old.proclaim("stale").await.unwrap_err();
    assert_eq!(error.row(), Some(&ServerError::LeaseNotFound));
    assert!(!client.txn().when(old.is_leader()).await.unwrap().succeeded);
    old.resign().await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().value, "new");
}

#[tokio::test]
async fn observer_learns_that_there_is_no_leader() {
    let (_server, client) = start().await;
    let election = client.election("scheduler").ttl(LONG_TTL_SECONDS);
    let mut observer = election.observe();
    let mut stream = election.observe().into_stream();
    assert_eq!(finish(observer.changed()).await, Ok(None));
    assert_eq!(finish(stream.next()).await, Some(Ok(None)));
    for value in ["a", "b"] {
        let leadership = finish(election.campaign(value)).await.unwrap();
        assert_eq!(finish(observer.changed()).await.unwrap().unwrap().value, value);
        assert_eq!(finish(stream.next()).await.unwrap().unwrap().unwrap().value, value);
        leadership.resign().await.unwrap();
        assert_eq!(finish(observer.changed()).await, Ok(None));
        assert_eq!(finish(stream.next()).await, Some(Ok(None)));
    }
}
