//! `dipperctl move` from a live etcd and back, while clients write: each acknowledged write is there afterwards, at its revision.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use dipper_client::{Client, ServerError, etcdserverpb::LeaseTimeToLiveRequest};
use tokio::{
    sync::SetOnce,
    task::JoinSet,
    time::{interval, sleep},
};

use super::{
    follow::{Following, assert_same_keys, follower_of, until, write_large_revisions},
    members::{Members, dipperctl, refusal},
    peers,
};

/// Each writer puts so many keys a second.
const WRITER_RATE: u32 = 10;

/// Clients that write to the source until it is closed, and then to the destination.
struct Writers {
    tasks: JoinSet<Vec<(String, i64, Instant)>>,
    destination: Arc<SetOnce<Client>>,
    is_over: Arc<AtomicBool>,
}

impl Writers {
    fn start(source: &Client, lease: i64, rate: u32) -> Self {
        let (destination, is_over) = (Arc::new(SetOnce::<Client>::new()), Arc::new(AtomicBool::new(false)));
        let mut tasks = JoinSet::new();
        for writer in 0..rate / WRITER_RATE {
            let (mut client, destination, is_over) = (source.clone(), Arc::clone(&destination), Arc::clone(&is_over));
            tasks.spawn(async move {
                sleep(Duration::from_secs(1) * writer / rate).await;
                let (mut written, mut ticks) = (Vec::new(), interval(Duration::from_secs(1) / WRITER_RATE));
                for number in (0..100_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    ticks.tick().await;
                    let key = format!("written/{lease:x}/{writer}/{number}");
                    match client
                        .put(key.clone(), vec![1; 256])
                        .lease(if number % 4 == 0 { lease } else { 0 })
                        .await
                    {
                        Ok(put) => written.push((key, put.header.unwrap().revision, Instant::now())),
                        Err(error) if error.row() == Some(&ServerError::Corrupt) => {
                            client = destination.wait().await.clone();
                        }
                        // It was not acknowledged, so nothing is promised.
                        Err(_) => {}
                    }
                }
                written
            });
        }
        Self {
            tasks,
            destination,
            is_over,
        }
    }

    /// Lets them go on at a destination that was opened at a revision, and looks for all that they wrote.
    async fn end_at(self, destination: &Client, moved_at: i64) {
        self.destination.set(destination.clone()).unwrap();
        until(async || destination.get("any").await.unwrap().header.unwrap().revision > moved_at + 20).await;
        self.is_over.store(true, Ordering::Relaxed);
        let mut written = self.tasks.join_all().await.concat();
        written.sort_by_key(|(_, revision, _)| *revision);
        let (mut pages, mut there) = (destination.get("written/").prefix().pages(5000), BTreeMap::new());
        while let Some(page) = pages.next().await {
            there.extend(page.unwrap().kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)));
        }
        for (key, revision, _) in &written {
            assert_eq!(there.get(key.as_bytes()), Some(revision), "{key}");
        }
        let (before, after) = written.split_at(written.partition_point(|(_, revision, _)| *revision <= moved_at));
        let closed = before[before.len() - 1].2;
        println!(
            "{} writes in {:.0?}, then none for {:.0?}",
            before.len(),
            closed - before[0].2,
            after[0].2 - closed
        );
    }
}

