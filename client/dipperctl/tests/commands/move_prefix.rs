//! `move --prefix`: what clients of the two clusters see, and what the command refuses. `move_seeds` interrupts it.

use std::{path::Path, time::Duration};

use dipper_client::{
    Client, Code, Error,
    etcdserverpb::{LeaseTimeToLiveRequest, request_op::Request},
    follow::{MoveStep, PrefixMove, Step},
};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    process::all_text,
    text::assert_contains,
};
use tokio::time::{sleep, timeout};

use super::{
    archive::await_revision,
    follow::{Following, fill},
    members::{DIPPERCTL, dipperctl, refusal, run, wait_for, wait_for_async},
    move_limits::Single,
};

const WAIT: Duration = Duration::from_mins(1);

async fn source_with(flags: &[&str]) -> Single {
    let mut cluster = Cluster::start(Kind::Dipper, 1, flags);
    cluster.await_version();
    let source = Single::of(cluster);
    for key in ["pods/a", "pods/b", "nodes/a"] {
        source.client.put(key, "1").await.unwrap();
    }
    source
}

/// Starts a member from `snapshot restore` with `arguments`.
fn restore(arguments: &[&str]) -> Single {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    cluster.restore_all(Path::new(DIPPERCTL), &[&["snapshot", "restore"], arguments].concat());
    cluster.start_all();
    Single::of(cluster)
}

/// Starts a member from a new snapshot of the cluster at `endpoints`.
pub fn copy_of(endpoints: &str, flags: &[&str]) -> Single {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("snapshot").display().to_string();
    dipperctl(&["--endpoints", endpoints, "snapshot", "save", &file]);
    restore(&[&[&file[..]], flags].concat())
}

fn pods_of(source: &Single) -> Single {
    source.standby(&[], &["--prefix=pods/"])
}

fn arguments<'a>(source: &'a Single, option: &'a str, destination: &'a str) -> Vec<&'a str> {
    let fixed = ["--endpoints", &source.url, "move", "--prefix=pods/", destination];
    fixed.into_iter().chain(option.split_whitespace()).collect()
}

fn move_pods(source: &Single, destination: &Single) -> String {
    dipperctl(&arguments(source, "--max-pause=1m", &destination.url))
}

/// Checks that a request was refused, or a watch canceled, with an error that names `destination`.
#[track_caller]
fn assert_moved<T>(result: Result<T, Error>, destination: &str) {
    match result {
        Err(Error::Server {
            code: Code::FailedPrecondition | Code::Cancelled,
            text,
            ..
        }) => assert_contains(&text, &format!("to the cluster at {destination}")),
        other => panic!("not refused as moved: {:?}", other.err()),
    }
}

async fn assert_refuses_pods(client: &Client, destination: &str) {
    client.get("nodes/a").await.unwrap();
    assert_moved(client.put("pods/new", "1").await, destination);
    assert_moved(client.delete("pods/").prefix().await, destination);
    assert_moved(client.get("pods/a").serializable().await, destination);
    assert_moved(client.get("pods/").prefix().revision(3).await, destination);
    assert_moved(client.watch("pods/").prefix().start_revision(2).await, destination);
    let get = Request::RequestRange(client.get("pods/a").into_request());
    assert_moved(client.txn().then(get.clone()).await, destination);
    let nested = Request::RequestTxn(client.txn().then(get).into_request());
    assert_moved(client.txn().then_put("nodes/a", "2").then(nested).await, destination);
}

