//! `move --prefix` into a cluster that is in use, and back. `jepsen/transfers` interrupts it.

use std::time::Duration;

use dipper_client::{
    Client, Error, Watcher,
    etcdserverpb::{LeaseGrantRequest, LeaseTimeToLiveRequest},
    follow::{Arrival, ArrivalLoad, MoveStep, PrefixMove, Step},
    mvccpb::{Event, KeyValue},
};
use testkit::{Cluster, Kind, copies::State, process::all_text, text::assert_contains};
use tokio::time::timeout;

use super::{
    archive::await_revision,
    members::{DIPPERCTL, dipperctl, refusal, run, wait_for, wait_for_async},
    move_limits::Single,
};

const WAIT: Duration = Duration::from_mins(1);

/// Starts a cluster with the `keys`.
pub async fn cluster_with(keys: &[&str], flags: &[&str]) -> Single {
    let mut cluster = Cluster::start(Kind::Dipper, 1, flags);
    cluster.await_version();
    let single = Single::of(cluster);
    for key in keys {
        single.client.put((*key).to_owned(), "1").await.unwrap();
    }
    single
}

fn arguments<'a>(source: &'a Single, options: &'a str, destination: &'a Single) -> Vec<&'a str> {
    let fixed = ["--endpoints", &source.url, "move", "--prefix=pods/", &destination.url];
    fixed.into_iter().chain(options.split_whitespace()).collect()
}

fn move_pods(source: &Single, destination: &Single) -> String {
    dipperctl(&arguments(source, "--yes --max-pause=1m", destination))
}

/// Returns the keys with `prefix` without their last revisions, and the lowest of those.
pub async fn records(client: &Client, prefix: &str) -> (Vec<KeyValue>, i64) {
    let mut pairs = client.get(prefix.to_owned()).prefix().await.unwrap().kvs;
    let revisions = pairs.iter_mut().map(|pair| std::mem::take(&mut pair.mod_revision));
    let lowest = revisions.min().unwrap_or(i64::MAX);
    (pairs, lowest)
}

async fn next_events(watcher: &mut Watcher) -> Result<Vec<Event>, Error> {
    Ok(timeout(WAIT, watcher.next()).await.unwrap().unwrap()?.events)
}

pub async fn take(cluster: &Single, step: Step) {
    cluster.client.move_step(&MoveStep { step: Some(step) }).await.unwrap();
}

/// Returns a move of the pods whose other side is `other`.
async fn move_with(other: &Single) -> PrefixMove {
    PrefixMove {
        id: 1,
        prefixes: vec!["pods/".into()],
        destination: other.url.clone(),
        destination_id: cluster_id(other).await,
        ..PrefixMove::default()
    }
}

async fn cluster_id(cluster: &Single) -> u64 {
    cluster.client.status().await.unwrap().header.unwrap().cluster_id
}

fn log_of(cluster: &Single) -> String {
    cluster.cluster.member(0).log_text()
}

