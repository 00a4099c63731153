//! `follow` and `move` into an empty cluster: the result, the refusals, and fills that are slow, killed or repeated.

use std::{process::Command, time::Duration};

use dipper_client::{
    Client,
    etcdserverpb::request_op::Request,
    mvccpb::Event,
    restore::{Phase, RestoreStatusRequest},
};
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    process::KillOnDrop,
    programs,
    proxy::Proxy,
    text::assert_contains,
};

use super::{
    archive::await_revision,
    follow::{Following, fill},
    members::{DIPPERCTL, dipperctl, refusal, restored, run, wait_for, wait_for_async},
    move_limits::Single,
};

fn empty(flags: &[&str]) -> Single {
    Single::of(Cluster::start(Kind::Dipper, 1, flags))
}

/// Starts a source with a user, a leased key, and a last revision that puts and deletes.
async fn source_of(kind: Kind) -> Single {
    let source = Single::start(kind);
    let client = &source.client;
    add_lease_and_user(&source.url, "app");
    let lease = client.lease_grant(600).await.unwrap().id;
    for key in ["pods/a", "pods/b", "pods/c", "nodes/a"] {
        client.put(key, "1").await.unwrap();
    }
    client.put("pods/held", "1").lease(lease).await.unwrap();
    let delete = Request::RequestDeleteRange(client.delete("pods/a").range_end("pods/c").into_request());
    let last = client.txn().then_put("pods/large", vec![7; 20_000]).then(delete);
    last.then_put("nodes/a", "2").await.unwrap();
    source
}

async fn first_events(client: &Client, revision: i64) -> Vec<Event> {
    let mut watcher = client.watch("").from_key().start_revision(revision).await.unwrap();
    watcher.next().await.unwrap().unwrap().events
}

async fn phase(cluster: &Single) -> Option<Phase> {
    let status = cluster.client.restore_status(RestoreStatusRequest::default()).await;
    status.unwrap().restore.map(|fill| fill.phase())
}

/// Starts a `move` of a large source through a slow link, and waits until it loads the keys.
async fn begin_slow_move(source: &Single, destination: &Single, options: &[&str]) -> (KillOnDrop, Proxy) {
    for key in 0..4 {
        source
            .client
            .put(format!("pods/{key}"), vec![key; 1 << 20])
            .await
            .unwrap();
    }
    let link = Proxy::start(destination.cluster.address(0), Duration::ZERO);
    link.limit_rate(100_000);
    let mut command = Command::new(DIPPERCTL);
    command.args(["--endpoints", &source.url, "move", "--max-pause=1m", &link.url()]);
    // A killed command leaves its scratch directory behind.
    command.arg("--scratch-dir").arg(source.cluster.directory());
    let moving = KillOnDrop(command.args(options).spawn().unwrap());
    wait_for_async("the load", async || phase(destination).await == Some(Phase::Loading)).await;
    (moving, link)
}

async fn assert_one_move_migrates(kind: Kind) {
    let source = source_of(kind).await;
    let last = source.revision().await;
    let events = first_events(&source.client, last).await;
    assert_eq!(events.len(), 4);
    let mut destination = empty(&[]);
    source.move_to(&destination);
    assert!(first_events(&destination.client, last).await == events);
    destination.cluster.kill(0);
    destination.cluster.restart_ready(0);
    assert!(first_events(&destination.client, last).await == events);
    State::of(&destination.url).assert_copies(&State::of(&source.url));
    let replaced = destination.client.put("pods/large", "small").prev_kv().await.unwrap();
    assert_eq!(replaced.prev_kv.unwrap().value.len(), 20_000);
}

