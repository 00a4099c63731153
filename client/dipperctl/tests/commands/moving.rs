//! Tests `dipperctl move` from a live etcd cluster to Dipper and back, under write load. Every acknowledged write must
//! keep its revision.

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
use testkit::{
    Kind,
    copies::{State, add_lease_and_user},
    programs,
    text::assert_contains,
};
use tokio::{
    sync::SetOnce,
    task::JoinSet,
    time::{interval, sleep},
};

use super::{
    follow::{Following, follower_of, revision, write_large_revisions},
    members::{Members, dipperctl, dipperctl_within, refusal, reopen_moved, wait_for_async},
};

/// Puts per second for each writer.
const WRITER_RATE: u32 = 10;

/// Number of revisions that `follow` may leave for `move` to copy.
const LAG_MAX: i64 = 20_000;

/// Size of a source above which its state does not fit in one response, so that only its keys are compared.
const DUMP_BYTES_MAX: i64 = 200 << 20;

/// Page size for the writers' keys. It is large because etcd counts all remaining keys for every page.
const WRITTEN_PAGE_KEYS: i64 = 50_000;

/// Clients that write to the source until it rejects writes, and then to the destination.
struct Writers {
    tasks: JoinSet<Vec<(String, i64, Instant)>>,
    destination: Arc<SetOnce<Client>>,
    stop: Arc<AtomicBool>,
}

impl Writers {
    fn start(source: &Client, lease: i64, rate: u32) -> Self {
        let (destination, stop) = (Arc::new(SetOnce::<Client>::new()), Arc::new(AtomicBool::new(false)));
        let mut tasks = JoinSet::new();
        for writer in 0..rate / WRITER_RATE {
            let (mut client, destination, stop) = (source.clone(), Arc::clone(&destination), Arc::clone(&stop));
            tasks.spawn(async move {
                sleep(Duration::from_secs(1) * writer / rate).await;
                let (mut written, mut ticks) = (Vec::new(), interval(Duration::from_secs(1) / WRITER_RATE));
                for number in (0..100_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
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
                        // An unacknowledged write may or may not have been applied.
                        Err(_) => {}
                    }
                }
                written
            });
        }
        Self {
            tasks,
            destination,
            stop,
        }
    }

    /// Redirects the writers to `destination`, which took over at revision `moved_at`, and checks every acknowledged
    /// write.
    async fn finish_and_verify(self, destination: &Client, moved_at: i64) {
        self.destination.set(destination.clone()).unwrap();
        wait_for_async("writes to the destination", async || {
            destination.get("any").await.unwrap().header.unwrap().revision > moved_at + 20
        })
        .await;
        self.stop.store(true, Ordering::Relaxed);
        let mut written = self.tasks.join_all().await.concat();
        written.sort_by_key(|(_, revision, _)| *revision);
        let (mut pages, mut stored) = (
            destination.get("written/").prefix().pages(WRITTEN_PAGE_KEYS),
            BTreeMap::new(),
        );
        while let Some(page) = pages.next().await {
            stored.extend(page.unwrap().kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)));
        }
        for (key, revision, _) in &written {
            assert_eq!(stored.get(key.as_bytes()), Some(revision), "{key}");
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

/// Migrates `source` to a new cluster while clients send `rate` writes/s. The `restored` callback creates the new
/// cluster from a snapshot of `source`.
async fn move_under_load(rate: u32, source: &Members, restored: impl FnOnce(&str) -> Members) -> Members {
    let (client, from) = (
        source.client().with_deadline(Duration::from_secs(30)),
        source.endpoints(),
    );
    let is_small = client.status().await.unwrap().db_size < DUMP_BYTES_MAX;
    add_lease_and_user(&source.urls[0], &from);
    let lease = client.lease_grant(3600).await.unwrap().id;
    let ended = client.lease_grant(3600).await.unwrap().id;
    let writers = Writers::start(&client, lease, rate);
    let destination = restored(&from);
    let (destination_client, to) = (
        destination.client().with_deadline(Duration::from_secs(30)),
        destination.endpoints(),
    );

    let mut following = Following::start(&["--endpoints", &from, &to]);
    write_large_revisions(&client).await;
    // etcd sends a long backlog slowly (see docs/operate/standby.md), and the writers add to it meanwhile.
    for round in 1.. {
        let reached = following.wait_for_catch_up(&client, &destination_client).await;
        let lag = revision(&client).await - reached;
        if lag <= LAG_MAX {
            break;
        }
        assert!(round < 10, "the destination is still {lag} revisions behind");
    }
    drop(following);
    // Change leases while `follow` is stopped. Grant and revoke a lease that has a key, revoke an older lease that has
    // no keys, and grant a new lease.
    let brief = client.lease_grant(60).await.unwrap().id;
    client.put("brief", "1").lease(brief).await.unwrap();
    client.lease_revoke(brief).await.unwrap();
    client.lease_revoke(ended).await.unwrap();
    let unused = client.lease_grant(1234).await.unwrap().id;

    // `move` compares every key while the writers add more.
    let limit = Duration::from_mins(if is_small { 4 } else { 20 });
    let output = dipperctl_within(limit, &["--endpoints", &from, "move", &to]);
    println!("{output}");
    let (_, rest) = output.split_once("moved at revision ").unwrap();
    let moved_at = rest.split(';').next().unwrap().parse().unwrap();
    // The writers are still waiting for the destination.
    let moved = is_small.then(|| State::of(&destination.urls[0]));
    writers.finish_and_verify(&destination_client, moved_at).await;
    for refused in [
        client.delete("large").await.err(),
        client.lease_revoke(lease).await.err(),
    ] {
        assert_eq!(refused.unwrap().row(), Some(&ServerError::Corrupt));
    }
    assert!(refusal(&["--endpoints", &from, "move", &to]).contains("alarm CORRUPT"));
    for (id, ttl) in [(lease, 3600), (unused, 1234), (ended, 0), (brief, 0)] {
        let found = destination_client
            .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false })
            .await;
        assert_eq!(found.unwrap().granted_ttl, ttl);
    }
    reopen_moved(&source.urls[0], None);
    match moved {
        Some(moved) => moved.assert_copies(&State::of(&source.urls[0])),
        None => assert_same_keys(&client, &destination_client, moved_at).await,
    }
    destination
}

