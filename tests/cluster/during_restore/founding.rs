//! Clusters that are founded closed, to await a restore.

use std::fs;

use super::*;

fn assert_awaits_restore(site: &Site) {
    for i in 0..site.cluster.len() {
        site.await_ready(i);
        assert_eq!(site.cluster.metric(i, "dipper_restore_cleared"), 1.0);
    }
    site.assert_fails(0, "doctor --watch=1s", "This cluster is new, and was founded closed");
}

/// Returns the lines of a state without the auth revision, which a new cluster counts itself.
fn contents(site: &Site, i: usize) -> Vec<String> {
    let state = site.state(i).1;
    let without_revision = |line: &str| match line.split_once(", revision ") {
        Some((status, _)) if line.starts_with("authentication: ") => status.to_owned(),
        _ => line.to_owned(),
    };
    state.lines().map(without_revision).collect()
}

#[test]
fn wiped_automatic_cluster_is_restored_from_a_workstation() {
    let mut site = Site::new(3, &[]).automatic().with_auth();
    let archive = directory(&site, "archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    site = site.start();
    site.run(0, "user add app --no-password");
    fill(&site, 0, "saved");
    let (file, saved) = (save(&site), contents(&site, 0));
    fill(&site, 0, "archived");
    let archived = contents(&site, 0);

    // The file is far below the revisions that the first restored cluster has used.
    for (backup, expected) in [(format!("--from {archive}"), archived), (file, saved)] {
        await_archived(&site);
        let revision = site.state(0).0;
        (0..3).for_each(|i| site.cluster.kill(i));
        (0..3).for_each(|i| site.wipe(i));
        let entries = fs::read_dir(&archive).unwrap().count();
        site = site.start();
        assert_awaits_restore(&site);
        // A member that loses its disk now comes back closed too.
        site.await_whole();
        site.wipe(2);
        site.cluster.restart(2);
        site.await_whole();
        assert_awaits_restore(&site);
        assert_eq!(fs::read_dir(&archive).unwrap().count(), entries, "a timeline was begun");

        restore(&site, &backup);
        for i in 0..3 {
            assert_eq!(contents(&site, i), expected);
            assert_eq!(site.state(i).0, revision + STEP);
        }
    }
    await_archived(&site);
    let report = site.cluster.metrics(0);
    assert_contains(&report, "dipper_archive_lost_writes{timeline=\"\"} 0");
    assert!(!report.contains("dipper_archive_shared{"), "{report}");
}

#[test]
fn manual_cluster_awaits_a_restore_and_refuses_a_founder_without_the_flag() {
    let source = Site::new(1, &[]).start();
    fill(&source, 0, "saved");
    let backup = save(&source);
    let mut site = Site::new(3, &[]);
    for i in 0..2 {
        site.add_flag(i, "--await-restore");
    }
    (0..3).for_each(|i| site.cluster.restart(i));
    site.await_ready(0);
    site.await_log(2, "refused (OTHER_CLUSTER)");
    site.wipe(2);
    site.add_flag(2, "--await-restore");
    (0..2).for_each(|i| site.wipe(i));
    site = site.start();
    assert_awaits_restore(&site);

    restore(&site, &backup);
    (0..3).for_each(|i| site.cluster.kill(i));
    site = site.start();
    for i in 0..3 {
        assert_eq!(site.state(i).1, source.state(0).1);
    }
}

/// Returns a manual cluster that has archived some keys and lost all its disks, with the archive and the keys.
fn wiped_manual_cluster(size: usize) -> (Site, String, Vec<String>) {
    let mut site = Site::new(size, &[]);
    let archive = directory(&site, "archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    site = site.start();
    fill(&site, 0, "archived");
    await_archived(&site);
    let archived = contents(&site, 0);
    (0..size).for_each(|i| site.cluster.kill(i));
    (0..size).for_each(|i| site.wipe(i));
    (site, archive, archived)
}

#[test]
fn wiped_manual_cluster_starts_closed_beside_its_archive() {
    let (mut site, archive, archived) = wiped_manual_cluster(3);
    (0..2).for_each(|i| site.cluster.restart(i));
    site.await_ready(0);
    assert_eq!(site.cluster.metric(0, "dipper_restore_cleared"), 1.0);
    site.cluster.restart(2);
    assert_awaits_restore(&site);
    restore(&site, &format!("--from {archive}"));
    (0..3).for_each(|i| assert_eq!(contents(&site, i), archived));
}

#[test]
fn closed_cluster_is_opened_empty_above_its_archive() {
    let (site, ..) = wiped_manual_cluster(1);
    let site = site.start();
    assert_awaits_restore(&site);
    site.run(0, "restore --empty --yes");
    let all = block_on(site.client(0).get("").prefix().send()).unwrap();
    assert_eq!((all.count, all.header.unwrap().revision), (0, 4 + STEP));
    fill(&site, 0, "new");
    site.assert_fails(0, "restore --empty --yes", "only a new cluster");
}

#[test]
fn closed_cluster_is_filled_by_a_move() {
    let source = Site::new(1, &[]).start();
    fill(&source, 0, "moved");
    let moved = contents(&source, 0);
    let site = wiped_manual_cluster(1).0.start();
    assert_awaits_restore(&site);
    source.run(0, &format!("move {}", site.cluster.client_url(0)));
    assert_eq!(contents(&site, 0), moved);
}

#[test]
fn late_founder_joins_the_peers_that_have_written_the_archive() {
    let mut site = Site::new(3, &[]);
    let archive = directory(&site, "archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    (0..2).for_each(|i| site.cluster.restart(i));
    site.await_ready(0);
    fill(&site, 0, "early");
    await_archived(&site);
    site.cluster.restart_ready(2);
    assert_eq!(site.state(2), site.state(0));
}

#[test]
fn empty_founder_refuses_an_unreadable_archive() {
    let mut site = Site::new(1, &[]);
    let file = site.path("not-a-directory");
    fs::write(&file, "").unwrap();
    site.add_to_all(&format!("--backup-to={file}/archive"));
    site.cluster.restart(0);
    site.await_log(0, "must first check that the archive holds no earlier data");
}