#[tokio::test]
async fn prefix_moves_into_a_cluster_in_use_and_back_without_disturbing_other_keys() {
    let main = cluster_with(&["nodes/a", "pods/a", "pods/a", "pods/gone"], &[]).await;
    let other = cluster_with(&["nodes/a"], &[]).await;
    let lease = main.client.lease_grant(600).await.unwrap().id;
    main.client
        .put("pods/held", vec![7; 1 << 20])
        .lease(lease)
        .await
        .unwrap();
    // The third move finds the old copy removed, and the second finds it present.
    for (round, (source, destination)) in [(&main, &other), (&other, &main), (&main, &other)]
        .into_iter()
        .enumerate()
    {
        source.client.put(format!("pods/{round}"), "new").await.unwrap();
        source
            .client
            .delete(format!("pods/{}", round.wrapping_sub(1)))
            .await
            .unwrap();
        let (expected, _) = records(&source.client, "pods/").await;
        let (last, before) = (source.revision().await, destination.revision().await);
        let mut unrelated = destination.client.watch("nodes/").prefix().await.unwrap();
        let covering = destination.client.watch("").from_key().await;
        assert!(covering.is_ok());
        assert_contains(&refusal(&arguments(source, "", destination)), "Add --yes");
        assert_contains(&move_pods(source, destination), "moved at revision");

        let (found, lowest) = records(&destination.client, "pods/").await;
        assert!(found == expected && lowest > last.max(before));
        assert_contains(
            &source.client.get("pods/a").await.unwrap_err().to_string(),
            &destination.url,
        );
        let request = LeaseTimeToLiveRequest { id: lease, keys: true };
        let held = destination.client.lease_time_to_live(request).await.unwrap();
        assert!(held.ttl > 0 && held.granted_ttl == 600 && held.keys == ["pods/held"]);
        let resumed = destination
            .client
            .watch("pods/")
            .prefix()
            .start_revision(last + 1)
            .await;
        for mut ended in [resumed, covering].into_iter().flatten() {
            assert!(matches!(next_events(&mut ended).await, Err(Error::Compacted { .. })));
        }
        let listed = destination.revision().await;
        let mut fresh = destination
            .client
            .watch("")
            .from_key()
            .start_revision(listed)
            .await
            .unwrap();
        destination.client.put("nodes/b", "1").await.unwrap();
        for watcher in [&mut unrelated, &mut fresh] {
            let events = next_events(watcher).await.unwrap();
            assert_eq!(events[0].kv.as_ref().unwrap().key, "nodes/b");
        }
        assert_eq!(destination.client.get("nodes/a").revision(2).await.unwrap().count, 1);
        if round == 1 {
            dipperctl(&arguments(source, "--remove-copy", destination));
        }
    }
    wait_for("the members to log the moves", || {
        log_of(&main).contains("a move of key prefixes has finished")
    });
}

#[tokio::test]
async fn destination_that_cannot_take_the_keys_is_refused_and_unchanged() {
    let source = cluster_with(&["pods/a"], &[]).await;
    let destination = cluster_with(&["pods/own"], &["--quota-backend-bytes=1000000"]).await;
    let assert_refused = async |text: &str| {
        let before = [&source, &destination].map(|cluster| State::of(&cluster.url));
        assert_contains(&refusal(&arguments(&source, "--yes", &destination)), text);
        State::of(&source.url).assert_copies(&before[0]);
        State::of(&destination.url).assert_copies(&before[1]);
    };
    assert_refused("already has 1 keys with the prefix").await;
    destination.client.delete("pods/own").await.unwrap();

    source.client.put("pods/a", vec![7; 950_000]).await.unwrap();
    assert_refused("90% of its quota").await;

    for cluster in [&source, &destination] {
        let request = LeaseGrantRequest { id: 7, ttl: 600 };
        cluster.client.lease_grant_with(request).await.unwrap();
    }
    source.client.put("pods/a", "1").lease(7).await.unwrap();
    assert_refused("both clusters have a lease with the ID 0000000000000007").await;
    destination.client.lease_revoke(7).await.unwrap();

    let admin = |cluster: &Single, command: &str| {
        let fixed = ["--endpoints", &cluster.url, "--user=root:secret"];
        dipperctl(&fixed.into_iter().chain(command.split(' ')).collect::<Vec<_>>());
    };
    let enable = |cluster: &Single| {
        for command in [
            "user add root:secret",
            "user add app:app",
            "role add app",
            "user grant-role app app",
        ] {
            admin(cluster, command);
        }
        admin(cluster, "user grant-role root root");
        admin(cluster, "auth enable");
    };
    let as_root = arguments(
        &source,
        "--yes --max-pause=1m --user=root:secret --dest-user=root:secret",
        &destination,
    );
    enable(&source);
    admin(&source, "role grant-permission app readwrite p --prefix");
    assert_contains(&refusal(&as_root), "would serve the keys to any client");
    enable(&destination);
    admin(&destination, "role grant-permission app read pods/ --prefix");
    assert_contains(&refusal(&as_root), "the user \"app\" may write");
    admin(&destination, "role grant-permission app readwrite pods/ --prefix");
    dipperctl(&as_root);
}

