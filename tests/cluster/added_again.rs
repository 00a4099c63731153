//! Removing a member and adding it again on the same volume.
//!
//! If an earlier start was refused or killed before the member took part in a cluster, the volume can be reused. A data
//! directory that has taken part in a cluster is never discarded.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use host::Cause;
use kv::backup::Import;

use testkit::{Cluster, Kind, files, wait::Wait};

const DEADLINE: Duration = Duration::from_mins(1);
const WAIT: Wait = Wait::up_to(DEADLINE);
/// Index of the member that loses its volume.
const LOST: usize = 2;

/// Kills member `LOST` and replaces its volumes with empty directories. Returns their paths.
fn lose_volumes(cluster: &mut Cluster, has_wal_dir: bool) -> Vec<PathBuf> {
    // Wait until every member has published its client URLs, which shows that it has connected to its peers.
    WAIT.until("all members have started", || {
        let list = cluster.rpc(0).member_list();
        list.is_ok_and(|list| list.members.iter().all(|member| !member.client_ur_ls.is_empty()))
    });
    cluster.kill(LOST);
    let mut volumes = vec![cluster.member(LOST).data_dir.clone()];
    if has_wal_dir {
        volumes.push(cluster.directory().join("wal"));
        cluster
            .member_mut(LOST)
            .set_flag("wal-dir", volumes[1].to_str().unwrap());
    }
    for volume in &volumes {
        if volume.exists() {
            fs::remove_dir_all(volume).unwrap();
        }
        fs::create_dir(volume).unwrap();
    }
    volumes
}

/// Removes member `LOST` and adds a new member with the same peer URL. Retries both steps, because the cluster rejects
/// membership changes until its members have been connected for 5 s.
fn remove_and_add(cluster: &mut Cluster) {
    let url = cluster.member(LOST).peer_url.clone();
    let rpc = cluster.rpc(0);
    let mut old = None;
    WAIT.until("the member is replaced", || {
        let Ok(list) = rpc.member_list() else {
            return false;
        };
        match list.members.iter().find(|member| member.peer_ur_ls == [url.clone()]) {
            Some(member) if *old.get_or_insert(member.id) != member.id => return true,
            Some(member) => drop(rpc.member_remove(member.id)),
            None => drop(rpc.member_add(&url, false)),
        }
        false
    });
    // The joining member may fetch the member list from either peer, so member 1 must have applied the change too.
    WAIT.until("both peers know it", || cluster.rpc(1).serves());
    cluster.member_mut(LOST).set_flag("initial-cluster-state", "existing");
}

fn assert_joins(cluster: &mut Cluster) {
    cluster.restart_ready(LOST);
    assert_eq!(cluster.rpc(LOST).get(b"k").unwrap().count, 1);
}

fn assert_refused(cluster: &mut Cluster, cause: Cause) {
    let member = cluster.member_mut(LOST);
    let from = member.log_text().len();
    member.spawn();
    let exit = member.await_exit(DEADLINE);
    let said = files::log_from(member, from);
    assert!(said.contains(cause.phrase()), "{said}");
    assert_eq!(exit.code(), Some(i32::from(cause != Cause::Removed)), "{said}");
}

fn cluster_with_key() -> Cluster {
    let cluster = Cluster::start(Kind::Dipper, 3, &[]);
    cluster.rpc(0).put(b"k", b"v").unwrap();
    cluster
}

fn incarnation(data_dir: &Path) -> String {
    let format = fs::read_to_string(data_dir.join("FORMAT")).unwrap();
    format
        .lines()
        .find(|line| line.starts_with("incarnation"))
        .unwrap()
        .to_owned()
}

/// Starts member `LOST` and kills it once it has written its identity to `FORMAT`.
fn start_and_kill(cluster: &mut Cluster) {
    cluster.restart(LOST);
    let format = cluster.member(LOST).data_dir.join("FORMAT");
    WAIT.until("the first start is complete", || {
        fs::read_to_string(&format).is_ok_and(|text| text.contains("begun: yes"))
    });
    cluster.kill(LOST);
}

