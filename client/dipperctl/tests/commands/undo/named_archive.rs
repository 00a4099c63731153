//! `undo`, `get --at` and `history` read the archive that `--from` and `--cluster` name, or refuse it.

use std::fs;

use testkit::Kind;

use super::{Fixture, assert_contains, await_revision, json_lines, now};
use crate::members::{start_member, wait_for};

#[tokio::test]
async fn refuses_the_archive_of_another_cluster() {
    let mut member = Fixture::with_archive();
    member.write("a=first b=first").await;
    member.archive_and_compact().await;
    let undo = format!(
        "dipperctl undo --prefix '' --revision 2 --from {} --yes",
        member.archive()
    );
    let cluster_id = member.client.status().await.unwrap().header.unwrap().cluster_id;

    let other = Fixture::start(Kind::Dipper, &[]);
    let future = format!("dipperctl get a --rev 2 --from {}", member.archive());
    assert_contains(&other.run(1, &future).1, "belongs to a different cluster");
    other
        .client
        .compact(other.write("a=other a=other a=other").await)
        .await
        .unwrap();
    assert_contains(&other.run(1, &undo).1, "belongs to a different cluster");
    assert_eq!(other.state().await, "a=other");
    other.run(0, &format!("{undo} --cluster {cluster_id:016x}"));
    assert_eq!(other.state().await, "a=first");

    // A wiped cluster with the same flags has the same ID.
    member.cluster.kill(0);
    let wiped = member.cluster.member_mut(0);
    wiped.arguments.retain(|flag| !flag.starts_with("--backup-to"));
    fs::remove_dir_all(&wiped.data_dir).unwrap();
    member.cluster.restart_ready(0);
    member.run(
        0,
        "for try in 1 2 3; do dipperctl put a second; done; dipperctl compaction 4",
    );
    assert_contains(&member.run(1, &undo).1, "belongs to a different cluster");
    assert_eq!(member.run(0, "dipperctl get a").0, "a\nsecond\n");
}

#[tokio::test]
async fn restored_cluster_reads_its_predecessors_later_history_only_from_the_named_timeline() {
    let mut old = Fixture::with_archive();
    let good = old.write("config=1").await;
    let last = old.write("config o/1=old o/2=old").await;
    let time = now();
    await_revision(&old.archive(), old.write("later=1").await);
    let id = old.client.status().await.unwrap().header.unwrap().cluster_id;
    old.cluster.kill(0);

    let (from, directory) = (format!("--from {}", old.archive()), tempfile::tempdir().unwrap());
    for keys in ["unarchived", "--prefix unarchived"] {
        let (_, stderr) = old.run(0, &format!("dipperctl history {keys} {from} --command-timeout 1s"));
        assert_contains(&stderr, &format!("Read the archive to revision {} (", last + 1));
        assert_contains(&stderr, "\"unarchived\" in the archive");
    }
    let data_dir = format!("--data-dir={}/data", directory.path().display());
    old.run(
        0,
        &format!("dipperctl snapshot restore {from} --revision {good} {data_dir} --bump-revision=0"),
    );
    let (cluster, client) = start_member(&[&data_dir, &format!("--backup-to={}", old.archive())]);
    let new = Fixture {
        cluster,
        client,
        directory,
    };
    // The new cluster has its own history at the same revisions.
    assert_eq!(new.write("o/3=new o/3=new o/3=new").await, last);
    let list = format!("dipperctl snapshot list {from}");
    wait_for("the new timeline", || new.run(0, &list).0.lines().count() == 2);

    let undo = format!("undo --prefix o/ --to {time} --yes");
    let history = format!("history --prefix o/ --since {time}");
    for line in [&undo, &history, &format!("get o/1 --at {time}")] {
        let (_, stderr) = new.run(128, &format!("dipperctl {line} {from}"));
        assert_contains(&stderr, &format!("has that time in timeline {id:016x}"));
        let (_, stderr) = new.run(128, &format!("dipperctl {line} {from} --cluster 1234"));
        assert_contains(&stderr, "has no timeline 0000000000001234");
        let (_, stderr) = new.run(128, &format!("dipperctl {line} {from}-mistyped"));
        assert_contains(&stderr, "no such directory");
    }
    let own = format!("dipperctl get --prefix o/ --at {} {from}", now());
    assert_eq!(new.run(0, &own).0, "o/3\nnew\n");

    let named = format!("{from} --cluster {id:016x}");
    for moment in [format!("--at {time}"), format!("--rev {last}")] {
        let (keys, _) = new.run(0, &format!("dipperctl get --prefix o/ {moment} {named}"));
        assert_eq!(keys, "o/1\nold\no/2\nold\n");
    }
    for (keys, expected) in [("--prefix o/", &[last - 1, last][..]), ("o/2", &[last]), ("o/3", &[])] {
        let changes = json_lines(&new.run(0, &format!("dipperctl -w json history {keys} {named}")).0);
        let revisions: Vec<_> = changes
            .iter()
            .map(|change| change["revision"].as_i64().unwrap())
            .collect();
        assert_eq!(revisions, expected, "{keys}");
    }
    new.run(0, &format!("dipperctl {undo} {named}"));
    assert_eq!(new.state().await, "config=1 o/1=old o/2=old");

    // Without any history for that time, the cluster's own timeline is read.
    new.client.compact(new.write("z=compacted").await).await.unwrap();
    let (_, stderr) = new.run(1, &format!("dipperctl get o/1 --at {time} {from}"));
    assert_contains(&stderr, "Z: the archive starts after the requested time");
    assert_contains(&stderr, &format!("read it with --cluster {id:016x}"));
}