#[tokio::test]
async fn move_is_refused_until_the_destination_has_its_own_archive() {
    let directory = tempfile::tempdir().unwrap();
    let [shared, own] = ["shared", "own"].map(|name| directory.path().join(name).display().to_string());
    let source = source_with(&[&format!("--backup-to={shared}")]).await;
    await_revision(&shared, 4);
    for option in ["", "--prefix=pods/"] {
        let option: Vec<_> = option.split_whitespace().collect();
        let mut destination = source.standby(&[], &option);
        let restart_with = |cluster: &mut Cluster, archive: &str| {
            cluster.kill(0);
            cluster.member_mut(0).set_flag("backup-to", archive);
            cluster.restart_ready(0);
        };
        // The flags differ, but the directory is the same.
        restart_with(&mut destination.cluster, &format!("file://{shared}/"));
        wait_for("the destination to read its archive", || {
            destination.cluster.metrics(0).contains("dipper_archive_shared{")
        });
        let command = ["--endpoints", &source.url, "move", "--max-pause=1m", &destination.url];
        assert_contains(&refusal(&[&command[..], &option].concat()), "their own --backup-to");
        source.client.put("pods/a", "still open").await.unwrap();
        if !option.is_empty() {
            restart_with(&mut destination.cluster, &own);
            assert_contains(&move_pods(&source, &destination), "moved at revision");
        }
    }
}

#[tokio::test]
async fn source_refuses_moved_keys_after_a_restart_and_every_kind_of_restore() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let mut source = source_with(&[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 4);
    let destination = pods_of(&source);
    assert_contains(&move_pods(&source, &destination), "moved at revision 4");
    destination.client.put("pods/a", "2").await.unwrap();
    for option in ["", "--remove-copy"] {
        if !option.is_empty() {
            assert_contains(
                &dipperctl(&arguments(&source, option, &destination.url)),
                "removed 2 keys",
            );
        }
        source.client.put("nodes/b", option).await.unwrap();
        await_revision(&archive, source.revision().await);
        source.cluster.kill(0);
        source.cluster.restart_ready(0);
        for copy in [&source, &copy_of(&source.url, &[]), &restore(&["--from", &archive])] {
            assert_refuses_pods(&copy.client, &destination.url).await;
            let doctor = all_text(&run(DIPPERCTL, &copy.url, &["doctor"], ""));
            assert_contains(
                &doctor,
                &format!("\"pods/\" moved to {} at revision 4", destination.url),
            );
            assert_contains(&doctor, "The move has finished");
            assert_eq!(
                doctor.contains("still stores the old copy"),
                option.is_empty(),
                "{doctor}"
            );
        }
    }
    State::of(&restore(&["--from", &archive, "--bump-revision=0"]).url).assert_copies(&State::of(&source.url));
}

