//! The revision at which a recovery or a restore continues.

use std::fs;

use testkit::{
    files,
    site::{STEP, Site, WITHIN},
    text::assert_contains,
};

use super::await_archived;
use crate::members::{DIPPERCTL, run};

const TOO_LONG: &str = "more than 14 digits";
const TWO_MEMBERS: &str = "--initial-cluster=default=http://localhost:2380,other=http://localhost:2381";

/// Starts 2 members that share an archive, and returns its location.
fn archived_site() -> (Site, String) {
    let mut site = Site::new(2, &[]);
    let archive = site.path("archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    let site = site.start();
    await_archived(&archive, 1);
    (site, archive)
}

/// Writes through member 0, and returns the revision once the archive has it.
fn fill_archived(site: &Site, archive: &str, round: &'static str) -> i64 {
    site.fill(0, round);
    let revision = site.state(0).0;
    await_archived(archive, revision);
    revision
}

#[test]
fn recovery_of_an_old_copy_continues_above_the_archive() {
    let (mut site, archive) = archived_site();
    let mut seen = fill_archived(&site, &archive, "before");
    let state = site.state(0).1;
    let data_dir = site.cluster.member(0).data_dir.clone();
    let copy = site.cluster.directory().join("copy");
    site.lose(&[1, 0], &[]);
    files::copy_tree(&data_dir, &copy);
    for flags in ["", "", " --bump-above=1"] {
        site.cluster.kill(0);
        files::replace_tree(&copy, &data_dir);
        site.cluster.restart(0);
        site.lose(&[], &[0]);
        let text = site.run(0, &format!("recover --yes{flags}"));
        assert_contains(&text, &format!("raised to about {} ", seen + STEP));
        assert!(!text.contains("Warning"), "{text}");
        site.assert_raised(0, seen, &state);
        seen = fill_archived(&site, &archive, "lost");
    }
}

#[test]
fn recovery_without_the_archive_needs_a_named_revision() {
    let (mut site, archive) = archived_site();
    fill_archived(&site, &archive, "before");
    let (revision, state) = site.state(0);
    let record = site.cluster.member(0).data_dir.join("ARCHIVE");
    testkit::wait::wait_for("the member to record its archive", || record.exists());
    site.lose(&[1], &[0]);
    fs::rename(&archive, site.path("away")).unwrap();
    fs::write(&archive, "not a directory").unwrap();
    let advice = format!("add --bump-above {revision}");
    site.assert_fails(0, "recover --yes", &advice);
    fs::remove_file(&archive).unwrap();
    fs::create_dir(&archive).unwrap();
    assert_contains(&site.assert_fails(0, "recover --yes", &advice), "Mount its share");
    site.run(0, &format!("recover --yes --bump-above={revision}"));
    site.assert_raised(0, revision, &state);
}

#[test]
fn member_that_is_restored_late_gets_the_revision_of_the_others() {
    let (mut site, archive) = archived_site();
    let restored = fill_archived(&site, &archive, "before");
    let state = site.state(0).1;
    let timeline = format!("{:016x}", site.report(0).cluster_id);
    let seen = fill_archived(&site, &archive, "lost");
    let flags = format!("--from={archive} --cluster={timeline} --revision={restored} --bump-above={seen}");
    site.restore(&flags.split(' ').collect::<Vec<_>>());
    site = site.start();
    (0..2).for_each(|i| site.assert_raised(i, seen, &state));

    let latest = fill_archived(&site, &archive, "after");
    let names = [
        "--name=",
        "--initial-advertise-peer-urls=",
        "--initial-cluster=",
        "--initial-cluster-token=",
    ];
    let is_identity = |flag: &&String| names.iter().any(|name| flag.starts_with(name));
    let identity: Vec<_> = site
        .cluster
        .member(1)
        .arguments
        .iter()
        .filter(is_identity)
        .cloned()
        .collect();
    let late = format!(
        "snapshot restore {flags} {} --data-dir={}",
        identity.join(" "),
        site.path("late")
    );
    let text = site.run(0, &late);
    assert_contains(&text, &format!("keys at revision {} ", seen + STEP));
    assert_contains(&text, &format!("again with --bump-above {latest}"));
}

#[test]
fn second_restore_from_an_archive_repeats_no_revision_of_the_first() {
    let (mut site, archive) = archived_site();
    let early = fill_archived(&site, &archive, "early");
    let late = fill_archived(&site, &archive, "late");
    let state = site.state(0).1;
    let from = format!("--from={archive} --cluster={:016x}", site.report(0).cluster_id);
    site.restore(&format!("{from} --revision={late}").split(' ').collect::<Vec<_>>());
    site = site.start();
    (0..2).for_each(|i| site.assert_raised(i, late, &state));

    let seen = fill_archived(&site, &archive, "after");
    let again = format!(
        "snapshot restore {from} --revision={early} --data-dir={}",
        site.path("again")
    );
    site.assert_fails(
        0,
        &format!("{again} {TWO_MEMBERS}"),
        &format!("with --bump-above {seen}"),
    );
    assert_contains(&site.run(0, &again), &format!("keys at revision {} ", seen + STEP));
}

#[test]
fn restore_of_a_file_continues_above_the_snapshot_and_the_named_revision() {
    let site = Site::new(1, &[]).start();
    site.fill(0, "before");
    let saved = site.state(0).0;
    let (snapshot, to) = (site.path("backup.db"), site.path("restored"));
    site.run(0, &format!("snapshot save {snapshot}"));
    let restore = |flags: &str| format!("snapshot restore {snapshot} --data-dir={to} {flags}");
    for (flags, highest) in [
        ("--name=default".to_owned(), saved),
        ("--bump-revision=0".to_owned(), saved - STEP),
        ("--bump-above=0".to_owned(), saved),
        (format!("--bump-above={}", saved + 1), saved + 1),
        (format!("--bump-above={}", 5 * STEP), 5 * STEP),
    ] {
        let text = site.run(0, &restore(&flags));
        assert_contains(&text, &format!("keys at revision {} ", highest + STEP));
        assert!(!text.contains("Warning"), "{flags}: {text}");
        fs::remove_dir_all(&to).unwrap();
    }
    for (flags, reason) in [
        ("--bump-above=-1".to_owned(), "--bump-above"),
        (format!("--bump-above={}", i64::MAX), "--bump-above"),
        ("--bump-above=1 --bump-revision=0".to_owned(), "--bump-revision"),
        ("--follow".to_owned(), "`dipperctl follow` or `dipperctl move`"),
        ("--prefix=pods/".to_owned(), "`dipperctl follow` or `dipperctl move`"),
    ] {
        site.assert_fails(0, &restore(&flags), reason);
    }
}

#[test]
fn long_revisions_are_reported() {
    let mut site = Site::new(2, &[]).start();
    site.fill(0, "before");
    let (state, snapshot) = (site.state(0).1, site.path("backup.db"));
    site.run(0, &format!("snapshot save {snapshot}"));
    assert!(!doctor_output(&site).contains(TOO_LONG));
    let seen = 1_800_000_000_000_000;
    let flag = format!("--bump-above={seen}");
    let restore = format!("snapshot restore {snapshot} {flag} --data-dir={}", site.path("unused"));
    assert_contains(&site.run(0, &restore), TOO_LONG);

    site.restore(&[&snapshot, &flag]);
    site = site.start();
    let revision = seen + STEP;
    assert_eq!(site.state(0), (revision, state.clone()));
    assert_contains(&doctor_output(&site), TOO_LONG);

    site.cluster.stop(1, WITHIN);
    site.lose(&[], &[0]);
    assert_contains(&site.run(0, "recover --yes"), TOO_LONG);
    site.assert_raised(0, revision, &state);
}

/// Returns doctor's findings, whatever its verdict on a busy machine.
fn doctor_output(site: &Site) -> String {
    let output = run(DIPPERCTL, site.cluster.client_url(0), &["doctor"], "");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn volumes_of_one_moment_continue_above_their_archive() {
    let (mut site, archive) = archived_site();
    site.cluster.await_version();
    fill_archived(&site, &archive, "kept");
    let (revision, state) = site.state(0);
    let copy_of = |site: &Site, i: usize| site.cluster.directory().join(format!("copy-{i}"));
    (0..2).for_each(|i| site.cluster.kill(i));
    (0..2).for_each(|i| files::copy_tree(&site.cluster.member(i).data_dir, &copy_of(&site, i)));
    site = site.start();
    assert_eq!(site.state(0).0, revision, "a restart raises nothing");
    let seen = fill_archived(&site, &archive, "lost");

    (0..2).for_each(|i| site.cluster.kill(i));
    (0..2).for_each(|i| files::replace_tree(&copy_of(&site, i), &site.cluster.member(i).data_dir));
    site = site.start();
    // A member may not know yet that its last entries were committed, and raises from before them.
    let (raised, found) = site.state(0);
    assert!((seen + STEP..seen + STEP + revision).contains(&raised), "{raised}");
    assert_eq!(found, state);
}
