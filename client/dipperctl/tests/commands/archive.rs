//! Point-in-time restore with `--backup-to` and `snapshot restore --from`.

use std::{
    fs,
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dipper_client::Client;
pub use testkit::ctl::await_revision;
use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    ctl::ARCHIVE_TIMEOUT,
    files::files_below,
    text::assert_contains,
};

use super::members::{Members, dipperctl, restored, wait_for};

const ROUNDS: usize = 6;

#[tokio::test]
async fn restores_to_any_time_or_revision() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let flag: &'static str = format!("--backup-to={archive}").leak();
    let mut members = Members::start_with(|_| flag);
    let client = Client::builder().endpoints(&members.urls).connect().await.unwrap();
    await_revision(&archive, 1);
    let (mut checkpoints, mut url) = (Vec::new(), members.urls[0].clone());
    for round in 0..ROUNDS {
        add_lease_and_user(&url, &format!("user{round}"));
        let lease = client.lease_grant(1000).await.unwrap().id;
        for key in 0..20 {
            let put = client.put(format!("key/{}", key * (round + 3) % 31), format!("{round}"));
            put.lease(if key % 4 == 0 { lease } else { 0 }).await.unwrap();
        }
        client.delete(format!("key/1{round}")).prefix().await.unwrap();
        if round == 2 {
            // Kill the leader. The new leader must continue the archive.
            let leader = client.status().await.unwrap().leader;
            let list = client.member_list().await.unwrap().members;
            let name = &list.iter().find(|member| member.id == leader).unwrap().name;
            let killed = name.trim_start_matches('m').parse().unwrap();
            members.kill(killed);
            url.clone_from(&members.urls[(killed + 1) % 3]);
            let survivor = Client::builder().endpoints([&url]).lazy().unwrap();
            survivor.with_deadline(ARCHIVE_TIMEOUT).get("any").await.unwrap();
        }
        sleep(Duration::from_millis(300));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        checkpoints.push((
            format!("@{}.{:03}", now.as_secs(), now.subsec_millis()),
            State::of(&url),
        ));
        sleep(Duration::from_millis(300));
    }
    await_revision(&archive, checkpoints.last().unwrap().1.revision);
    for (round, (time, expected)) in checkpoints.iter().enumerate() {
        let data_dir = directory.path().join(format!("restored-{round}"));
        let to = data_dir.display().to_string();
        let by_revision = expected.revision.to_string();
        let as_of = if round % 2 == 0 {
            ["--at", time]
        } else {
            ["--revision", &by_revision]
        };
        let restore = [
            "snapshot",
            "restore",
            "--from",
            &archive,
            "--data-dir",
            &to,
            "--bump-revision=0",
        ];
        let text = dipperctl(&[&restore[..], &as_of].concat());
        assert_contains(&text, &format!("at revision {} of 20", expected.revision));
        restored(&data_dir).await.assert_copies(expected);
    }
}

#[test]
fn list_warns_of_a_damaged_last_object_and_of_a_timeline_without_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().display().to_string();
    let cluster = Cluster::start(Kind::Dipper, 1, &[&format!("--backup-to={archive}")]);
    await_revision(&archive, 1);
    drop(cluster);
    let files = |kind: &str| {
        let mut files = files_below(directory.path());
        // A member that is killed during a write leaves a temporary file.
        files.retain(|file| file.iter().any(|part| part == kind) && !file.to_string_lossy().contains('#'));
        files.sort();
        files
    };
    let list = || dipperctl(&["snapshot", "list", "--from", &archive]);
    assert!(!list().contains("Warning"));
    let last = files("changes").pop().unwrap();
    let timeline = format!("timeline {}: ", last.iter().next().unwrap().display());
    fs::write(directory.path().join(last), "damaged").unwrap();
    assert!(list().contains(&format!("{timeline}its last change object is damaged")));
    for snapshot in files("snapshots") {
        fs::remove_file(directory.path().join(snapshot)).unwrap();
    }
    assert!(list().contains(&format!("{timeline}it has changes but no snapshot")));
}

#[test]
fn short_retention_and_its_deletions_are_logged() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let to = format!("--backup-to={archive}");
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[&to, "--log-level=info"]);
    await_revision(&archive, 1);
    cluster.stop(0, ARCHIVE_TIMEOUT);
    // A new key makes a second snapshot due.
    let key = dipperctl(&["snapshot", "keygen", &format!("{archive}.key")]);
    let keys = format!("--backup-recipients={}", key.lines().next().unwrap());
    let flags = [keys, "--backup-retention=1s".to_owned()];
    cluster.member_mut(0).arguments.extend(flags);
    cluster.restart_ready(0);
    for line in ["--backup-retention is below 1 hour", "deleted snapshots and changes"] {
        wait_for(line, || cluster.member(0).log_text().contains(line));
    }
}