#[tokio::test]
async fn source_reopens_the_keys_of_a_dead_move_and_logs_it() {
    let mut source = cluster_with(&["pods/a"], &[]).await;
    let destination = cluster_with(&["nodes/a"], &[]).await;
    let dead = PrefixMove {
        timeout_ms: 1_000,
        source_id: cluster_id(&source).await,
        ..move_with(&destination).await
    };
    // This cluster may be a copy of the one that has confirmed the second move.
    let copied = PrefixMove {
        id: 2,
        prefixes: vec!["leases/".into()],
        timeout_ms: 1,
        source_id: 1,
        ..dead.clone()
    };
    take(&source, Step::Close(dead.clone())).await;
    take(&source, Step::Close(copied)).await;
    source.cluster.kill(0);
    source.cluster.restart_ready(0);
    wait_for_async("the keys to reopen", async || {
        source.client.put("pods/a", "2").await.is_ok()
    })
    .await;
    source.client.get("leases/a").await.unwrap_err();
    let step = Some(Step::Confirm(dead));
    source.client.move_step(&MoveStep { step }).await.unwrap_err();
    wait_for("the log", || log_of(&source).contains("a move was abandoned"));
    assert_contains(&log_of(&source), "a move has closed key prefixes");
    assert_contains(&log_of(&source), "pods/");
}

#[tokio::test]
async fn stopped_copy_is_reported_and_then_abandoned_or_finished() {
    const LOST: &str = "--abandon --force";
    for (is_confirmed, option) in [(false, "--abandon"), (false, ""), (true, ""), (false, LOST)] {
        let mut source = cluster_with(&["pods/a"], &[]).await;
        let destination = cluster_with(&["nodes/a"], &[]).await;
        let kv = source.client.get("pods/a").await.unwrap().kvs.pop();
        let arrival = PrefixMove {
            arrival: Some(Box::<Arrival>::default()),
            ..move_with(&source).await
        };
        let load = ArrivalLoad {
            number: 1,
            source_revision: 2,
            changes: vec![Event { kv, ..Event::default() }],
            source_move_id: 1,
            ..ArrivalLoad::default()
        };
        take(&destination, Step::Expect(arrival)).await;
        take(&source, Step::Close(move_with(&destination).await)).await;
        take(&destination, Step::Load(load)).await;
        let report = all_text(&run(DIPPERCTL, &destination.url, &["doctor", "--watch=100ms"], ""));
        assert_contains(&report, "into this cluster has not finished");
        assert_contains(
            &refusal(&arguments(&destination, "", &source)),
            "still moving into the source",
        );
        if is_confirmed {
            take(&source, Step::Confirm(move_with(&destination).await)).await;
            assert_contains(&refusal(&arguments(&source, "--abandon", &destination)), "is confirmed");
            assert_contains(
                &refusal(&arguments(&source, "--remove-copy", &destination)),
                "not open yet",
            );
        }
        if option == LOST {
            assert_contains(&refusal(&arguments(&destination, LOST, &source)), "While it runs");
            source.cluster.kill(0);
            dipperctl(&arguments(&destination, LOST, &source));
            assert_eq!(destination.client.get("").from_key().await.unwrap().count, 1);
            continue;
        }
        dipperctl(&arguments(&source, option, &destination));
        let is_moved = option.is_empty();
        assert_eq!(source.client.get("pods/a").await.is_err(), is_moved);
        assert_eq!(
            destination.client.get("pods/a").await.unwrap().count,
            i64::from(is_moved)
        );
    }
}

#[tokio::test]
async fn archive_restores_a_cluster_across_an_arrival_and_doctor_names_clients_left_behind() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let source = cluster_with(&["pods/a"; 20], &[]).await;
    let destination = cluster_with(&["nodes/a"], &[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 2);
    move_pods(&source, &destination);
    destination.client.put("pods/b", "1").await.unwrap();
    await_revision(&archive, destination.revision().await);
    assert_contains(&dipperctl(&["snapshot", "verify", "--from", &archive]), "gaps: 0");
    let mut restored = Cluster::prepare_dipper(1, &[]);
    let restore = ["snapshot", "restore", "--from", &archive, "--bump-revision=0"];
    restored.restore_all(std::path::Path::new(DIPPERCTL), &restore);
    restored.start_all();
    State::of(restored.client_url(0)).assert_copies(&State::of(&destination.url));

    let doctor = || {
        let url = source.url.clone();
        tokio::task::spawn_blocking(move || all_text(&run(DIPPERCTL, &url, &["doctor"], "")))
    };
    assert!(!doctor().await.unwrap().contains("still request"));
    let report = doctor();
    let has_ended = async || source.client.get("pods/a").await.is_err() && report.is_finished();
    wait_for_async("doctor", has_ended).await;
    assert_contains(&report.await.unwrap(), "which this cluster refuses: 127.0.0.1\n");
}
