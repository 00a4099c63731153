//! Tests the coordination APIs: leases, watches, locks and elections.

use crate::{Outcome, assert_refused, connect, pairs, revision};
use etcd_client::{
    Client, DeleteOptions, EventType, LeaseGrantOptions, LeaseTimeToLiveOptions, LockOptions, ProclaimOptions,
    PutOptions, ResignOptions, WatchFilterType, WatchOptions, WatchResponse, WatchStream,
};
use std::time::Duration;

/// Returns the next watch response. The stream is expected to stay open.
async fn next(stream: &mut WatchStream) -> Result<WatchResponse, etcd_client::Error> {
    Ok(stream.message().await?.expect("the watch goes on"))
}

pub async fn leases(mut client: Client) -> Outcome {
    let id = 4711;
    let granted = client
        .lease_grant(60, Some(LeaseGrantOptions::new().with_id(id)))
        .await?;
    assert_eq!((granted.id(), granted.ttl()), (id, 60));
    let again = client.lease_grant(60, Some(LeaseGrantOptions::new().with_id(id))).await;
    assert_refused(again, "etcdserver: lease already exists");
    client
        .put("leased", "value", Some(PutOptions::new().with_lease(id)))
        .await?;
    let left = client
        .lease_time_to_live(id, Some(LeaseTimeToLiveOptions::new().with_keys()))
        .await?;
    assert!((1..=60).contains(&left.ttl()), "{left:?}");
    assert_eq!((left.granted_ttl(), left.keys()), (60, &[b"leased".to_vec()][..]));
    assert!(client.leases().await?.leases().iter().any(|lease| lease.id() == id));

    client.lease_revoke(id).await?;
    assert_eq!(client.get("leased", None).await?.count(), 0);
    assert_refused(client.lease_revoke(id).await, "etcdserver: requested lease not found");
    Ok(())
}

/// Grants two leases with the same TTL and checks that only the one without keep-alives expires.
pub async fn leases_end(mut client: Client) -> Outcome {
    let kept = client.lease_grant(5, None).await?.id();
    let left = client.lease_grant(5, None).await?.id();
    let leased = |id| Some(PutOptions::new().with_lease(id));
    client.put("kept", "value", leased(kept)).await?;
    let put = client.put("left", "value", leased(left)).await?;
    let after = WatchOptions::new().with_start_revision(revision(put.header()) + 1);
    let mut watch = client.watch("left", Some(after)).await?;
    assert!(next(&mut watch).await?.created());

    let (mut keeper, mut answers) = client.lease_keep_alive(kept).await?;
    let mut every_second = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            end = next(&mut watch) => {
                assert_eq!(end?.events()[0].event_type(), EventType::Delete);
                break;
            }
            _ = every_second.tick() => keeper.keep_alive().await?,
            answer = answers.message() => assert_eq!(answer?.map(|answer| answer.ttl()), Some(5)),
        }
    }
    assert_eq!(client.lease_time_to_live(left, None).await?.ttl(), -1);
    assert_eq!(client.get("kept", None).await?.count(), 1);
    Ok(())
}

pub async fn watches(mut client: Client) -> Outcome {
    let start = revision(client.put("watch/a", "one", None).await?.header());
    let options = WatchOptions::new()
        .with_prefix()
        .with_start_revision(start)
        .with_prev_key();
    let mut watch = client.watch("watch/", Some(options)).await?;
    client.put("watch/a", "two", None).await?;
    client
        .delete("watch/", Some(DeleteOptions::new().with_prefix()))
        .await?;
    let mut seen = Vec::new();
    while seen.len() < 3 {
        for event in next(&mut watch).await?.events() {
            let before = event.prev_kv().map(|row| row.value().to_vec()).unwrap_or_default();
            let value = event.kv().expect("each event has a key").value().to_vec();
            seen.push((
                event.event_type(),
                String::from_utf8(value)?,
                String::from_utf8(before)?,
            ));
        }
    }
    let expected = [
        (EventType::Put, "one", ""),
        (EventType::Put, "two", "one"),
        (EventType::Delete, "", "two"),
    ];
    assert_eq!(
        seen,
        expected.map(|(kind, value, before)| (kind, value.to_owned(), before.to_owned()))
    );
    Ok(())
}