/// Moves under so many writes a second, to what `restored` makes of a snapshot.
async fn move_under(rate: u32, source: &Members, restored: impl FnOnce(&str) -> Members) -> Members {
    let (client, from) = (
        source.client().with_deadline(Duration::from_secs(30)),
        source.endpoints(),
    );
    let lease = client.lease_grant(3600).await.unwrap().id;
    let ended = client.lease_grant(3600).await.unwrap().id;
    let writers = Writers::start(&client, lease, rate);
    let destination = restored(&from);
    let (there, to) = (
        destination.client().with_deadline(Duration::from_secs(30)),
        destination.endpoints(),
    );

    let mut following = Following::start(&["--endpoints", &from, &to]);
    write_large_revisions(&client).await;
    following.catches_up(&client, &there).await;
    drop(following);
    // While nobody follows, one lease begins and ends with its key, one ends and one begins without keys.
    let brief = client.lease_grant(60).await.unwrap().id;
    client.put("brief", "1").lease(brief).await.unwrap();
    client.lease_revoke(brief).await.unwrap();
    client.lease_revoke(ended).await.unwrap();
    let unused = client.lease_grant(1234).await.unwrap().id;

    let said = dipperctl(&["--endpoints", &from, "move", &to]);
    println!("{said}");
    let moved_at = said
        .split_once("moved at revision ")
        .unwrap()
        .1
        .split(';')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    writers.end_at(&there, moved_at).await;
    for refused in [
        client.delete("large").await.err(),
        client.lease_revoke(lease).await.err(),
    ] {
        assert_eq!(refused.unwrap().row(), Some(&ServerError::Corrupt));
    }
    assert!(refusal(&["--endpoints", &from, "move", &to]).contains("alarm CORRUPT"));
    for (id, ttl) in [(lease, 3600), (unused, 1234), (ended, 0), (brief, 0)] {
        let found = there
            .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
            .await;
        assert_eq!(found.unwrap().granted_ttl, ttl);
    }
    client.disarm_alarms().await.unwrap();
    assert_same_keys(&client, &there, moved_at).await;
    destination
}

fn to_dipper(from: &str) -> Members {
    follower_of(&["--endpoints", from])
}

fn to_etcd(etcd: &Path, from: &str) -> Members {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("snapshot").display().to_string();
    dipperctl(&["--endpoints", from, "snapshot", "save", &file]);
    Members::of(
        etcd,
        &[
            etcd.with_file_name("etcdutl").to_str().unwrap(),
            "snapshot",
            "restore",
            &file,
        ],
    )
}

async fn there_and_back(etcd: &Path, megabytes: usize, rate: u32, rate_back: u32) {
    let source = Members::of(etcd, &[]);
    let client = source.client().with_deadline(Duration::from_secs(30));
    client.user_add("app", "secret").await.unwrap();
    for megabyte in 0..megabytes {
        let mut txn = client.txn();
        for key in 0..100 {
            txn = txn.then_put(
                format!("stored/{megabyte}/{key}"),
                format!("{megabyte:05}{key:05}").repeat(1000),
            );
        }
        txn.await.unwrap();
    }
    let dipper = move_under(rate, &source, to_dipper).await;
    drop(source);
    move_under(rate_back, &dipper, |from| to_etcd(etcd, from)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_etcd_moves_to_dipper_and_back() {
    let etcd = peers::etcd_37();
    there_and_back(&etcd, 2, 200, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_versions_of_etcd_move_to_dipper() {
    for etcd in &[peers::etcd_35(), peers::etcd()] {
        move_under(100, &Members::of(etcd, &[]), to_dipper).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-move runs it: it takes minutes, and 15 GB of disk"]
async fn a_gigabyte_moves_under_a_thousand_writes_a_second() {
    there_and_back(&peers::etcd_37(), 1000, 1000, 100).await;
}

#[tokio::test]
async fn a_write_at_an_etcd_that_follows_ends_the_move() {
    let etcd = peers::etcd_37();
    let source = Members::start();
    let (client, from) = (source.client(), source.endpoints());
    // More keys than are compared before the first change is sent.
    for key in 0..50 {
        client.put(format!("key/{key}"), "1").await.unwrap();
    }
    let destination = to_etcd(&etcd, &from);
    client.put("last", "ours").await.unwrap();
    destination.client().put("last", "else").await.unwrap();
    let said = refusal(&["--endpoints", &from, "move", &destination.endpoints()]);
    assert!(said.contains("the clusters differ: the source has \"last\""), "{said}");
    client.put("last", "still").await.unwrap();
}
