//! An operator's mistakes around `move` and `follow --end`. None may open two clusters, or delete the last copy of a key.

use std::{fs, process::Command, time::Duration};

use dipper_client::{
    Client,
    etcdserverpb::{AlarmType, LeaseTimeToLiveRequest},
};
use futures_util::{StreamExt, stream};
use proto::move_alarm;
use testkit::{Cluster, Kind, copies::State, ctl::await_revision, process::all_text, text::assert_contains};
use tokio::time::sleep;

use super::{
    follow::fill,
    members::{DIPPERCTL, dipperctl, refusal, run, wait_for_async},
    move_in_use::{cluster_with, records},
    move_limits::Single,
};

/// Returns the arguments of `move` with `options`.
fn moving<'a>(source: &'a Single, options: &'a str, destination: &'a Single) -> Vec<&'a str> {
    let fixed = ["--endpoints", &source.url, "move", &destination.url];
    fixed.into_iter().chain(options.split_whitespace()).collect()
}

fn at(cluster: &Single, line: &str) -> String {
    let fixed = ["--endpoints", &cluster.url];
    dipperctl(&fixed.into_iter().chain(line.split_whitespace()).collect::<Vec<_>>())
}

fn enable_auth(cluster: &Single) {
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        at(cluster, line);
    }
}

fn save(cluster: &Single, name: &str) -> String {
    let file = cluster.cluster.directory().join(name).display().to_string();
    at(cluster, &format!("snapshot save {file}"));
    file
}

fn restore(cluster: &Single, file: &str) {
    let directory = tempfile::tempdir().unwrap();
    at(
        cluster,
        &format!("restore {file} --yes --undo-dir {}", directory.path().display()),
    );
}

#[tokio::test]
async fn old_copy_survives_a_destination_that_was_restored_to_before_the_move() {
    let source = cluster_with(&["pods/a", "pods/b"], &[]).await;
    let destination = cluster_with(&["own"], &[]).await;
    let (pods, _) = records(&source.client, "pods/").await;
    let earlier = save(&destination, "earlier.db");
    dipperctl(&moving(&source, "--prefix=pods/ --yes --max-pause=1m", &destination));
    restore(&destination, &earlier);
    for options in ["--remove-copy", "--remove-copy --force", "--resume"] {
        let output = refusal(&moving(&source, &format!("--prefix=pods/ {options}"), &destination));
        assert_contains(&output, "may have their only copy");
        assert_contains(&output, "--abandon --force");
    }
    // A client that still uses the destination must not make it look complete.
    destination.client.put("pods/new", "1").await.unwrap();
    let output = refusal(&moving(&source, "--prefix=pods/ --remove-copy", &destination));
    assert_contains(&output, "has been restored since");
    let output = refusal(&moving(&destination, "--prefix=pods/ --yes", &source));
    assert_contains(&output, "This move would delete it");

    destination.client.delete("pods/new").await.unwrap();
    dipperctl(&moving(&source, "--prefix=pods/ --abandon --force", &destination));
    assert!(records(&source.client, "pods/").await.0 == pods);
}

#[tokio::test]
async fn cluster_that_rejects_the_login_is_not_lost() {
    let source = cluster_with(&["pods/a"], &[]).await;
    enable_auth(&source);
    let both = ["--user=root:secret", "--dest-user=root:secret"];
    let standby = source.standby(&[], &both);
    let destination = source.standby(&[], &[both[0], both[1], "--prefix=pods/"]);
    let options = "--prefix=pods/ --max-pause=1m --user=root:secret --dest-user=root:secret";
    dipperctl(&moving(&source, options, &destination));

    let output = refusal(&moving(
        &source,
        "--prefix=pods/ --abandon --force --user=root:secret",
        &destination,
    ));
    assert_contains(&output, "is not lost");
    assert_contains(&output, "none of --dest-user");
    let output = refusal(&moving(&source, options, &destination));
    let kept = format!(
        "`dipperctl --user=root --endpoints {} move --prefix pods/ --resume --dest-user=root ",
        source.url
    );
    assert_contains(&output, &kept);
    assert!(!output.contains("secret"), "{output}");

    let root = Client::builder().endpoints([&source.url]).user("root", "secret");
    root.lazy()
        .unwrap()
        .user_change_password("root", "changed")
        .await
        .unwrap();
    let output = refusal(&["follow", "--end", "--dest-user=root:secret", &standby.url]);
    assert_contains(&output, "it has rejected this command");
}

