//! Disasters beyond a lost quorum: deleted files, lost logs, old copies, and chains of recoveries and restores.

use std::fs;

use testkit::{
    files,
    ports::Port,
    site::{Site, WITHIN},
    text::assert_contains,
};

use super::await_archived;
use crate::members::{refusal, wait_for};

const STALE: &str = "may lack acknowledged writes";

/// Asserts that `snapshot` holds `expected`.
fn assert_holds(snapshot: &str, expected: &(i64, String)) {
    let site = Site::new(1, &[]);
    let restore = ["snapshot", "restore", snapshot, "--bump-revision=0"];
    site.cluster.restore_all(crate::members::DIPPERCTL.as_ref(), &restore);
    assert_eq!(&site.start().state(0), expected);
}

#[test]
fn members_that_all_lose_their_state_stay_up_and_serve_a_snapshot() {
    let mut site = Site::new(2, &["--snapshot-count=1"]).start();
    site.fill(0, "before");
    wait_for("the member to open its blob file without a read", || {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", site.cluster.pid(0)))
            .unwrap()
            .flatten();
        // The link's mode shows how the file was opened.
        let readers = descriptors.filter(|link| link.metadata().is_ok_and(|link| link.permissions().readonly()));
        let mut paths = readers.flat_map(|link| fs::read_link(link.path()));
        paths.any(|path| path.extension().is_some_and(|extension| extension == "blob"))
    });
    site.run(0, "put last v");
    let (expected, snapshot) = (site.state(0), site.path("rescued.db"));
    (0..2).for_each(|i| files::empty(&site.cluster.member(i).data_dir));
    (0..2).for_each(|i| assert_has_lost_files(&site, i));
    site.assert_fails(0, "doctor", "m1 has lost its files");
    // This waits for a quorum, for as long as a member waits before it looks for another copy.
    site.assert_fails(0, &format!("snapshot save {snapshot}"), STALE);
    assert_holds(&format!("{snapshot}.stale"), &expected);
    for i in 0..2 {
        assert_has_lost_files(&site, i);
        assert_eq!(site.cluster.stop(i, WITHIN).code(), Some(1));
        assert!(files::entry_names(&site.cluster.member(i).data_dir).is_empty());
    }
}

#[test]
fn snapshot_without_a_quorum_comes_from_the_newest_endpoint() {
    let mut site = Site::new(3, &[]).start();
    site.cluster.stop(0, WITHIN);
    site.run(1, "put newest v");
    let (expected, snapshot) = (site.state(1), site.path("rescued.db"));
    site.lose(&[2], &[1]);
    files::empty(&site.cluster.member(1).data_dir);
    assert_has_lost_files(&site, 1);
    site.cluster.restart(0);
    site.lose(&[], &[0]);
    let endpoints = [0, 1, 2].map(|i| site.cluster.client_url(i)).join(",");
    assert_contains(
        &refusal(&["--endpoints", &endpoints, "snapshot", "save", &snapshot]),
        STALE,
    );
    assert_holds(&format!("{snapshot}.stale"), &expected);
}

#[test]
fn loss_of_a_single_file_is_noticed() {
    for name in ["kv/state-0/MANIFEST", "FORMAT"] {
        let site = Site::new(1, &[]).start();
        let data_dir = &site.cluster.member(0).data_dir;
        let mut lost = files::files_below(data_dir);
        lost.retain(|file| file.to_string_lossy().starts_with(name));
        fs::remove_file(data_dir.join(&lost[0])).unwrap();
        assert_has_lost_files(&site, 0);
        site.await_log(0, &data_dir.join(name).to_string_lossy());
    }
}

fn assert_has_lost_files(site: &Site, i: usize) {
    site.await_log(i, "Do not restart it");
    let (status, page) = site.cluster.http(i, "/readyz").unwrap();
    assert!(status == 503 && page.contains("has lost its files"), "{page}");
    assert_eq!(site.cluster.http(i, "/livez").unwrap().0, 200);
    site.cluster.rpc(i).put(b"refused", b"v").unwrap_err();
}

#[test]
fn state_outlives_its_log_and_is_saved_only_with_consent() {
    for loses_only_wal_files in [false, true] {
        let mut site = Site::new(1, &[]);
        let (wal_dir, snapshot) = (site.cluster.directory().join("wal"), site.path("saved.db"));
        let flag = format!("--wal-dir={}", wal_dir.display());
        site.add_flag(0, &flag);
        let mut site = site.start();
        site.fill(0, "before");
        site.run(0, "role add reader");
        site.run(0, "put last v");
        let expected = site.state(0);
        if loses_only_wal_files {
            // A new member switches to a new WAL file once.
            wait_for("the loss to be noticed", || {
                let names = files::entry_names(&wal_dir.join("raft")).into_iter();
                let wals = names.filter(|name| name.extension().is_some_and(|extension| extension == "log"));
                wals.for_each(|name| drop(fs::remove_file(wal_dir.join("raft").join(name))));
                site.cluster.metric(0, "dipper_files_lost") > 0.0
            });
        } else {
            files::empty(&wal_dir);
        }
        assert_has_lost_files(&site, 0);
        site.cluster.stop(0, WITHIN);

        files::empty(&wal_dir);
        let data_dir = &site.cluster.member(0).data_dir;
        let (before, save) = (
            files::contents(data_dir),
            format!("snapshot save {snapshot} --data-dir={}", data_dir.display()),
        );
        site.assert_fails(0, &format!("{save} {flag}"), "--without-log");
        let text = site.run(0, &format!("{save} --without-log"));
        assert_contains(&text, &format!("after revision {} may be missing", expected.0));
        assert!(files::contents(data_dir) == before);
        assert_holds(&snapshot, &expected);
    }
}