async fn assert_same_keys(one: &Client, other: &Client, revision: i64) {
    let clients = [one, other].map(|client| client.with_deadline(Duration::from_mins(1)));
    for (from, to, keys) in [("\0", "written/", 2000), ("written/", "\0", WRITTEN_PAGE_KEYS)] {
        let [mut one, mut other] = clients
            .each_ref()
            .map(|client| client.get(from).range_end(to).revision(revision).pages(keys));
        while let Some(page) = one.next().await {
            assert!(
                page.unwrap().kvs == other.next().await.unwrap().unwrap().kvs,
                "keys differ at revision {revision}"
            );
        }
        assert!(other.next().await.is_none());
    }
}

fn to_dipper(from: &str) -> Members {
    follower_of(&["--endpoints", from])
}

fn to_etcd(etcd: &Path, from: &str) -> Members {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("snapshot").display().to_string();
    dipperctl(&["--endpoints", from, "snapshot", "save", &file]);
    Members::of(
        &Kind::Etcd { binary: etcd.into() },
        &[
            etcd.with_file_name("etcdutl").to_str().unwrap(),
            "snapshot",
            "restore",
            &file,
        ],
    )
}

async fn move_to_dipper_and_back(etcd: &Path, megabytes: usize, rate: u32, rate_back: u32) {
    let source = Members::of(&Kind::Etcd { binary: etcd.into() }, &[]);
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
    let dipper = move_under_load(rate, &source, to_dipper).await;
    drop(source);
    move_under_load(rate_back, &dipper, |from| to_etcd(etcd, from)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn moves_live_etcd_to_dipper_and_back() {
    let etcd = programs::etcd_37();
    move_to_dipper_and_back(&etcd, 2, 200, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-compat: needs etcd 3.4 and 3.5"]
async fn moves_older_etcd_versions_to_dipper() {
    for etcd in &[programs::etcd_35(), programs::etcd()] {
        move_under_load(100, &Members::of(&Kind::Etcd { binary: etcd.into() }, &[]), to_dipper).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by make suite NAME=move: takes minutes and needs 15 GB of disk"]
async fn moves_1_gb_under_1000_writes_per_second() {
    move_to_dipper_and_back(&programs::etcd_37(), 1000, 1000, 100).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn stray_write_to_etcd_destination_aborts_move() {
    let etcd = programs::etcd_37();
    let source = Members::start();
    let (client, from) = (source.client(), source.endpoints());
    // Write more keys than the initial comparison covers, so that the mismatch is found only later.
    for key in 0..50 {
        client.put(format!("key/{key}"), "1").await.unwrap();
    }
    let destination = to_etcd(&etcd, &from);
    client.put("last", "ours").await.unwrap();
    destination.client().put("last", "else").await.unwrap();
    let output = refusal(&["--endpoints", &from, "move", &destination.endpoints()]);
    assert_contains(&output, "the clusters differ: both have \"last\"");
    client.put("last", "still").await.unwrap();
}
