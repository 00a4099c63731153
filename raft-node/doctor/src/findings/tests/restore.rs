//! Tests of the `restore` check.

use super::*;

#[test]
fn lagging_member_does_not_decide_whether_a_restore_is_unfinished() {
    let with = |value: u8| format!("{DIPPER}dipper_restore_unfinished {value}\ndipper_restore_cleared {value}\n");
    let mut cluster = cluster(&[Some(&with(1)), Some(&with(0)), Some(&with(0))]);
    report_of(&mut cluster, 1).status.applied_index = 1;
    assert_eq!(problems(&cluster), [""; 0]);
    report_of(&mut cluster, 0).status.applied_index = 2;
    assert_eq!(find(&cluster, "A restore has closed the cluster").0, Verdict::Bad);
}

#[test]
fn unfinished_fill_is_finished_by_its_own_command() {
    use proto::node::{Restore, Standby, restore::Phase};
    let mut cluster = cluster(&[Some(DIPPER)]);
    cluster.restore = Some(Restore {
        id: 1,
        phase: Phase::Loading.into(),
        standby: Some(Standby::default()),
        ..Restore::default()
    });
    let (_, script) = find(&cluster, "is being filled");
    assert!(format!("{script:?}").contains("follow or move is still running"));
}