#[test]
fn chain_of_recoveries_and_restores_uses_no_revision_twice() {
    let mut site = Site::new(2, &["--bcrypt-cost=4"]).with_auth().start();
    site.fill(0, "before");
    let ((mut seen, state), snapshot) = (site.state(0), site.path("backup.db"));
    site.run(0, &format!("snapshot save {snapshot}"));
    fs::remove_file(site.path("password")).unwrap();
    for is_bumped in [false, true, false, true] {
        // Each round destroys the only copies of the previous one, so the operator names its last revision.
        let flag = format!("--bump-above={seen}");
        if is_bumped {
            site.restore(&[&snapshot, &flag]);
            site = site.start();
        } else {
            site.restore(&[&snapshot, "--bump-revision=0"]);
            // The restored member has never had a leader, and therefore no token key.
            site.cluster.restart(0);
            site.lose(&[], &[0]);
            site.run(0, &format!("recover --yes {flag}"));
        }
        site.assert_raised(0, seen, &state);
        site.fill(0, "after");
        seen = site.state(0).0;
    }
}

#[test]
fn password_saves_a_snapshot_without_a_quorum_only_for_root_and_from_lost_files() {
    let mut site = Site::new(2, &["--bcrypt-cost=4"]).with_auth().start();
    site.fill(0, "before");
    site.run(0, "user add app:secret");
    site.run(0, "put last v");
    let (expected, snapshot) = (site.state(0), site.path("backup.db"));
    site.lose(&[1], &[0]);
    let url = site.cluster.client_url(0);
    let text = refusal(&["--endpoints", url, "--user=app:secret", "snapshot", "save", &snapshot]);
    assert_contains(&text, "permission denied");
    // The password may have changed since this member last had a quorum.
    site.assert_fails(0, &format!("snapshot save {snapshot}"), "cannot confirm the password");
    fs::remove_file(site.cluster.member(0).data_dir.join("FORMAT")).unwrap();
    site.await_log(0, "Do not restart it");
    site.assert_fails(0, &format!("snapshot save {snapshot}"), STALE);
    assert_holds(&format!("{snapshot}.stale"), &expected);
}

#[test]
fn survivor_on_a_new_host_is_recovered_once_it_can_restart() {
    let mut site = Site::new(2, &[]).automatic().start();
    site.fill(0, "before");
    let (revision, state) = site.state(0);
    site.lose(&[0, 1], &[]);
    let port = Port::reserve();
    let list = format!("new={},m1={}", port.url(), site.cluster.member(1).peer_url);
    site.add_to_all(&format!("--initial-cluster={list}"));
    site.add_flag(0, "--name=new");
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
        site.add_flag(0, &format!("{flag}={}", port.url()));
    }
    site.cluster.restart(0);
    site.lose(&[], &[0]);
    for needed in [site.path("secret").into(), site.cluster.member(0).data_dir.clone()] {
        fs::rename(&needed, site.path("away")).unwrap();
        site.assert_fails(0, "recover --yes", "would not start again");
        fs::rename(site.path("away"), &needed).unwrap();
    }
    assert_contains(&site.run(0, "recover --yes"), "Recovered: new");
    site.wipe(1);
    site.cluster.restart(1);
    site.await_whole();
    site.assert_raised(1, revision, &state);
}

#[test]
fn writes_that_only_the_archive_holds_are_reported_until_dismissed() {
    let mut site = Site::new(1, &["--bcrypt-cost=4"]).with_auth();
    let (archive, copy) = (site.path("archive"), site.cluster.directory().join("copy"));
    site.add_flag(0, &format!("--backup-to={archive}"));
    let mut site = site.start();
    site.cluster.await_version();
    let (data_dir, timeline) = (
        site.cluster.member(0).data_dir.clone(),
        format!("{:016x}", site.report(0).cluster_id),
    );
    site.cluster.stop(0, WITHIN);
    files::copy_tree(&data_dir, &copy);
    site = site.start();
    site.fill(0, "lost");
    let (revision, state) = site.state(0);
    wait_for("the archive", || {
        site.cluster.metric(0, "dipper_archive_restorable_revision") >= revision as f64
    });
    site.cluster.kill(0);
    files::replace_tree(&copy, &data_dir);

    let series = format!("dipper_archive_lost_writes{{timeline=\"{timeline}\"}} 1");
    for _ in ["rollback", "restart"] {
        site.cluster.kill(0);
        site = site.start();
        wait_for("the metric", || site.cluster.metrics(0).contains(&series));
    }
    site.await_log(0, "the archive holds writes that the cluster lacks");
    site.assert_fails(0, "doctor", &format!("--cluster {timeline}"));
    let revision = revision + testkit::site::STEP;
    assert_eq!(site.state(0).0, revision, "the rollback raises the revision once");
    await_archived(&archive, revision);

    let source = ["--from", &archive, "--cluster", &timeline];
    site.restore(&source);
    site = site.start();
    site.assert_raised(0, revision, &state);
    await_archived(&archive, site.state(0).0);
    wait_for("the restored cluster's report", || {
        site.cluster.metrics(0).contains(&series)
    });
    fs::remove_file(format!("{archive}/{timeline}/lost-writes")).unwrap();
    wait_for("the end of the report", || !site.cluster.metrics(0).contains(&series));
    let (to, restore) = (
        site.path("again"),
        ["snapshot", "restore", "--bump-revision=1000000000", "--mark-compacted"],
    );
    assert_contains(
        &refusal(&[&restore[..], &source, &["--data-dir", &to]].concat()),
        "clients may have seen revision",
    );
}
