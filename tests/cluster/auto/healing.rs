//! Moved members, mistyped settings, and removals that are interrupted.

use std::{io::Write as _, net::TcpStream};

use super::*;

impl Fleet {
    /// Restarts the members of `moves` with new peer URLs, and checks that the member table follows.
    fn move_to(&mut self, moves: &[(usize, String)]) {
        let (ids, state) = ([0, 1, 2].map(|i| self.ids(i)), self.dump(0));
        for (i, url) in moves {
            self.cluster.kill(*i);
            let member = self.cluster.member_mut(*i);
            let old = std::mem::replace(&mut member.peer_url, url.clone());
            for argument in &mut member.arguments {
                *argument = argument.replace(&old, url);
            }
        }
        self.declare(3);
        for (i, _) in moves {
            self.cluster.restart(*i);
        }
        self.await_whole(3);
        self.until("the table has the new URLs", |fleet| {
            let members = block_on(fleet.client(0).member_list()).map_or(Vec::new(), |list| list.members);
            moves.iter().all(|(i, url)| {
                let mut found = members.iter().filter(|member| member.id == ids[*i].unwrap().1);
                found.any(|member| member.peer_ur_ls == [url.clone()])
            })
        });
        assert_eq!([0, 1, 2].map(|i| self.ids(i)), ids);
        assert_eq!(self.dump(2), state);
    }
}

#[test]
fn members_that_move_with_their_disks_keep_their_ids() {
    let (mut fleet, ports) = (Fleet::start(3, 3, &[]), [(); 4].map(|()| Port::reserve()));
    write(&fleet.cluster, 0, "key");
    fleet.move_to(&[(2, ports[3].url())]);
    fleet.move_to(&[0, 1, 2].map(|i| (i, ports[i].url())));
}

#[test]
fn members_can_swap_their_addresses() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let url = |i| fleet.cluster.member(i).peer_url.clone();
    let moves = [(1, url(2)), (2, url(1))];
    fleet.move_to(&moves);
}

#[test]
fn members_start_with_an_invalid_list_and_report_it() {
    let mut fleet = Fleet::start(3, 3, &[]);
    fs::write(&fleet.list, "m0 has no URL").unwrap();
    fleet.await_problem(0, "invalid_list", 1.0);
    (0..3).for_each(|i| fleet.cluster.kill(i));
    fleet.cluster.start_all();
    fleet.await_problem(1, "invalid_list", 1.0);
    fleet.await_whole(3);
    fleet.declare(3);
    fleet.await_problem(1, "invalid_list", 0.0);
}

#[test]
fn healthy_cluster_reports_a_different_secret_and_a_missing_member() {
    let mut fleet = Fleet::start(4, 3, &[]);
    // A secret can be changed once all members have agreed on it.
    fleet.await_peer_status(403);
    let (other, changed) = (fleet.cluster.directory().join("other"), 2);
    fs::write(&other, "fedcba9876543210").unwrap();
    let flag = format!("--join-secret-file={}", other.display());
    fleet.cluster.member_mut(changed).arguments.push(flag);
    fleet.cluster.kill(changed);
    fleet.cluster.restart_ready(changed);
    (0..3).for_each(|i| fleet.await_problem(i, "join_secret", 1.0));
    fleet.await_problem(0, "not_as_declared", 0.0);
    fleet.declare(4);
    fleet.await_problem(0, "not_as_declared", 1.0);
}

#[test]
#[ignore = "make test-faults: waits for the time limit of a join"]
fn stuck_member_is_reported_and_blocks_no_other() {
    let (mut fleet, silent) = (Fleet::start(3, 1, &[]), Port::reserve());
    // The leader adds member 1, whose own list never lets it find the cluster.
    let list = fleet.cluster.directory().join("mistyped");
    let member = fleet.cluster.member_mut(1);
    fs::write(&list, format!("m0={}\nm1={}\n", silent.url(), member.peer_url)).unwrap();
    let flag = format!("--initial-cluster-file={}", list.display());
    member.arguments.push(flag);
    fleet.declare(3);
    fleet.cluster.restart(1);
    fleet.await_step("add");
    fleet.cluster.restart(2);
    fleet.await_problem(0, "stuck", 1.0);
    fleet.await_step("promote");
    fs::copy(&fleet.list, &list).unwrap();
    fleet.await_whole(3);
    fleet.await_problem(0, "stuck", 0.0);
}

/// Opens a connection that never finishes a request, so that the member drains until its deadline.
fn delay_drain(cluster: &Cluster, i: usize) -> TcpStream {
    let mut stream = TcpStream::connect(cluster.address(i)).unwrap();
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .unwrap();
    stream
}

/// Returns two members, of which the second is draining, while the first is paused and has not removed it.
fn interrupt_shrink() -> Fleet {
    let mut fleet = Fleet::start(2, 1, &[]);
    fleet.declare(2);
    fleet.cluster.restart(1);
    fleet.await_whole(2);
    let _client = delay_drain(&fleet.cluster, 1);
    fleet.declare(1);
    fleet.await_log(1, "this member was dismissed");
    fleet.cluster.pause(0);
    fleet
}

#[test]
fn member_that_is_killed_while_leaving_votes_again() {
    let mut fleet = interrupt_shrink();
    fleet.cluster.kill(1);
    fleet.cluster.restart(1);
    fleet.until("the member runs", |fleet| fleet.ids(1).is_some());
    fleet.cluster.resume(0);
    fleet.await_whole(1);
    fleet.await_log(1, "it was removed, and keeps its data");
    write(&fleet.cluster, 0, "key");
}

#[test]
#[ignore = "make test-faults: waits until the member gives up leaving"]
fn member_that_cannot_leave_serves_again() {
    let mut cluster = Cluster::start(Kind::Dipper, 2, &[]);
    let stays = cluster.await_leader(WITHIN);
    let (leaves, url) = (1 - stays, cluster.client_url(stays).to_owned());
    let status = |cluster: &Cluster| cluster.rpc(leaves).status();
    let id = status(&cluster).unwrap().header.unwrap().member_id;
    let _client = delay_drain(&cluster, leaves);
    let has_logged = |cluster: &Cluster, text| cluster.member(leaves).log_text().contains(text);
    let mut removals = Vec::new();
    // A new cluster refuses to remove a healthy member for its first 5 s.
    WAIT.until("the dismissal", || {
        let client = runtime().block_on(async { Client::lazy([url.as_str()], ConnectOptions::default()).unwrap() });
        if removals.last().is_none_or(tokio::task::JoinHandle::is_finished) {
            removals.push(runtime().spawn(async move { drop(client.member_remove(id).await) }));
        }
        has_logged(&cluster, "this member was dismissed")
    });
    cluster.kill(stays);
    WAIT.until("the restart", || has_logged(&cluster, "removal is not confirmed"));
    WAIT.until("open client ports", || status(&cluster).is_ok());
    cluster.restart(stays);
    assert!(cluster.member_mut(leaves).await_exit(WITHIN).success());
    write(&cluster, stays, "key");
}
