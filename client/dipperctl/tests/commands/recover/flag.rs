//! `--force-new-cluster` takes effect once, on the data that the member has when the flag first appears.

use testkit::{
    rpc::block_on,
    site::{Site, WITHIN},
};

use super::await_archived;
use crate::members::wait_for;

const FLAG: &str = "--force-new-cluster";

/// Restarts all members, member 0 first and alone, and checks that it waits for the others.
fn assert_flag_is_ignored(site: &mut Site) {
    site.fill(1, "later");
    let (state, size) = (site.state(1), site.cluster.len());
    (0..size).for_each(|i| site.cluster.kill(i));
    site.cluster.restart(0);
    assert_eq!(site.report(0).table.unwrap().members.len(), size);
    (1..size).for_each(|i| site.cluster.restart(i));
    site.await_whole();
    assert_eq!(site.state(0), state);
}

#[test]
fn leftover_flag_stays_spent_after_the_member_is_rebuilt() {
    let mut site = Site::new(3, &[]).automatic().start();
    site.fill(0, "before");
    let (revision, state) = site.state(0);
    site.lose(&[0], &[]);
    (1..3).for_each(|i| site.wipe(i));
    site.add_flag(0, FLAG);
    (0..3).for_each(|i| site.cluster.restart(i));
    site.await_whole();
    site.assert_raised(2, revision, &state);

    // The member's data is set aside after its removal, and later its disk is lost.
    let id = site.report(0).id;
    wait_for("the removal", || {
        block_on(site.client(1).member_remove(id)).is_ok() || site.report(1).table.unwrap().removed.contains(&id)
    });
    site.await_log(0, "joining a cluster");
    site.await_whole();
    site.wipe(0);
    site.cluster.restart(0);
    site.await_whole();
    assert_flag_is_ignored(&mut site);
    assert_eq!(site.times_forced(0), 1);
}

#[test]
fn leftover_flag_is_not_armed_by_an_automatic_restore() {
    let directory = tempfile::tempdir().unwrap();
    let archive = directory.path().join("archive").display().to_string();
    let flags = [&format!("--backup-to={archive}"), "--auto-restore"];
    let mut site = Site::new(2, &flags).automatic().start();
    await_archived(&archive, 1);
    site.fill(0, "before");
    await_archived(&archive, site.state(0).0);
    (0..2).for_each(|i| site.wipe(i));
    site.add_flag(0, FLAG);
    let mut site = site.start();
    assert_flag_is_ignored(&mut site);
    assert_eq!(site.times_forced(0), 0);
}

#[test]
fn flag_revives_a_removed_member_but_not_while_its_cluster_has_a_leader() {
    let mut site = Site::new(2, &[]).automatic().start();
    site.fill(0, "before");
    let (revision, state) = site.state(0);
    // The other member no longer declares this one, so it is removed and keeps its data in place.
    let own = format!("--initial-cluster=m1={}", site.cluster.member(1).peer_url);
    for i in 0..2 {
        site.cluster.stop(i, WITHIN);
        site.add_flag(i, &own);
    }
    (0..2).for_each(|i| site.cluster.restart(i));
    site.await_log(0, "it was removed, and keeps its data");
    site.cluster.kill(0);
    site.cluster.member_mut(0).arguments.pop();

    site.add_flag(0, FLAG);
    site.cluster.restart(0);
    assert!(!site.cluster.member_mut(0).await_exit(WITHIN).success());
    site.await_log(0, "a quorum is still reachable");
    site.cluster.kill(1);
    site.cluster.restart_ready(0);
    site.assert_raised(0, revision, &state);
    site.fill(0, "after");

    // The flag is spent.
    let state = site.state(0);
    site.cluster.stop(0, WITHIN);
    site.cluster.restart_ready(0);
    assert_eq!((site.state(0), site.times_forced(0)), (state, 1));
}

#[test]
fn flag_keeps_the_revision_of_a_sole_voter() {
    let mut site = Site::new(1, &[]).start();
    site.fill(0, "before");
    let state = site.state(0);
    site.cluster.kill(0);
    site.add_flag(0, FLAG);
    site.cluster.restart_ready(0);
    assert_eq!((site.state(0), site.times_forced(0)), (state, 1));
}
