//! Tests of the `backups` check.

use super::*;

const NOT_RESTORABLE: &str = "dipper_ready 1\ndipper_archive_age_seconds 9\ndipper_archive_restorable_revision 0\n\
                              dipper_archive_restorable_timestamp_seconds 0\n";

fn set_flags(cluster: &mut Cluster, index: usize, names: &[&str]) {
    let flags = names.iter().map(|name| ((*name).to_owned(), "value".to_owned()));
    config_of(cluster, index).flags.extend(flags);
}

#[test]
fn following_cluster_is_told_when_its_continuous_backup_starts() {
    let mut cluster = cluster(&[Some(DIPPER); 3]);
    find(&cluster, "No automatic backup is configured");
    (0..2).for_each(|index| set_flags(&mut cluster, index, &["backup-to"]));
    assert_eq!(
        find(&cluster, "starts once this cluster stops following").0,
        Verdict::Advice
    );
    assert!(
        all(&cluster)
            .iter()
            .all(|finding| !finding.text.contains("No automatic"))
    );
    assert_eq!(
        problems(&cluster),
        ["m3 has no --backup-to, so continuous backup stops whenever it is the leader"]
    );
}

#[test]
fn shared_archive_is_a_problem_once_the_cluster_writes_to_it() {
    for (age, verdict) in [("", Verdict::Advice), ("dipper_archive_age_seconds 0", Verdict::Bad)] {
        let metrics = format!("dipper_archive_shared{{timeline=\"00000000000000ab\"}} 1\n{age}");
        let mut cluster = cluster(&[Some(&metrics)]);
        set_flags(&mut cluster, 0, &["backup-to"]);
        assert_eq!(find(&cluster, "the timeline 00000000000000ab").0, verdict);
    }
}

#[test]
fn stopped_continuous_backup_is_explained_by_the_flags_of_the_leader() {
    let without_flag = cluster(&[Some(DIPPER), Some(NOT_RESTORABLE)]);
    find(&without_flag, "cannot be restored: the leader, m1, has no --backup-to");

    let mut cluster = cluster(&[Some(NOT_RESTORABLE); 2]);
    (0..2).for_each(|index| set_flags(&mut cluster, index, &["name", "backup-to"]));
    let (verdict, script) = find(&cluster, "cannot be restored: no member has found");
    assert!(
        verdict == Verdict::Bad && script.contains("--backup-recipients"),
        "{script}"
    );
    set_flags(&mut cluster, 1, &["backup-recipients-file"]);
    find(
        &cluster,
        "cannot be restored: the leader, m1, has no --backup-recipients",
    );
}

#[test]
fn scheduled_backups_are_checked_beside_a_continuous_one() {
    let metrics =
        "dipper_archive_age_seconds 0\ndipper_backup_interval_seconds 86400\ndipper_backup_age_seconds 108000";
    let cluster = cluster(&[Some(metrics)]);
    assert_eq!(problems(&cluster), ["No scheduled backup has succeeded for 30 h on m1"]);
}

#[test]
fn continuous_backup_is_not_called_missing_while_there_is_no_leader() {
    let mut cluster = cluster(&[Some(NOT_RESTORABLE); 3]);
    (0..3).for_each(|index| report_of(&mut cluster, index).status.leader = 0);
    let findings = all(&cluster);
    let missing = findings.iter().find(|finding| finding.text.contains("No automatic"));
    assert!(missing.is_none(), "{missing:?}");
}

#[test]
fn weekly_backup_is_overdue_only_after_a_week() {
    for (days, exists, text, verdict) in [
        (0, 0, "the first has not finished", Verdict::Advice),
        (6, 1, "The newest is 144 h old", Verdict::Ok),
        (8, 1, "for 192 h on m1", Verdict::Bad),
    ] {
        let age = days * 86_400;
        let metrics = format!(
            "dipper_backup_interval_seconds 604800\ndipper_backup_age_seconds {age}\ndipper_backup_exists {exists}"
        );
        assert_eq!(find(&cluster(&[Some(&metrics)]), text).0, verdict);
    }
}

#[test]
fn archive_does_not_lag_behind_a_member_that_lags_itself() {
    let leader = "dipper_archive_age_seconds 0\ndipper_archive_restorable_revision 9\n\
                  dipper_archive_restorable_timestamp_seconds 1";
    for (state, verdict) in [
        ("dipper_ready 0", Verdict::Ok),
        ("dipper_catching_up 1", Verdict::Ok),
        ("etcd_debugging_mvcc_current_revision 8", Verdict::Ok),
        ("etcd_debugging_mvcc_current_revision 9", Verdict::Bad),
    ] {
        let slow = format!("dipper_archive_age_seconds 90\n{state}");
        let cluster = cluster(&[Some(leader), Some(&slow)]);
        assert_eq!(find(&cluster, "The continuous backup").0, verdict, "{state}");
    }
}

#[test]
fn first_snapshot_may_take_a_minute_unless_it_fails() {
    for (age, failures, verdict) in [(20, 0, Verdict::Advice), (61, 0, Verdict::Bad), (20, 1, Verdict::Bad)] {
        let metrics =
            format!("{NOT_RESTORABLE}dipper_archive_age_seconds {age}\ndipper_archive_failures_total {failures}");
        assert_eq!(find(&cluster(&[Some(&metrics)]), "The continuous backup").0, verdict);
    }
}

#[test]
fn backups_that_no_retention_covers_get_a_note() {
    let metrics = |count| format!("dipper_backup_age_seconds 5\ndipper_backup_unpruned_files {count}");
    let cluster = cluster(&[Some(&metrics(0)), Some(&metrics(4))]);
    assert_eq!(find(&cluster, "of m2 holds old backups (4)").0, Verdict::Advice);
    assert!(
        all(&cluster)
            .iter()
            .all(|finding| !finding.text.contains("of m1 holds"))
    );
}

#[test]
fn failed_or_stopped_verification_is_a_problem() {
    for (of, failed, age_hours, expected) in [
        ("archive", 0, 25, None),
        (
            "archive",
            1,
            1,
            Some("The last verification of the archive of m1 has failed"),
        ),
        (
            "scheduled",
            0,
            37,
            Some("No verification of the scheduled backups of m1 has finished for 37 h"),
        ),
    ] {
        let metrics = format!(
            "dipper_backup_verification_failed{{of=\"{of}\"}} {failed}\n\
             dipper_backup_verification_age_seconds{{of=\"{of}\"}} {}",
            age_hours * 3600
        );
        assert_eq!(problems(&cluster(&[Some(&metrics)])), Vec::from_iter(expected));
    }
}