#[tokio::test]
async fn one_move_migrates_to_an_empty_cluster() {
    assert_one_move_migrates(Kind::Dipper).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.4, 3.5 and 3.7"]
async fn one_move_migrates_an_etcd() {
    for binary in [programs::etcd(), programs::etcd_35(), programs::etcd_37()] {
        assert_one_move_migrates(Kind::Etcd { binary }).await;
    }
}

#[tokio::test]
async fn destination_archives_nothing_as_a_standby_and_everything_once_it_is_open() {
    // An unwritten source has users, but no revision that shows the archive a gap.
    let unwritten = Single::start(Kind::Dipper);
    add_lease_and_user(&unwritten.url, "app");
    for source in [source_of(Kind::Dipper).await, unwritten] {
        let directory = tempfile::tempdir().unwrap();
        let archive = directory.path().join("archive").display().to_string();
        let destination = empty(&[&format!("--backup-to={archive}")]);
        await_revision(&archive, 1);
        fill(&["--endpoints", &source.url, &destination.url]);
        wait_for("the archiver to stop", || {
            !destination
                .cluster
                .metrics(0)
                .contains("\ndipper_archive_restorable_revision")
        });
        source.move_to(&destination);
        destination.client.put("after", "1").await.unwrap();
        let revision = destination.revision().await as f64;
        wait_for("the archiver to catch up", || {
            let series = format!("\ndipper_archive_restorable_revision {revision}\n");
            destination.cluster.metrics(0).contains(&series)
        });
        let data_dir = directory.path().join("restored");
        let path = data_dir.to_str().unwrap();
        dipperctl(&[
            "snapshot",
            "restore",
            "--from",
            &archive,
            "--bump-revision=0",
            "--data-dir",
            path,
        ]);
        restored(&data_dir).await.assert_copies(&State::of(&destination.url));
    }
}

#[tokio::test]
async fn unfit_destination_is_refused_before_the_download() {
    let source = source_of(Kind::Dipper).await;
    let (written, leased, secured) = (empty(&[]), empty(&[]), empty(&[]));
    written.client.put("own", "1").await.unwrap();
    leased.client.lease_grant(600).await.unwrap();
    for line in [["user", "add", "root:own"].as_slice(), &["auth", "enable"]] {
        dipperctl(&[&["--endpoints", &secured.url], line].concat());
    }
    let (small, unwritten) = (empty(&["--quota-backend-bytes=10000"]), empty(&[]));
    for (from, to, option, reason) in [
        (&source, &written.url[..], "", "holds data"),
        (&source, &leased.url, "", "holds data"),
        (&source, &written.url, "--prefix=pods/ --refill", "holds data"),
        (&unwritten, &unwritten.url, "", "the same cluster"),
        (&source, &small.url, "", "Raise --quota-backend-bytes"),
        (&source, &secured.url, "--dest-user=root:own", "auth disable"),
        (&source, &unwritten.url, "--prefix=pod/", "no key with the prefix"),
    ] {
        let mut arguments = vec!["--endpoints", &from.url, "move", to];
        arguments.extend(option.split_whitespace());
        let output = refusal(&arguments);
        assert_contains(&output, reason);
        assert!(!output.contains("Downloading"), "{output}");
    }
    assert_eq!(phase(&unwritten).await, None);
    assert_eq!(written.client.get("own").await.unwrap().count, 1);
    source.client.put("open", "1").await.unwrap();
}

#[tokio::test]
async fn changes_that_the_source_compacts_during_the_fill_arrive() {
    for options in [&[][..], &["--prefix=pods/"]] {
        let (source, destination) = (source_of(Kind::Dipper).await, empty(&[]));
        let (mut moving, link) = begin_slow_move(&source, &destination, options).await;
        let lease = source.client.lease_grant(600).await.unwrap().id;
        source.client.put("pods/brief", "1").lease(lease).await.unwrap();
        source.client.lease_revoke(lease).await.unwrap();
        for key in ["pods/c", "nodes/a", "pods/d", "nodes/a"] {
            source.client.put(key, "meanwhile").await.unwrap();
        }
        source.client.compact(source.revision().await).await.unwrap();
        let pods = source.client.get("pods/").prefix().await.unwrap().kvs;
        assert_eq!(phase(&destination).await, Some(Phase::Loading));
        link.limit_rate(1 << 40);
        wait_for_async("move to exit", async || moving.try_wait().unwrap().is_some()).await;
        assert!(moving.wait().unwrap().success());
        if options.is_empty() {
            source.assert_moved_to(&destination);
        } else {
            assert!(destination.client.get("").from_key().await.unwrap().kvs == pods);
        }
    }
}

#[tokio::test]
async fn same_command_finishes_a_fill_that_was_killed() {
    for is_written_meanwhile in [false, true] {
        let (source, mut destination) = (source_of(Kind::Dipper).await, empty(&[]));
        drop(begin_slow_move(&source, &destination, &[]).await);
        destination.cluster.kill(0);
        destination.cluster.start_all_and_probe("/version");
        wait_for_async("a leader", async || destination.client.alarms().await.is_ok()).await;
        let reader = destination.client.with_deadline(Duration::from_secs(1));
        reader.get("pods/c").serializable().await.unwrap_err();
        assert_contains(&refusal(&["follow", "--end", &destination.url]), "has not finished");
        if is_written_meanwhile {
            source.client.delete("pods/c").await.unwrap();
        }
        source.move_to(&destination);
    }
}

#[tokio::test]
async fn backup_replaces_an_unfinished_fill_whose_source_is_lost() {
    let (source, destination) = (source_of(Kind::Dipper).await, empty(&[]));
    let file = source.cluster.directory().join("backup").display().to_string();
    dipperctl(&["--endpoints", &source.url, "snapshot", "save", &file]);
    let keys = source.client.get("").from_key().keys_only().await.unwrap().count;
    drop(begin_slow_move(&source, &destination, &[]).await);
    dipperctl(&["--endpoints", &destination.url, "restore", "--yes", &file]);
    assert_eq!(destination.client.get("").from_key().await.unwrap().count, keys);
    destination.client.put("open", "1").await.unwrap();
}

#[tokio::test]
async fn refill_on_request_replaces_keys_leases_and_users() {
    let source = source_of(Kind::Dipper).await;
    let standby = source.standby(&[], &[]);
    let before = State::of(&standby.url);
    for lease in source.client.lease_list().await.unwrap().leases {
        source.client.lease_revoke(lease.id).await.unwrap();
    }
    source.client.user_delete("app").await.unwrap();
    add_lease_and_user(&source.url, "new");
    source.client.put("pods/large", vec![8; 30_000]).await.unwrap();
    source.client.compact(source.revision().await).await.unwrap();
    assert_contains(&source.refused_move_to(&standby), "add --refill");
    let older = Single::start(Kind::Dipper);
    let from_older = ["follow", "--refill", "--endpoints", &older.url, &standby.url];
    assert_contains(&refusal(&from_older), "Check the endpoints");
    State::of(&standby.url).assert_copies(&before);

    // The second run finds nothing to replace.
    for _ in 0..2 {
        fill(&["--refill", "--endpoints", &source.url, &standby.url]);
        State::of(&standby.url).assert_copies(&State::of(&source.url));
    }
    source.client.put("pods/large", "small").await.unwrap();
    source.move_to(&standby);
}

#[tokio::test]
#[ignore = "make test-compat: needs the last release"]
async fn standbys_and_sources_of_the_last_release_still_move() {
    let start = |mut cluster: Cluster, is_upgraded: bool| {
        if !is_upgraded {
            cluster.member_mut(0).binary = programs::last_release();
        }
        cluster.start_all();
        Single::of(cluster)
    };
    for (is_source_upgraded, is_standby_upgraded) in [(false, false), (false, true), (true, false)] {
        let source = start(Cluster::prepare_dipper(1, &[]), is_source_upgraded);
        source.client.put("a", "1").await.unwrap();
        let standby = start(Cluster::prepare_dipper(1, &[]), is_standby_upgraded);
        let mut following = Following::start(&["--endpoints", &source.url, &standby.url]);
        source.client.put("a", "2").await.unwrap();
        following.wait_for_catch_up(&source.client, &standby.client).await;
        drop(following);
        source.client.user_add("app", "secret").await.unwrap();
        dipperctl(&["--endpoints", &source.url, "move", "--max-pause=1m", &standby.url]);
        source.client.put("a", "3").await.unwrap_err();
        let resume = ["--endpoints", &source.url, "move", "--resume", &standby.url];
        assert_contains(&dipperctl(&resume), "already open");
        source.assert_moved_to(&standby);
    }
}

#[tokio::test]
#[ignore = "make test-compat: needs the last release"]
async fn prefixes_that_the_last_release_moved_are_recognized_without_a_receipt() {
    let source = source_of(Kind::Dipper).await;
    let (new, used) = (empty(&[]), empty(&[]));
    source.client.put("leases/a", "1").await.unwrap();
    used.client.put("own", "1").await.unwrap();
    for (prefix, destination) in [("--prefix=pods/", &new), ("--prefix=leases/", &used)] {
        let arguments = ["move", prefix, "--yes", "--max-pause=1m", &destination.url];
        let moved = run(
            programs::last_dipperctl().to_str().unwrap(),
            &source.url,
            &arguments,
            "",
        );
        assert!(moved.status.success(), "{moved:?}");
        dipperctl(&[
            "--endpoints",
            &source.url,
            "move",
            prefix,
            "--remove-copy",
            &destination.url,
        ]);
    }
}