pub async fn many_watches_on_a_stream(mut client: Client) -> Outcome {
    let mut stream = client
        .watch("many/a", Some(WatchOptions::new().with_watch_id(7)))
        .await?;
    let created = next(&mut stream).await?;
    assert_eq!((created.created(), created.watch_id()), (true, 7));
    let deletes = WatchOptions::new().with_filters([WatchFilterType::NoPut]);
    stream.watch("many/b", Some(deletes)).await?;
    let second = next(&mut stream).await?.watch_id();
    assert_ne!(second, 7);

    client.put("many/b", "not shown", None).await?;
    let last = revision(client.delete("many/b", None).await?.header());
    let event = next(&mut stream).await?;
    assert_eq!(
        (event.watch_id(), event.events()[0].event_type()),
        (second, EventType::Delete)
    );
    stream.request_progress().await?;
    let progress = next(&mut stream).await?;
    assert_eq!((progress.events().len(), revision(progress.header())), (0, last));

    stream.cancel(second).await?;
    let canceled = next(&mut stream).await?;
    assert_eq!((canceled.canceled(), canceled.watch_id()), (true, second));
    client.put("many/a", "shown", None).await?;
    assert_eq!(next(&mut stream).await?.watch_id(), 7);
    Ok(())
}

pub async fn locks(mut client: Client) -> Outcome {
    let mut other = connect(None).await?;
    let mine = client.lease_grant(60, None).await?.id();
    let theirs = client.lease_grant(60, None).await?.id();
    let first = client.lock("lock", Some(LockOptions::new().with_lease(mine))).await?;
    assert_eq!(client.get(first.key(), None).await?.kvs()[0].lease(), mine);

    let after = WatchOptions::new()
        .with_prefix()
        .with_start_revision(revision(first.header()) + 1);
    let mut watch = client.watch("lock/", Some(after)).await?;
    assert!(next(&mut watch).await?.created());
    let second = tokio::spawn(async move { other.lock("lock", Some(LockOptions::new().with_lease(theirs))).await });
    // The put of the second client's key shows that the second client is now waiting for the lock.
    assert_eq!(next(&mut watch).await?.events()[0].event_type(), EventType::Put);
    assert!(!second.is_finished());
    client.unlock(first.key()).await?;
    let second = second.await??;
    assert_ne!(second.key(), first.key());
    // Revoking the lease releases the lock.
    client.lease_revoke(theirs).await?;
    assert_eq!(client.get(second.key(), None).await?.count(), 0);
    client.lease_revoke(mine).await?;
    Ok(())
}

pub async fn elections(mut client: Client) -> Outcome {
    let mut other = connect(None).await?;
    let mine = client.lease_grant(60, None).await?.id();
    let theirs = client.lease_grant(60, None).await?.id();
    assert_refused(client.leader("election").await, "election: no leader");
    let won = client.campaign("election", "first", mine).await?;
    let leader = won.leader().expect("who has won leads").clone();
    assert_eq!((leader.name(), leader.lease()), (&b"election"[..], mine));

    let mut observed = client.observe("election").await?;
    let mut seen = Vec::new();
    seen.extend(observed.message().await?);
    client
        .proclaim("still first", Some(ProclaimOptions::new().with_leader(leader.clone())))
        .await?;
    seen.extend(observed.message().await?);
    let second = tokio::spawn(async move { other.campaign("election", "second", theirs).await });
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    second.await??;
    seen.extend(observed.message().await?);
    let values: Vec<_> = seen
        .iter()
        .filter_map(|leader| leader.kv())
        .map(|row| row.value())
        .collect();
    assert_eq!(values, [&b"first"[..], b"still first", b"second"]);

    let now = client.leader("election").await?;
    assert_eq!(now.kv().map(|row| row.lease()), Some(theirs));
    assert!(pairs(&[now.kv().expect("a leader").clone()])[0].ends_with("=second"));
    client.lease_revoke(theirs).await?;
    client.lease_revoke(mine).await?;
    Ok(())
}
