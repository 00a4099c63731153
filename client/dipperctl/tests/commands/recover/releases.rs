//! Recoveries and restores in the middle of an upgrade.
//!
//! A member that has never started has an unknown release, so the tests of the cluster version need no earlier one.

use std::{fs, path::Path, thread, time::Duration};

use proto::{CLUSTER_VERSION, OLDEST_PEER_VERSION};
use testkit::{
    programs,
    site::{Site, WITHIN},
    wait::Wait,
};

use crate::members::{DIPPERCTL, wait_for};

/// Longer than a leader needs to raise the version.
const RAISE_TIME: Duration = Duration::from_secs(4);
/// How long a removal delays the new formats.
const REMOVAL_DELAY: Duration = Duration::from_mins(1);
const BUMP: [&str; 2] = ["--bump-revision=1000000000", "--mark-compacted"];

#[test]
fn new_formats_wait_for_an_initial_member_that_starts_late() {
    let mut site = Site::new(3, &[]);
    start_without_the_last_member(&mut site);
    assert_version_stays(&site, OLDEST_PEER_VERSION);
    site.cluster.restart_ready(2);
    site.cluster.await_version();
}

#[test]
fn new_formats_wait_after_a_recovery_and_after_a_restart() {
    let mut site = Site::new(3, &[]);
    start_without_the_last_member(&mut site);
    site.lose(&[1], &[0]);
    site.run(0, "recover --yes");
    assert_version_stays(&site, OLDEST_PEER_VERSION);
    site.cluster.kill(0);
    site.cluster.restart_ready(0);
    assert_version_stays(&site, OLDEST_PEER_VERSION);
}

#[test]
#[ignore = "make test-compat: needs the last release, and waits for a minute"]
fn declared_members_of_the_last_release_rejoin_long_after_a_recovery() {
    let mut site = Site::new(3, &[]).automatic();
    for i in 1..3 {
        site.cluster.member_mut(i).binary = programs::last_release();
    }
    let mut site = site.start();
    wait_for("the last release's version", || version(&site) == OLDEST_PEER_VERSION);
    let before = version(&site);
    site.lose(&[1, 2], &[0]);
    site.run(0, "recover --yes");
    thread::sleep(REMOVAL_DELAY);
    assert_version_stays(&site, before);

    for i in 1..3 {
        site.wipe(i);
        site.cluster.restart(i);
    }
    site.await_whole();
    assert_eq!(version(&site), before);
    for i in 1..3 {
        site.cluster.stop(i, WITHIN);
        site.cluster.member_mut(i).binary = programs::dipper();
        site.cluster.restart_ready(i);
    }
    Wait::up_to(REMOVAL_DELAY + WITHIN).until("the new version", || version(&site) == CLUSTER_VERSION);
}

#[test]
#[ignore = "make test-compat: needs the last release"]
fn this_release_and_the_last_restore_one_cluster() {
    let (_source, snapshot) = snapshot_with_auth();
    let last = programs::last_dipperctl();
    for flags in [&[][..], &["--bump-above=0"], &BUMP, &["--bump-revision=0"]] {
        let arguments = [&[&snapshot[..]], flags].concat();
        let mut site = Site::new(3, &[]);
        restore(&site, 0, Path::new(DIPPERCTL), &arguments);
        for i in 1..3 {
            restore(&site, i, &last, &arguments);
        }
        assert_eq!(cluster_line(&site, 0), cluster_line(&site, 1), "{flags:?}");
        site.cluster.member_mut(2).binary = programs::last_release();
        // The older member starts after the others could have switched to the new formats.
        start_without_the_last_member(&mut site);
        assert_version_stays(&site, OLDEST_PEER_VERSION);
        site.cluster.restart(2);
        site.await_ready(2);
    }
}

#[test]
fn members_reject_each_other_if_only_one_restore_has_raised_the_revision() {
    let (_source, snapshot) = snapshot_with_auth();
    let mut site = Site::new(2, &[]);
    restore(&site, 0, Path::new(DIPPERCTL), &[&snapshot]);
    restore(&site, 1, Path::new(DIPPERCTL), &[&snapshot, "--bump-revision=0"]);
    (0..2).for_each(|i| site.cluster.restart(i));
    site.await_log(
        0,
        "restore all of them again with the same snapshot, flags and dipperctl",
    );
}

/// Starts two members of three, and waits until they are at the last release's version.
fn start_without_the_last_member(site: &mut Site) {
    (0..2).for_each(|i| site.cluster.restart(i));
    site.await_ready(0);
    wait_for("a raised version", || version(site) >= OLDEST_PEER_VERSION);
}

fn version(site: &Site) -> u32 {
    site.cluster.metric(0, "dipper_cluster_version") as u32
}

#[track_caller]
fn assert_version_stays(site: &Site, expected: u32) {
    thread::sleep(RAISE_TIME);
    assert_eq!(version(site), expected);
}

/// Returns the path of a snapshot with users, a lease and a large value, and the stopped site that holds the file.
fn snapshot_with_auth() -> (Site, String) {
    let mut site = Site::new(1, &[]).with_auth().start();
    site.fill(0, "before");
    let path = site.path("backup.db");
    site.run(0, &format!("snapshot save {path}"));
    site.cluster.kill(0);
    (site, path)
}

/// Restores the data directory of member `i` with the program `dipperctl`.
fn restore(site: &Site, i: usize, dipperctl: &Path, arguments: &[&str]) {
    site.cluster
        .restore_member(i, dipperctl, &[&["snapshot", "restore"], arguments].concat());
}

fn cluster_line(site: &Site, i: usize) -> String {
    let format = fs::read_to_string(site.cluster.member(i).data_dir.join("FORMAT")).unwrap();
    let line = format.lines().find(|line| line.starts_with("cluster: "));
    line.unwrap().to_owned()
}