#[tokio::test]
async fn standby_of_an_archive_opens_only_once_its_source_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let mut source = cluster_with(&["a"], &[&format!("--backup-to={archive}")]).await;
    await_revision(&archive, 2);
    let standby = Single::start(Kind::Dipper);
    fill(&["--from", &archive, &standby.url]);
    let named = ["--endpoints", &source.url, "follow", "--end", &standby.url];
    assert_contains(&refusal(&named), "is not lost");
    assert_contains(&refusal(&named[2..]), "it still writes the archive");

    source.cluster.kill(0);
    fs::remove_dir_all(&archive).unwrap();
    assert_contains(&refusal(&named[2..]), "Name the source with --endpoints");
    dipperctl(&named);
    standby.client.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn moved_cluster_is_reopened_only_by_force_and_once_its_destination_is_silent() {
    let source = cluster_with(&["a"], &[]).await;
    let mut destination = cluster_with(&[], &[]).await;
    let before = State::of(&source.url);
    dipperctl(&moving(&source, "--max-pause=1m", &destination));
    destination.client.put("a", "lost").await.unwrap();
    assert_contains(
        &refusal(&moving(&source, "--abandon --force", &destination)),
        "the move finished",
    );
    assert_contains(&refusal(&moving(&destination, "--abandon", &source)), "look swapped");
    let mistyped = Cluster::prepare_dipper(1, &[]).endpoints();
    let output = refusal(&["--endpoints", &source.url, "move", "--abandon", "--force", &mistyped]);
    assert_contains(&output, &format!("is at {}", destination.url));

    destination.cluster.kill(0);
    assert_contains(
        &refusal(&moving(&source, "--abandon", &destination)),
        "may have accepted writes",
    );
    let output = dipperctl(&moving(&source, "--abandon --force", &destination));
    assert_contains(&output, "after revision 1000000002");
    State::of(&source.url).assert_copies(&before.bumped(1_000_000_000));
}

#[tokio::test]
async fn source_that_two_dead_moves_have_closed_reopens_once_both_are_abandoned() {
    let source = cluster_with(&["a"], &[]).await;
    let standbys = [source.standby(&[], &[]), source.standby(&[], &[])];
    for standby in &standbys {
        let id = standby.client.status().await.unwrap().header.unwrap().cluster_id;
        source.raise(AlarmType::Corrupt, move_alarm::id(id, 0)).await;
    }
    let output = refusal(&moving(&source, "--abandon", &standbys[0]));
    assert_contains(&output, "another move has closed it too");
    source.client.put("a", "2").await.unwrap_err();
    dipperctl(&moving(&source, "--abandon", &standbys[1]));
    source.client.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn dry_run_and_wrong_clusters_change_nothing() {
    let source = cluster_with(&["a"], &[]).await;
    let (empty, standby) = (cluster_with(&[], &[]).await, source.standby(&[], &[]));
    let before = [&source, &empty, &standby].map(|cluster| State::of(&cluster.url));
    for (destination, state) in [
        (&empty, "which is empty"),
        (&standby, "which is a standby at revision 2"),
    ] {
        let output = run(DIPPERCTL, &source.url, &["move", "--dry-run", &destination.url], "");
        assert!(output.status.success(), "{output:?}");
        assert_contains(&all_text(&output), state);
    }
    let command = format!("'{DIPPERCTL}' --endpoints {} move {}", source.url, empty.url);
    let on_terminal = [
        "-c",
        r#"echo n | SHELL=/bin/sh timeout 60 script -qefc "$0" /dev/null"#,
        &command,
    ];
    let declined = Command::new("sh").args(on_terminal).output().unwrap();
    assert_contains(&all_text(&declined), "canceled: no key was moved");
    let mistyped = Cluster::prepare_dipper(1, &[]).endpoints();
    let output = refusal(&["--endpoints", &source.url, "move", "--dry-run", &mistyped]);
    assert_contains(&output, "That is the destination");
    assert_contains(&refusal(&moving(&empty, "", &source)), "look swapped");
    assert_contains(&refusal(&moving(&standby, "", &source)), "look swapped");
    // The standby's own source would go on accepting writes.
    assert_contains(&refusal(&moving(&standby, "", &empty)), "follows another cluster");
    for (cluster, before) in [&source, &empty, &standby].into_iter().zip(&before) {
        State::of(&cluster.url).assert_copies(before);
    }
    source.client.put("a", "2").await.unwrap();
}

#[tokio::test]
async fn archive_that_is_shared_or_unreadable_stops_a_move_and_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let [shared, lost] = ["shared", "lost"].map(|name| directory.path().join(name).display().to_string());
    let source = cluster_with(&["pods/a"], &[&format!("--backup-to={shared}")]).await;
    await_revision(&shared, 2);
    let sharing = cluster_with(&[], &[&format!("--backup-to={shared}")]).await;
    assert_contains(
        &refusal(&moving(&source, "--prefix=pods/", &sharing)),
        "their own --backup-to",
    );

    let destination = cluster_with(&["own"], &[&format!("--backup-to={lost}")]).await;
    await_revision(&lost, 2);
    fs::rename(&lost, directory.path().join("unmounted")).unwrap();
    fs::write(&lost, "").unwrap();
    let backup = save(&source, "backup.db");
    let output = refusal(&["--endpoints", &destination.url, "restore", "--dry-run", &backup]);
    assert_contains(&output, "--bump-above");
    assert_contains(
        &refusal(&moving(&source, "--prefix=pods/ --yes", &destination)),
        "--skip-check archive",
    );
    dipperctl(&moving(
        &source,
        "--prefix=pods/ --yes --max-pause=1m --skip-check=archive",
        &destination,
    ));
}