#[test]
fn member_refused_at_startup_leaves_its_volumes_empty_and_can_be_added_again() {
    let mut cluster = cluster_with_key();
    // By the last round, the member ID derived from the flags has been removed from the cluster, so the cause differs.
    for (state, has_wal_dir, cause) in [
        ("new", false, Cause::Amnesia),
        ("existing", true, Cause::Amnesia),
        ("new", true, Cause::Removed),
    ] {
        let volumes = lose_volumes(&mut cluster, has_wal_dir);
        cluster.member_mut(LOST).set_flag("initial-cluster-state", state);
        assert_refused(&mut cluster, cause);
        for volume in volumes {
            let left: Vec<_> = fs::read_dir(volume)
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect();
            assert!(
                left.is_empty(),
                "{state}: {left:?}\n{}",
                cluster.member(LOST).log_tail()
            );
        }
        remove_and_add(&mut cluster);
        assert_joins(&mut cluster);
    }
}

/// In earlier releases, a refused start left the same files behind as this kill does, so the test also covers such
/// directories.
#[test]
fn member_killed_during_first_start_while_peers_are_down_can_be_added_again() {
    let mut cluster = cluster_with_key();
    lose_volumes(&mut cluster, true);
    (0..LOST).for_each(|i| cluster.kill(i));
    start_and_kill(&mut cluster);
    (0..LOST).for_each(|i| cluster.restart(i));
    remove_and_add(&mut cluster);
    assert_joins(&mut cluster);
}

#[test]
fn member_started_with_wrong_cluster_token_can_be_added_again() {
    let mut cluster = cluster_with_key();
    lose_volumes(&mut cluster, false);
    cluster.member_mut(LOST).set_flag("initial-cluster-token", "another");
    start_and_kill(&mut cluster);
    remove_and_add(&mut cluster);
    assert_joins(&mut cluster);
}

#[test]
fn member_killed_during_first_start_keeps_its_data_dir_if_it_was_never_removed() {
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    start_and_kill(&mut cluster);
    let before = incarnation(&cluster.member(LOST).data_dir);
    (0..LOST).for_each(|i| cluster.restart(i));
    cluster.await_ready(DEADLINE).unwrap();
    cluster.member_mut(LOST).set_flag("initial-cluster-state", "existing");
    cluster.restart_ready(LOST);
    assert_eq!(incarnation(&cluster.member(LOST).data_dir), before);
}

#[test]
fn data_dir_with_keys_is_kept_after_member_is_removed_and_added_again() {
    let mut cluster = cluster_with_key();
    let data_dir = cluster.member(LOST).data_dir.clone();
    let snapshot = cluster.directory().join("saved.db");
    let save = || {
        host::snapshots::save_offline(
            &data_dir,
            host::data_dir::LogUse::Replay(None),
            &snapshot,
            &mut |_, _, _| {},
        )
        .unwrap()
    };
    assert_eq!(cluster.rpc(LOST).get(b"k").unwrap().count, 1);
    cluster.stop(LOST, DEADLINE);
    let before = incarnation(&data_dir);
    remove_and_add(&mut cluster);
    assert_refused(&mut cluster, Cause::Removed);
    assert_eq!((incarnation(&data_dir), save().keys), (before, 1));

    // A restored directory has data although its log is empty.
    fs::remove_dir_all(&data_dir).unwrap();
    let flags = cluster.member(LOST).arguments.iter().map(Into::into);
    let Ok(raft_node::config::Parsed::Run { config, .. }) = raft_node::config::Config::parse(flags, std::iter::empty())
    else {
        panic!("the flags do not start a member")
    };
    let member = host::snapshots::restore::NewMember {
        data_dir: &data_dir,
        wal_dir: None,
        name: &config.name,
        members: &config.initial_cluster,
    };
    let file = host::snapshots::SnapshotFile::find(&snapshot).unwrap();
    host::snapshots::restore::restore(&member, &file, Import::default(), |_| {}).unwrap();
    let (before, from) = (incarnation(&data_dir), cluster.member(LOST).log_text().len());
    cluster.restart(LOST);
    WAIT.until("the log is replayed", || {
        files::log_from(cluster.member(LOST), from).contains("replayed the log")
    });
    cluster.kill(LOST);
    assert_eq!((incarnation(&data_dir), save().keys), (before, 1));
}
