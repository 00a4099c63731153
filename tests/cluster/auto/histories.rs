//! A member with writes that the cluster lacks stops serving, and its data is kept.

use host::snapshots::save_offline;

use super::*;

/// Restores members 0 and 1 from copies, and lets them continue. Member 2 is stopped, and alone has the writes since the
/// copies. Returns the revision of the last of them.
fn continue_without_the_last_member(cluster: &mut Cluster) -> i64 {
    let directories = |cluster: &Cluster| {
        let both = |i| [cluster.member(i).data_dir.clone(), wal_dir(cluster, i)];
        (0..2).flat_map(both).filter(|at| at.exists()).collect::<Vec<_>>()
    };
    (0..3).for_each(|i| cluster.kill(i));
    for directory in directories(cluster) {
        files::copy_tree(&directory, &directory.with_added_extension("copy"));
    }
    cluster.start_all();
    let revision = write(cluster, 2, "abandoned");
    // A clean stop stores the commit index.
    let status = cluster.stop(2, WITHIN);
    assert!(status.success(), "{status}:\n{}", cluster.member(2).log_text());
    (0..2).for_each(|i| cluster.kill(i));
    for directory in directories(cluster) {
        files::replace_tree(&directory.with_added_extension("copy"), &directory);
    }
    (0..2).for_each(|i| cluster.restart(i));
    write(cluster, 0, "new");
    revision
}

/// Saves a snapshot of stopped data as an operator would, and returns its revision.
fn saved_revision(cluster: &Cluster, data_dir: &Path, wal_dir: Option<&Path>) -> i64 {
    let file = cluster.directory().join("saved.db");
    let saved = save_offline(
        data_dir,
        host::data_dir::LogUse::Replay(wal_dir),
        &file,
        &mut |_, _, _| {},
    );
    saved.unwrap().revision
}

impl Fleet {
    /// Returns the name of member `i`'s only diverged copy.
    fn await_copy(&mut self, i: usize) -> PathBuf {
        self.await_metric(i, "dipper_diverged_copies", 1.0);
        let copies = fs::read_dir(self.cluster.member(i).data_dir.join("diverged"));
        Path::new("diverged").join(copies.unwrap().next().unwrap().unwrap().file_name())
    }
}

#[test]
fn diverged_member_keeps_its_data_and_rejoins() {
    let mut fleet = Fleet::with_wal_dirs(3, 3);
    let old = fleet.ids(2).unwrap().1;
    let revision = continue_without_the_last_member(&mut fleet.cluster);
    fleet.cluster.restart(2);
    fleet.await_replaced(2, old);
    assert_eq!(fleet.dump(2), fleet.dump(0));
    assert_eq!(fleet.rpc(2).get(b"abandoned/0").unwrap().count, 0);

    let copy = fleet.await_copy(2);
    let (data, wal) = (
        fleet.cluster.member(2).data_dir.join(&copy),
        wal_dir(&fleet.cluster, 2).join(&copy),
    );
    assert_eq!(saved_revision(&fleet.cluster, &data, Some(&wal)), revision);
    fleet.await_log(2, &format!("\"revision\":{revision}"));
    for directory in [data, wal] {
        fs::remove_dir_all(directory).unwrap();
    }
    fleet.await_metric(2, "dipper_diverged_copies", 0.0);
}

#[test]
fn diverged_member_exits_without_automatic_membership() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let revision = continue_without_the_last_member(&mut cluster);
    cluster.restart(2);
    assert_eq!(cluster.member_mut(2).await_exit(WITHIN).code(), Some(1));
    let log = cluster.member(2).log_text();
    assert!(log.contains("the cluster has continued with another history"), "{log}");
    assert!(log.contains(&format!("has data up to revision {revision},")), "{log}");
    assert_eq!(saved_revision(&cluster, &cluster.member(2).data_dir, None), revision);
}

