//! A cluster that a move has closed stays closed, and does not look alive.

use dipper_client::{ServerError, etcdserverpb::AlarmType};
use prost::Message as _;
use proto::overview::{Condition, MemberState};
use testkit::{Cluster, Kind, text::assert_contains};

use super::{
    members::{dipperctl, refusal, wait_for},
    move_limits::Single,
};

/// Returns a source with `flags`, and its destination, after a move.
async fn moved(flags: &[&str]) -> (Single, Single) {
    let source = Single::of(Cluster::start(Kind::Dipper, 1, flags));
    source.client.put("owner", "before").await.unwrap();
    let destination = source.standby(&[], &[]);
    dipperctl(&["--endpoints", &source.url, "move", "--max-pause=1m", &destination.url]);
    (source, destination)
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_disarm_keeps_only_the_alarm_of_the_move() {
    let (source, _destination) = moved(&[]).await;
    let of_move = source.client.alarms().await.unwrap().alarms;
    source.raise(AlarmType::Corrupt, 9).await;
    let output = dipperctl(&["--endpoints", &source.url, "alarm", "disarm"]);
    assert_contains(&output, "move --abandon --force DESTINATION");
    assert_eq!(source.client.alarms().await.unwrap().alarms, of_move);
    let refused = source.client.put("owner", "old clients").await.unwrap_err();
    assert_eq!(refused.row(), Some(&ServerError::Corrupt));
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_of_a_moved_source_fail_and_keep_the_last_good_file() {
    let directory = tempfile::tempdir().unwrap();
    let scheduled = format!("--backup-dir={}", directory.path().join("scheduled").display());
    let (source, _destination) = moved(&[&scheduled, "--backup-interval=10s"]).await;
    let file = directory.path().join("nightly.db");
    std::fs::write(&file, "last good").unwrap();
    let output = refusal(&["--endpoints", &source.url, "snapshot", "save", file.to_str().unwrap()]);
    assert_contains(&output, "A move has closed the cluster");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "last good");
    assert!(file.with_added_extension("stale").exists());
    wait_for("scheduled backups to fail", || {
        source.cluster.metrics(0).contains("\ndipper_backup_failing 1")
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_source_serves_its_state_and_a_refused_command_names_it() {
    let (source, _destination) = moved(&[]).await;
    let page = source.client.page(proto::STATE_PAGE).await.unwrap();
    assert_eq!(MemberState::decode(page).unwrap().cluster(), Condition::Moved);
    let output = refusal(&["--endpoints", &source.url, "put", "owner", "old clients"]);
    assert_contains(&output, "A move has closed the cluster");
}
