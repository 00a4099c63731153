//! The archive, scheduled backups, compaction and integrity checks, and the commands that read the past.

use std::{fs, thread::sleep, time::Duration};

use jiff::Timestamp;

use super::*;

/// Returns a time that lies clearly between the changes before and after this call.
fn moment() -> String {
    sleep(Duration::from_millis(20));
    let now = Timestamp::now();
    sleep(Duration::from_millis(20));
    format!("{now:.3}")
}

fn assert_no_failure_is_logged(site: &Site) {
    let log = site.cluster.member(0).log_text();
    for text in [
        "cannot write",
        "cannot compact",
        "there is a gap",
        "differ from what was written",
    ] {
        assert!(!log.contains(text), "{log}");
    }
}

#[test]
fn archive_keeps_its_timeline_and_dates_only_whole_states() {
    let mut site = Site::new(1, &[]);
    let archive = directory(&site, "archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    let site = site.start();
    fill(&site, 0, "first");
    await_archived(&site);
    let (first, first_state) = (moment(), restorable(&site, 0));
    fill(&site, 0, "second");
    let second_state = restorable(&site, 0);
    let stalled = Stalled::close(&site);
    let closed = moment();
    let read = |time: &str| format!("get key --print-value-only --at {time} --from {archive}");
    wait_for("a heartbeat in the closed cluster", || {
        let seconds = site.cluster.metric(0, "dipper_archive_restorable_timestamp_seconds");
        seconds > closed.parse::<Timestamp>().unwrap().as_second() as f64
    });

    stalled.clear();
    wait_for("the archiver to rest", || {
        !site.cluster.metrics(0).contains("dipper_archive_age_seconds")
    });
    let cleared = moment();
    site.assert_fails(0, "doctor --watch=1s", "waits until the restore has finished");
    restore(&site, &format!("--from {archive} --at {first}"));
    await_archived(&site);
    let restored = moment();
    restorable(&site, 0).assert_copies(&first_state);
    fill(&site, 0, "third");
    await_archived(&site);
    assert_no_failure_is_logged(&site);
    assert_eq!(site.cluster.metric(0, "dipper_archive_failures_total"), 0.0);
    let timelines = fs::read_dir(&archive)
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().path().is_dir());
    assert_eq!(timelines.count(), 1);
    site.run(0, &format!("snapshot verify --from {archive}"));

    for (time, value) in [(&first, "first"), (&closed, "second"), (&restored, "first")] {
        assert_eq!(site.run(0, &read(time)).lines().next(), Some(value), "at {time}");
    }
    for time in [&first, &closed] {
        site.assert_fails(0, &format!("get key --at {time}"), "add --from");
    }
    site.assert_fails(0, &read(&cleared), "gap");
    site.assert_fails(0, &format!("restore --from {archive} --at {cleared} --yes"), "gap");
    site.assert_fails(
        0,
        &format!("history key --since {first} --from {archive}"),
        "is incomplete",
    );

    // This key has an older revision than at that time, and another value.
    restore(&site, &format!("--from {archive} --at {restored}"));
    restorable(&site, 0).assert_copies(&first_state);
    site.run(0, &format!("undo key --to {closed} --from {archive} --yes"));
    assert_eq!(site.run(0, "get key --print-value-only"), "second\n");
    restore(&site, &format!("--from {archive} --at {closed}"));
    restorable(&site, 0).assert_copies(&second_state);
}

#[test]
fn periodic_jobs_wait_for_a_restore_and_continue_after_it() {
    let flags = [
        "--backup-interval=10s",
        "--auto-compaction-retention=2s",
        "--corrupt-check-time=1s",
    ];
    let mut site = Site::new(1, &flags);
    let backups = directory(&site, "backups");
    site.add_to_all(&format!("--backup-dir={backups}"));
    let site = site.start();
    await_metric(&site, 0, "dipper_backup_exists", |value| value == 1.0);
    fill(&site, 0, "saved");
    let backup = save(&site);
    fill(&site, 0, "lost");
    let stalled = Stalled::close(&site);
    // The compaction of these writes becomes due meanwhile.
    sleep(Duration::from_secs(3));
    stalled.clear();
    let checks = site.cluster.metric(0, "dipper_row_checks_total");
    await_metric(&site, 0, "dipper_backup_age_seconds", |age| age > 11.0);
    await_metric(&site, 0, "dipper_row_checks_total", |count| count > checks + 1.0);

    restore(&site, &backup);
    fill(&site, 0, "later");
    let revision = site.state(0).0 as f64;
    await_metric(&site, 0, "etcd_debugging_mvcc_compact_revision", |at| at == revision);
    await_metric(&site, 0, "dipper_backup_age_seconds", |age| age < 10.0);
    let checks = site.cluster.metric(0, "dipper_row_checks_total");
    await_metric(&site, 0, "dipper_row_checks_total", |count| count > checks + 1.0);
    assert_eq!(site.cluster.metric(0, "dipper_backup_failures_total"), 0.0);
    assert_no_failure_is_logged(&site);
}

#[test]
fn archive_has_the_last_write_before_a_staged_restore_and_no_state_within_it() {
    let mut site = Site::new(1, &[]);
    let archive = directory(&site, "archive");
    site.add_to_all(&format!("--backup-to={archive}"));
    let site = site.start();
    fill(&site, 0, "saved");
    await_archived(&site);
    let backup = save(&site);
    fill(&site, 0, "replaced");
    let mut command = restore_slowly(&site, &backup, 3);
    let swapping = moment();
    assert!(command.0.wait().unwrap().success());
    await_archived(&site);
    assert_no_failure_is_logged(&site);
    site.run(0, &format!("snapshot verify --from {archive}"));
    let record = block_on(site.client(0).restores()).unwrap().remove(0);
    let read = |revision| format!("get key --print-value-only --rev {revision} --from {archive}");
    for (revision, value) in [(record.replaced_revision, "replaced"), (record.revision, "saved")] {
        assert_eq!(site.run(0, &read(revision)).lines().next(), Some(value));
    }
    site.assert_fails(0, &read(record.replaced_revision + 1), "gap");
    let history = site.run(0, &format!("history key --from {archive}"));
    assert!(history.trim_end().ends_with("are not listed"), "{history}");

    // After another restore, only the archive has this write.
    site.run(0, "put key later");
    await_archived(&site);
    restore(&site, &format!("{backup} --lock-wait 0s"));
    let history = site.run(0, &format!("history key --from {archive}"));
    assert_contains(&history, "+ later");
    assert!(!history.contains("- replaced"), "{history}");
    site.assert_fails(0, &format!("get key --at {swapping} --from {archive}"), "gap");
}
