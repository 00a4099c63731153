//! The backup that follows a fill, a move or a restore, long before the next scheduled one.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use testkit::{Cluster, Kind, files::entry_names};

use super::{
    follow::fill,
    members::{dipperctl, wait_for},
    move_in_use::cluster_with,
};

/// Starts a cluster that keeps one backup, and has written that of its empty store.
fn start(members: usize) -> Cluster {
    let mut cluster = Cluster::prepare_dipper(members, &[]);
    let directory = cluster.directory().join("backups");
    let member = cluster.member_mut(0);
    member.set_flag("backup-interval", "6h");
    member.set_flag("backup-keep", "1");
    member.set_flag("backup-dir", directory.to_str().unwrap());
    cluster.start_all();
    cluster.await_version();
    wait_for("the first backup", || cluster.metric(0, "dipper_backup_exists") > 0.0);
    cluster
}

/// Returns the backups, oldest first.
fn backups(cluster: &Cluster) -> Vec<PathBuf> {
    let directory = cluster.directory().join("backups");
    let mut paths: Vec<_> = entry_names(&directory)
        .iter()
        .map(|name| directory.join(name))
        .collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "db"));
    paths.sort();
    paths
}

/// Waits until the backup after the `older` ones has `key`, and checks that it has replaced none of them.
fn await_backup_with(cluster: &Cluster, key: &str, older: &[PathBuf]) -> Vec<PathBuf> {
    let has_key = |path: &PathBuf| {
        let bytes = fs::read(path).unwrap();
        bytes.windows(key.len()).any(|part| part == key.as_bytes())
    };
    wait_for(key, || {
        let listed = backups(cluster);
        let newest = listed
            .last()
            .filter(|newest| !older.contains(newest) && has_key(newest));
        // The member lists an extra backup just before it prunes.
        newest.is_some_and(|newest| is_listed(cluster, newest))
    });
    let listed = backups(cluster);
    assert!(listed.starts_with(older), "{older:?} have become {listed:?}");
    assert_eq!(cluster.metric(0, "dipper_backup_unpruned_files"), 0.0);
    listed
}

fn is_listed(cluster: &Cluster, backup: &Path) -> bool {
    let directory = cluster.directory().join("backups");
    let mut lists = entry_names(&directory);
    lists.retain(|name| name.to_str().unwrap().ends_with("-extra"));
    let name = backup.file_name().unwrap().to_str().unwrap();
    (lists.iter()).any(|list| fs::read_to_string(directory.join(list)).unwrap().contains(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_follows_a_fill_and_a_move() {
    let (source, destination) = (cluster_with(&["filled-key"], &[]).await, start(1));
    let (empty, url) = (backups(&destination), destination.client_url(0));
    fill(&["--endpoints", &source.url, url]);
    let filled = await_backup_with(&destination, "filled-key", &empty);

    source.client.put("moved-key", "1").await.unwrap();
    dipperctl(&["--endpoints", &source.url, "move", "--max-pause=1m", url]);
    let moved = await_backup_with(&destination, "moved-key", &filled);

    let other = cluster_with(&["pods/arrived-key"], &[]).await;
    dipperctl(&[
        "--endpoints",
        &other.url,
        "move",
        "--prefix=pods/",
        "--yes",
        "--max-pause=1m",
        url,
    ]);
    await_backup_with(&destination, "arrived-key", &moved);
}

#[test]
fn backup_follows_a_restore_that_the_member_has_missed_and_is_not_repeated() {
    let other = Cluster::start(Kind::Dipper, 1, &[]);
    other.rpc(0).put(b"restored-key", b"1").unwrap();
    let file = other.directory().join("backup.db").display().to_string();
    dipperctl(&["--endpoints", other.client_url(0), "snapshot", "save", &file]);
    let mut cluster = start(3);
    let empty = backups(&cluster);
    cluster.stop(0, Duration::from_mins(1));
    let undo_dir = format!("--undo-dir={}", other.directory().display());
    dipperctl(&[
        "--endpoints",
        cluster.client_url(1),
        "restore",
        &file,
        "--yes",
        &undo_dir,
    ]);
    cluster.restart_ready(0);
    let restored = await_backup_with(&cluster, "restored-key", &empty);

    cluster.stop(0, Duration::from_mins(1));
    cluster.restart_ready(0);
    let age = || cluster.metric(0, "dipper_backup_age_seconds");
    wait_for("the backups to be found", || {
        cluster.metric(0, "dipper_backup_exists") > 0.0
    });
    let found_at = age();
    wait_for("the backup to age", || age() > found_at + 2.0);
    assert_eq!(backups(&cluster), restored);
}