#[test]
fn diverged_member_is_not_overwritten_after_many_elections() {
    let mut cluster = Cluster::start(
        Kind::Dipper,
        3,
        &["--snapshot-count=20", "--snapshot-catchup-entries=5"],
    );
    let revision = continue_without_the_last_member(&mut cluster);
    let ids = [0, 1].map(|i| cluster.member_id(i));
    let term = |cluster: &Cluster| cluster.rpc(0).status().unwrap().raft_term;
    let first = term(&cluster);
    WAIT.until("80 elections", || {
        (0..2).for_each(|i| drop(cluster.rpc(i).move_leader(ids[1 - i])));
        term(&cluster) > first + 80
    });
    // The earlier terms must come from the disk.
    (0..2).for_each(|i| assert!(cluster.stop(i, WITHIN).success()));
    (0..3).for_each(|i| cluster.restart(i));
    assert_eq!(cluster.member_mut(2).await_exit(WITHIN).code(), Some(1));
    assert_eq!(saved_revision(&cluster, &cluster.member(2).data_dir, None), revision);
}

#[test]
fn removal_in_an_abandoned_history_takes_no_voter_out_of_the_quorum() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let id = cluster.member_id(0);
    let directories = [0, 1].map(|i| cluster.member(i).data_dir.clone());
    write(&cluster, 0, "old");
    (0..2).for_each(|i| cluster.kill(i));
    for directory in &directories {
        files::copy_tree(directory, &directory.with_added_extension("copy"));
    }
    cluster.restart(1);
    let rpc = cluster.rpc(2);
    crate::members::when_accepted(|| crate::members::remove(&rpc, id));
    write(&cluster, 2, "abandoned");
    assert!(cluster.stop(2, WITHIN).success());
    cluster.kill(1);
    for (i, directory) in directories.iter().enumerate() {
        files::replace_tree(&directory.with_added_extension("copy"), directory);
        cluster.restart(i);
    }
    write(&cluster, 0, "new");

    // Member 1 is paused, so that member 2 cannot learn from it that it has diverged.
    cluster.pause(1);
    cluster.restart(2);
    cluster.member_mut(0).await_log("in another history", WITHIN);
    cluster.resume(1);
    write(&cluster, 0, "later");
}

/// Forces member 0 to continue alone. Returns the revision that the other two reach while it is stopped.
fn force_a_member_and_outlive_it(fleet: &mut Fleet) -> i64 {
    (0..3).for_each(|i| fleet.cluster.kill(i));
    let arguments = &mut fleet.cluster.member_mut(0).arguments;
    arguments.push("--force-new-cluster".to_owned());
    fleet.cluster.restart_ready(0);
    fleet.cluster.kill(0);
    fleet.cluster.member_mut(0).arguments.pop();
    (1..3).for_each(|i| fleet.cluster.restart(i));
    write(&fleet.cluster, 1, "majority")
}

#[test]
fn members_that_give_way_to_a_forced_member_keep_their_writes() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let revision = force_a_member_and_outlive_it(&mut fleet);
    fleet.cluster.restart(0);
    let copies = [1, 2].map(|i| fleet.await_copy(i));
    fleet.await_whole(3);
    let copy = fleet.cluster.member(1).data_dir.join(&copies[0]);
    assert_eq!(saved_revision(&fleet.cluster, &copy, None), revision);
    assert_eq!([fleet.dump(1), fleet.dump(2)], [fleet.dump(0), fleet.dump(0)]);
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn member_waits_for_space_to_keep_its_data() {
    let (mut fleet, disk) = Fleet::with_small_disk(1);
    force_a_member_and_outlive_it(&mut fleet);
    fleet.cluster.kill(2);
    fleet.cluster.restart(0);
    // The member stays here until its name is declared again.
    fleet.declare(1);
    fleet.await_log(1, "keeps its data until a cluster with a leader declares it again");
    fs::remove_file(disk.path().join("kv/RESERVE")).ok();
    disk.fill(16 << 10);
    fleet.declare(2);
    fleet.await_log(1, "no space for a second copy");
    assert!(disk.path().join("kv").exists());
    disk.empty();
    fleet.await_metric(1, "dipper_diverged_copies", 1.0);
    fleet.await_whole(2);
}
