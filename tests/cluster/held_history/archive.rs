//! Compactions leave no gap in the archive, because members keep the changes that are not archived yet.

use dipper_client::Client;
use testkit::{
    copies::{State, add_lease_and_user},
    ctl::{await_revision, dipperctl},
    members::{Members, restored},
};

#[tokio::test]
async fn compaction_at_the_latest_revision_leaves_no_gap_in_the_archive() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let flag: &'static str = format!("--backup-to={archive}").leak();
    let mut members = Members::start_with(|_| flag);
    let client = Client::builder().endpoints(&members.urls).connect().await.unwrap();
    await_revision(&archive, 1);
    add_lease_and_user(&members.urls[0], "app");
    let mut written = Vec::new();
    for round in 0..10 {
        // Large enough to be stored out of line, so the next compaction would delete it immediately.
        let value = round.to_string().repeat(10_000);
        let revision = client.put("key", value).await.unwrap().header.unwrap().revision;
        dipperctl(&["--endpoints", &members.urls[0], "compaction", &revision.to_string()]);
        written.push(State::of(&members.urls[0]));
    }
    // The next leader must archive the last changes from the history that it held as a follower.
    let leader = client.status().await.unwrap().leader;
    let list = client.member_list().await.unwrap().members;
    let name = &list.iter().find(|member| member.id == leader).unwrap().name;
    members.kill(name.trim_start_matches('m').parse().unwrap());
    await_revision(&archive, written[9].revision);

    for state in [&written[0], &written[8]] {
        let revision = state.revision;
        let data_dir = directory.path().join(format!("restored-{revision}"));
        let (to, until) = (data_dir.display().to_string(), revision.to_string());
        dipperctl(&[
            "snapshot",
            "restore",
            "--from",
            &archive,
            "--data-dir",
            &to,
            "--revision",
            &until,
            "--bump-revision=0",
        ]);
        restored(&data_dir).await.assert_copies(state);
    }
}
