//! A member that lost its data directory must not rejoin under its old identity, because it has forgotten its votes and
//! acknowledged writes. It exits with an explanation, and the other members keep serving.

use std::{fs, time::Duration};

use host::Cause;

use testkit::{
    Cluster, Kind,
    files::{self, Started, start},
    wait::Wait,
};

/// Time limit for a rejected member to complete a handshake and exit.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

fn put_on(cluster: &Cluster, i: usize, key: &str) {
    let put = cluster.rpc(i).put(key.as_bytes(), b"v");
    assert!(put.is_ok(), "a put on member {i} failed: {put:?}");
}

/// Starts member `i`, asserts that it exits with code 1, and returns the log output of this start.
fn refusal(cluster: &mut Cluster, i: usize) -> String {
    let member = cluster.member_mut(i);
    let from = member.log_text().len();
    member.spawn();
    let exit = member.await_exit(ENDS_WITHIN);
    assert_eq!(exit.code(), Some(1), "{}", member.log_tail());
    files::log_from(member, from)
}

#[test]
fn member_with_deleted_directory_is_rejected_and_cluster_keeps_serving() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    put_on(&cluster, 0, "before");
    let lost = (cluster.await_leader(Duration::from_secs(10)) + 1) % 3;
    cluster.kill(lost);
    let directory = cluster.member(lost).data_dir.clone();
    let kept = cluster.directory().join("kept");
    fs::rename(&directory, &kept).expect("moving the directory away");

    // Try twice, because a refused start must not leave files that let the next start succeed.
    for attempt in 1..=2 {
        let said = refusal(&mut cluster, lost);
        assert!(
            said.contains(Cause::Amnesia.phrase()) && said.contains("Restore the original directory"),
            "attempt {attempt} does not say why: {said}"
        );
        for other in (0..3).filter(|i| *i != lost) {
            put_on(&cluster, other, &format!("attempt {attempt}"));
        }
    }

    // Recover as the error message suggests.
    fs::remove_dir_all(&directory).expect("removing what the refused starts made");
    fs::rename(&kept, &directory).expect("bringing the old directory back");
    assert!(matches!(start(cluster.member_mut(lost)), Started::Serves));
    let read = cluster.rpc(lost).get(b"attempt 2").expect("a read");
    assert_eq!(read.kvs.len(), 1, "the member has not caught up");
    put_on(&cluster, lost, "back");
}

#[test]
fn member_with_deleted_directory_is_rejected_after_full_cluster_restart() {
    // Each member persists the incarnation (the random data directory ID) of every peer. The survivors therefore detect
    // the lost directory even after a restart.
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    put_on(&cluster, 0, "before");
    for i in 0..3 {
        cluster.kill(i);
    }
    fs::remove_dir_all(&cluster.member(2).data_dir).expect("removing a test's own directory");
    cluster.restart(0);
    cluster.restart(1);
    let said = refusal(&mut cluster, 2);
    assert!(said.contains(Cause::Amnesia.phrase()), "{said}");
    cluster.await_ready(Duration::from_mins(1)).expect("two of three serve");
    for survivor in 0..2 {
        put_on(&cluster, survivor, "after");
        let read = cluster.rpc(survivor).get(b"before").expect("a read");
        assert_eq!(read.kvs.len(), 1);
    }
}

/// Starts a cluster as kubeadm does: the first member lists only itself, and the others are added to it.
fn grow_from_one_member(members: usize) -> Cluster {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &[]);
    for _ in 1..members {
        let newcomer = cluster.add_newcomer(false);
        cluster.restart_ready(newcomer);
    }
    put_on(&cluster, 0, "before");
    cluster
}

#[test]
fn emptied_first_member_stops_when_its_former_peer_greets_it() {
    let mut cluster = grow_from_one_member(2);
    cluster.kill(0);
    let (directory, kept) = (cluster.member(0).data_dir.clone(), cluster.directory().join("kept"));
    fs::rename(&directory, &kept).unwrap();
    let said = refusal(&mut cluster, 0);
    assert!(said.contains(Cause::Amnesia.phrase()), "{said}");

    // A restart serves nothing, even without a greeting.
    cluster.kill(1);
    let said = refusal(&mut cluster, 0);
    assert!(
        said.contains("before this start") && !said.contains("ready to serve"),
        "{said}"
    );

    // The operator can keep the new cluster, or bring the original back.
    cluster.member_mut(0).arguments.push("--force-new-cluster".to_owned());
    cluster.restart_ready(0);
    cluster.kill(0);
    cluster.member_mut(0).arguments.pop();
    cluster.restart_ready(0);
    cluster.kill(0);
    files::replace_tree(&kept, &directory);
    cluster.start_all();
    assert_eq!(cluster.rpc(0).get(b"before").unwrap().count, 1);
}

#[test]
fn first_member_with_new_writes_gives_way_to_a_quorum_but_not_to_a_leftover_member() {
    let mut cluster = grow_from_one_member(3);
    (0..3).for_each(|i| cluster.kill(i));
    files::empty(&cluster.member(0).data_dir);
    cluster.restart_ready(0);
    put_on(&cluster, 0, "new");
    // After a restart, the cluster is no longer new.
    cluster.kill(0);
    cluster.restart_ready(0);

    cluster.restart(1);
    let first = format!(
        "etcd_network_peer_sent_failures_total{{To=\"{:x}\"}}",
        cluster.member_id(0)
    );
    Wait::up_to(ENDS_WITHIN).until("several greetings", || {
        let page = cluster.http(1, "/metrics");
        page.is_ok_and(|(_, page)| files::metric(&page, &first) >= Some(4.0))
    });
    put_on(&cluster, 0, "greeted");

    cluster.restart(2);
    assert_eq!(cluster.member_mut(0).await_exit(ENDS_WITHIN).code(), Some(1));
    assert!(cluster.member(0).log_text().contains(Cause::Amnesia.phrase()));
    cluster.await_ready(ENDS_WITHIN).unwrap();
    assert_eq!(cluster.rpc(1).get(b"before").unwrap().count, 1);
}

#[test]
fn emptied_first_member_of_a_restored_cluster_stops() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    // As after a restore, the peer has another cluster ID than the first member's flags yield.
    cluster.kill(0);
    files::empty(&cluster.member(0).data_dir);
    let alone = format!("m0={}", cluster.member(0).peer_url);
    cluster.member_mut(0).set_flag("initial-cluster", &alone);
    let said = refusal(&mut cluster, 0);
    assert!(said.contains("has founded a new, empty cluster"), "{said}");
}

#[test]
fn members_with_swapped_data_dirs_refuse_to_start() {
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    cluster.stop(0, Duration::from_secs(10));
    cluster.stop(1, Duration::from_secs(10));
    let (first, second) = (cluster.member(0).data_dir.clone(), cluster.member(1).data_dir.clone());
    let between = cluster.directory().join("between");
    for (from, to) in [(&first, &between), (&second, &first), (&between, &second)] {
        fs::rename(from, to).expect("swapping directories");
    }
    for i in 0..2 {
        let said = refusal(&mut cluster, i);
        assert!(said.contains(Cause::OtherMember.phrase()), "{said}");
    }
}