#[tokio::test]
async fn watches_end_on_the_source_resume_on_the_destination_and_never_see_the_removal() {
    let source = source_with(&[]).await;
    let client = &source.client;
    let deleted = client.delete("pods/b").await.unwrap().header.unwrap().revision;
    // The prefix is quiet for longer than the first steps of the search for its last change.
    for _ in 0..100 {
        client.put("nodes/a", "2").await.unwrap();
    }
    let destination = pods_of(&source);
    let mut inside = client.watch("pods/").prefix().await.unwrap();
    let mut across = client.watch("").from_key().await.unwrap();
    let mut outside = client.watch("nodes/").prefix().await.unwrap();
    move_pods(&source, &destination);
    assert_moved(timeout(WAIT, inside.next()).await.unwrap().unwrap(), &destination.url);
    let ended = timeout(WAIT, across.next()).await.unwrap().unwrap();
    assert!(matches!(ended, Err(Error::Compacted { .. })), "{ended:?}");
    let listed = client.get("").from_key().await.unwrap();
    assert_eq!((listed.count, listed.kvs.len()), (1, 1));
    let after_list = listed.header.unwrap().revision + 1;
    let mut new = client.watch("").from_key().start_revision(after_list).await.unwrap();

    let written = destination
        .client
        .put("pods/c", "1")
        .await
        .unwrap()
        .header
        .unwrap()
        .revision;
    // The source has skipped the revision after the move.
    assert_eq!(written, source.revision().await);
    let resume = |from| destination.client.watch("pods/").prefix().start_revision(from);
    let batch = resume(deleted + 1).await.unwrap().next().await.unwrap().unwrap();
    assert_eq!(batch.events[0].kv.as_ref().unwrap().mod_revision, written);
    let missed = resume(deleted).await.unwrap().next().await.unwrap();
    assert!(matches!(missed, Err(Error::Compacted { .. })), "{missed:?}");

    // A client that was disconnected during the move still has the pods in its cache.
    let mut old = client.watch("").from_key().start_revision(written).await.unwrap();
    assert!(matches!(old.next().await.unwrap(), Err(Error::Compacted { .. })));
    dipperctl(&arguments(&source, "--remove-copy", &destination.url));
    assert_eq!(client.get("").from_key().await.unwrap().count, 1);
    client.put("nodes/z", "1").await.unwrap();
    for watcher in [&mut outside, &mut new] {
        let batch = timeout(WAIT, watcher.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(batch.events[0].kv.as_ref().unwrap().key, "nodes/z");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn moved_lease_expires_only_on_the_destination_unless_the_move_is_abandoned() {
    let mut source = source_with(&[]).await;
    let mut destination = pods_of(&source);
    let lease = source.client.lease_grant(5).await.unwrap().id;
    let renewals = source.client.lease_keep_alive(lease);
    source.client.put("pods/held", "1").lease(lease).await.unwrap();
    move_pods(&source, &destination);
    let request = LeaseTimeToLiveRequest { id: lease, keys: false };
    assert_eq!(source.client.lease_time_to_live(request).await.unwrap().ttl, -1);
    assert_moved(source.client.lease_revoke(lease).await, &destination.url);
    assert_moved(source.client.put("nodes/b", "1").lease(lease).await, &destination.url);
    let closed_at = source.revision().await;
    source.cluster.kill(0);
    source.cluster.restart_ready(0);
    let is_gone = async |cluster: &Single| cluster.client.get("pods/held").await.unwrap().count == 0;
    wait_for_async("the lease to expire", async || is_gone(&destination).await).await;
    drop(renewals);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(source.revision().await, closed_at);

    assert_contains(
        &refusal(&arguments(&source, "--abandon --force", &destination.url)),
        "accepts writes",
    );
    let other = Cluster::prepare_dipper(1, &[]);
    assert_contains(
        &refusal(&arguments(&source, "--abandon --force", &other.endpoints())),
        "Name those endpoints",
    );
    destination.cluster.kill(0);
    assert_contains(
        &refusal(&arguments(&source, "--abandon", &destination.url)),
        "may have accepted writes",
    );
    assert_contains(
        &refusal(&arguments(&source, "--remove-copy", &destination.url)),
        "only usable copy",
    );
    let mut watcher = source.client.watch("nodes/a").await.unwrap();
    let raised = closed_at + 1_000_000_000;
    assert_contains(
        &dipperctl(&arguments(&source, "--abandon --force", &destination.url)),
        &format!("after revision {raised}"),
    );
    let ended = timeout(WAIT, watcher.next()).await.unwrap().unwrap();
    assert!(
        matches!(ended, Err(Error::Compacted { compact_revision }) if compact_revision == raised),
        "{ended:?}"
    );
    wait_for_async("the lease to expire again", async || is_gone(&source).await).await;
}

#[tokio::test]
async fn old_copy_is_removed_only_if_the_destination_holds_the_move() {
    let source = source_with(&[]).await;
    let (destination, stale) = (pods_of(&source), copy_of(&source.url, &[]));
    move_pods(&source, &destination);
    let unrelated = Single::start(Kind::Dipper);
    for _ in 0..5 {
        unrelated.client.put("events/a", "1").await.unwrap();
    }
    let restored = copy_of(&destination.url, &[]);
    for (option, wrong, reason) in [
        ("--remove-copy", &unrelated, "has no key with the prefix \"pods/\""),
        (
            "--remove-copy --force",
            &unrelated,
            "has no key with the prefix \"pods/\"",
        ),
        ("--remove-copy --allow-empty", &unrelated, "another cluster"),
        ("--remove-copy", &stale, "another cluster"),
        ("--remove-copy", &restored, "--remove-copy --force"),
    ] {
        assert_contains(&refusal(&arguments(&source, option, &wrong.url)), reason);
    }
    let removal = arguments(&source, "--remove-copy --force", &restored.url);
    assert_contains(&dipperctl(&removal), "removed 2 keys");
}

#[tokio::test]
async fn archive_restores_both_sides_of_a_move_that_was_taken_back() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let source = source_with(&[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 4);
    let before = State::of(&source.url);
    let mut destination = pods_of(&source);
    move_pods(&source, &destination);
    destination.cluster.kill(0);
    dipperctl(&arguments(&source, "--abandon --force", &destination.url));
    State::of(&source.url).assert_copies(&before.clone().bumped(1_000_000_001));
    source.client.put("pods/a", "back").await.unwrap();
    let is_archived = async || source.cluster.metric(0, "dipper_archive_restorable_revision") > 1_000_000_005.0;
    wait_for_async("the range after the gap", is_archived).await;

    let from = ["--from", &archive, "--bump-revision=0"];
    State::of(&restore(&from).url).assert_copies(&State::of(&source.url));
    State::of(&restore(&[&from[..], &["--revision=4"]].concat()).url).assert_copies(&before);
    dipperctl(&["snapshot", "verify", "--from", &archive]);
}

#[tokio::test]
async fn move_that_dies_after_its_confirmation_is_reported_until_it_is_resumed() {
    for is_opened in [false, true] {
        let source = source_with(&[]).await;
        let destination = pods_of(&source);
        let header = destination.client.get("pods/a").await.unwrap().header.unwrap();
        let moved = PrefixMove {
            id: 1,
            prefixes: vec!["pods/".into()],
            destination: destination.url.clone(),
            destination_id: header.cluster_id,
            ..PrefixMove::default()
        };
        for step in [Step::Close(moved.clone()), Step::Confirm(moved)] {
            source.client.move_step(&MoveStep { step: Some(step) }).await.unwrap();
        }
        if is_opened {
            dipperctl(&["follow", "--end", "--force", &destination.url]);
        }
        assert_eq!(destination.client.put("pods/a", "2").await.is_ok(), is_opened);
        let is_alerting = || source.cluster.metric(0, "dipper_moves_unfinished") > 0.0;
        let doctor = || all_text(&run(DIPPERCTL, &source.url, &["doctor"], ""));
        assert!(is_alerting());
        let report = doctor();
        assert_contains(&report, "is confirmed but has not finished");
        assert_contains(&report, &format!("move --prefix pods/ --resume {}", destination.url));

        // A destination that cannot be reached with these flags ends the command.
        let with_tls = destination.url.replace("http:", "https:");
        let unreachable = arguments(&source, "--resume --command-timeout=2s", &with_tls);
        assert_contains(&refusal(&unreachable), "with the --dest-* flags");

        dipperctl(&arguments(&source, "--resume", &destination.url));
        destination.client.put("pods/a", "3").await.unwrap();
        wait_for_async("the alert to end", async || !is_alerting()).await;
        assert_contains(&doctor(), "still stores the old copy");
    }
}

#[tokio::test]
async fn move_that_cannot_work_is_refused_before_it_closes_a_key() {
    let source = source_with(&[]).await;
    let (whole, destination) = (source.standby(&[], &[]), pods_of(&source));
    assert_contains(
        &refusal(&arguments(&source, "", &whole.url)),
        "the destination has all keys",
    );
    assert_contains(&source.refused_move_to(&destination), "Use exactly --prefix pods/");
    assert_contains(
        &refusal(&arguments(&source, "--resume", &destination.url)),
        "no move to resume",
    );
    assert_contains(
        &refusal(&arguments(&source, "--remove-copy", &destination.url)),
        "no move to remove",
    );

    let misspelled = source.standby(&[], &["--prefix=pod/"]);
    let empty = ["--endpoints", &source.url, "move", "--prefix=pod/", &misspelled.url];
    assert_contains(&refusal(&empty), "no key with the prefix \"pod/\"");
    dipperctl(&[&empty[..], &["--allow-empty", "--max-pause=1m"]].concat());

    let lease = source.client.lease_grant(600).await.unwrap().id;
    for key in ["pods/held", "nodes/held"] {
        source.client.put(key, "1").lease(lease).await.unwrap();
    }
    let output = refusal(&arguments(&source, "", &destination.url));
    assert_contains(
        &output,
        &format!("the lease {lease:016x} has keys both inside and outside"),
    );
    source.client.delete("nodes/held").await.unwrap();
    move_pods(&source, &destination);
    let again = ["--endpoints", &source.url, "move", "--prefix=pods", &destination.url];
    assert_contains(&refusal(&again), "overlap those of the move");
}

#[tokio::test]
async fn large_revisions_move_although_other_keys_changed_just_before() {
    let source = source_with(&[]).await;
    let (client, destination) = (&source.client, pods_of(&source));
    let lease = client.lease_grant(600).await.unwrap().id;
    for (group, lease) in [("pods/leased", lease), ("pods/plain", 0), ("other", 0)] {
        for hundred in 0..3 {
            let put = |number| client.put(format!("{group}/{hundred}/{number}"), "1").lease(lease);
            let puts = (0..100).map(|number| Request::RequestPut(put(number).into_request()));
            puts.fold(client.txn(), dipper_client::Txn::then).await.unwrap();
        }
    }
    client.lease_revoke(lease).await.unwrap();
    client.put("nodes/b", "1").await.unwrap();
    client.delete("other/").range_end("pods/plain/2").await.unwrap();
    client.put("nodes/b", "2").await.unwrap();
    client.put("pods/large", vec![7; 1 << 20]).await.unwrap();
    let pods = client.get("pods/").prefix().await.unwrap().kvs;
    move_pods(&source, &destination);
    assert!(destination.client.get("").from_key().await.unwrap().kvs == pods);
}

#[tokio::test]
async fn follow_survives_compactions_at_the_latest_revision() {
    let source = source_with(&[]).await;
    let (client, destination) = (&source.client, pods_of(&source));
    let mut following = Following::start(&["--endpoints", &source.url, "--prefix=pods/", &destination.url]);
    for round in 0..10 {
        client.put("pods/a", vec![round; 10_000]).await.unwrap();
        let revision = client.put("nodes/a", "2").await.unwrap().header.unwrap().revision;
        // The first round only shows that the command has started.
        if round > 0 {
            client.compact(revision).await.unwrap();
        }
        following.wait_for_catch_up(client, &destination.client).await;
    }
    let pods = client.get("pods/").prefix().await.unwrap().kvs;
    assert!(destination.client.get("").from_key().await.unwrap().kvs == pods);
}

#[tokio::test]
async fn prefix_follows_an_archive_and_then_moves() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let source = source_with(&[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 4);
    let destination = Single::start(Kind::Dipper);
    fill(&["--from", &archive, "--prefix=pods/", &destination.url]);
    let mut following = Following::start(&["--from", &archive, "--prefix=pods/", &destination.url]);
    add_lease_and_user(&source.url, "app");
    let both = source.client.txn().then_put("nodes/b", "1").then_put("pods/c", "1");
    both.await.unwrap();
    source.client.put("nodes/c", "1").await.unwrap();
    following.wait_for_catch_up(&source.client, &destination.client).await;
    drop(following);
    let pods = source.client.get("pods/").prefix().await.unwrap().kvs;
    move_pods(&source, &destination);
    assert_eq!(destination.client.get("").from_key().await.unwrap().kvs, pods);
    assert_eq!(destination.client.lease_list().await.unwrap().leases, []);
}