#[tokio::test]
async fn more_leases_than_the_destination_allows_stop_a_move_and_a_restore() {
    let source = cluster_with(&["a"], &[]).await;
    let destination = cluster_with(&[], &["--memory-budget=32MiB"]).await;
    let grants = stream::iter(0..32_768).map(async |_| source.client.lease_grant(3600).await.unwrap());
    grants.buffer_unordered(256).count().await;
    let backup = save(&source, "backup.db");
    assert_contains(&refusal(&moving(&source, "", &destination)), "would have 32768 leases");
    let output = refusal(&["--endpoints", &destination.url, "restore", "--yes", &backup]);
    assert_contains(&output, "Raise --memory-budget");
    destination.client.lease_grant(10).await.unwrap();
}

#[tokio::test]
async fn page_of_keys_ends_at_its_size_when_the_values_grow() {
    let source = cluster_with(&["a"], &[]).await;
    for number in 0..30 {
        source
            .client
            .put(format!("b/{number:02}"), vec![7; 1 << 20])
            .await
            .unwrap();
    }
    let read = |bytes| source.client.get("").from_key().send_streamed_up_to(bytes);
    let (page, all) = (read(4 << 20).await.unwrap(), read(usize::MAX).await.unwrap());
    assert!(
        page.more && (5..15).contains(&page.kvs.len()),
        "{} keys",
        page.kvs.len()
    );
    assert!(all.kvs.starts_with(&page.kvs) && all.kvs.len() == 31 && !all.more);
    source.move_to(&cluster_with(&[], &[]).await);
}

#[tokio::test]
async fn new_password_of_a_dipper_source_needs_no_download() {
    let source = cluster_with(&["a"], &[]).await;
    source.client.user_add("app", "old").await.unwrap();
    let standby = source.standby(&[], &[]);
    source.client.user_change_password("app", "new").await.unwrap();
    let missing = source.cluster.directory().join("missing").display().to_string();
    dipperctl(&moving(
        &source,
        &format!("--max-pause=1m --scratch-dir={missing}"),
        &standby,
    ));
    source.assert_moved_to(&standby);
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.7"]
async fn lease_from_etcd_outlasts_its_ttl_until_it_is_renewed_on_the_destination() {
    let source = Single::start(Kind::etcd_37());
    let destination = cluster_with(&[], &[]).await;
    let mut renewals = Vec::new();
    for key in ["left", "redirected"] {
        let lease = source.client.lease_grant(3).await.unwrap().id;
        renewals.push((lease, source.client.lease_keep_alive(lease)));
        source.client.put(key, "1").lease(lease).await.unwrap();
    }
    let arguments = moving(&source, "--max-pause=1m --lease-grace=25s", &destination);
    let arguments: Vec<String> = arguments.into_iter().map(str::to_owned).collect();
    let command = move || dipperctl(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_contains(
        &tokio::task::spawn_blocking(command).await.unwrap(),
        "Stop the source within 25s",
    );

    let redirected = destination.client.lease_keep_alive(renewals[1].0);
    sleep(Duration::from_secs(1)).await;
    drop(redirected);
    let exists = async |key| destination.client.get(key).await.unwrap().count == 1;
    wait_for_async("the renewed lease to expire", async || !exists("redirected").await).await;
    assert!(exists("left").await);
    let request = LeaseTimeToLiveRequest {
        id: renewals[0].0,
        keys: false,
    };
    assert_eq!(destination.client.lease_time_to_live(request).await.unwrap().ttl, 3);

    // A further cluster would not know of the grace period.
    let next = cluster_with(&[], &[]).await;
    let output = run(DIPPERCTL, &destination.url, &["move", "--max-pause=1m", &next.url], "");
    assert_contains(&all_text(&output), "waiting for the end of the grace period");
    let has_expired = async || next.client.get("left").await.unwrap().count == 0;
    wait_for_async("the lease to expire", has_expired).await;
}

#[tokio::test]
#[ignore = "make test-compat: needs etcd 3.4"]
async fn old_etcd_near_its_quota_is_not_moved() {
    let source = Single::of(Cluster::start(Kind::etcd(), 1, &["--quota-backend-bytes=2000000"]));
    source.client.put("a", vec![7; 1 << 20]).await.unwrap();
    let destination = cluster_with(&[], &[]).await;
    assert_contains(
        &source.refused_move_to(&destination),
        "clearing the alarm NOSPACE reopens",
    );
    source.client.delete("absent").await.unwrap();
    dipperctl(&moving(&source, "--max-pause=1m --skip-check=quota", &destination));
    source.assert_moved_to(&destination);
}
