//! Moving data across crashes, and telling a member's own files from those of others.

use proto::node::{DamagedMember, Lineage};

use super::*;
use crate::{
    ClusterId, MemberId,
    data_dir::{DataDir, NewIdentity},
};

/// Creates a member with a separate log directory.
fn member_of(parent: &Path, cluster: u64, id: u64) -> AutoDir {
    let dir = AutoDir {
        data_dir: parent.join("data"),
        wal_dir: Some(parent.join("wal")),
    };
    let identity = NewIdentity {
        cluster: ClusterId(cluster),
        member: MemberId(id),
    };
    let (mut opened, _lock) = DataDir::open(&dir.data_dir, dir.wal_dir.as_deref(), || Ok(identity)).unwrap();
    fs::write(opened.raft.join("log"), "entries").unwrap();
    fs::write(opened.kv.join("state"), "keys").unwrap();
    opened.begin().unwrap();
    dir
}

fn member(parent: &Path) -> AutoDir {
    member_of(parent, 7, 3)
}

fn held(revision: i64) -> Held {
    Held {
        cluster_id: 7,
        lineage: Lineage::ending_at(20, 2),
        revision,
        is_diverged: true,
    }
}

#[test]
fn moving_data_is_finished_after_a_crash_at_any_step() {
    for (copy, target) in [("", "set-aside"), ("time", "diverged/time")] {
        for moved in 0..=2 * DATA.len() {
            let parent = tempfile::tempdir().unwrap();
            let dir = member(parent.path());
            let lock = dir.lock().unwrap();
            dir.mark(Phase::SettingAside).unwrap();
            dir.update(|record| record.copy = copy.to_owned()).unwrap();
            let entries = dir.directories().flat_map(|at| DATA.map(|name| (at, name)));
            for (at, name) in entries.take(moved) {
                fs::create_dir_all(at.join(target)).unwrap();
                unless_missing(fs::rename(at.join(name), at.join(target).join(name))).unwrap();
            }
            assert_eq!(dir.inspect(&lock), Ok(Contents::Empty), "after {moved} entries");
            assert_eq!(fs::read(dir.data_dir.join(target).join("kv/state")).unwrap(), b"keys");
            assert!(parent.path().join("wal").join(target).join("raft/log").exists());
        }
    }
}

#[test]
fn kept_data_is_never_replaced_or_deleted() {
    let parent = tempfile::tempdir().unwrap();
    for revision in [10, 20] {
        let dir = member(parent.path());
        dir.mark_holding(Phase::Damaged, Some(held(revision))).unwrap();
        assert_eq!(dir.held(), Some(held(revision)));
        assert!(dir.keep(&dir.lock().unwrap(), 0, "same-time").unwrap().is_some());
    }
    let dir = member(parent.path());
    let lock = dir.lock().unwrap();
    dir.set_aside(&lock, 1).unwrap();
    dir.begin_restore(&lock, 5).unwrap();
    assert_eq!(dir.inspect(&lock), Ok(Contents::Empty));
    let copies = dir.diverged_copies();
    assert_eq!(copies.iter().map(|copy| copy.revision).collect::<Vec<_>>(), [10, 20]);
    assert!(copies.iter().all(|copy| copy.path.join("kv/state").exists()));
}

#[test]
fn directory_with_part_of_a_member_is_damaged_and_never_empty() {
    for lost in ["data/FORMAT", "data"] {
        let parent = tempfile::tempdir().unwrap();
        let dir = member(parent.path());
        fs::rename(parent.path().join(lost), parent.path().join("lost")).unwrap();
        let lock = dir.lock().unwrap();
        assert!(matches!(dir.inspect(&lock), Ok(Contents::Damaged(_))), "{lost}");
        assert_eq!(dir.volumes().identities(), [DamagedMember { cluster_id: 7, id: 3 }]);
        assert!(dir.begin_restore(&lock, 5).is_err());
        assert!(dir.set_aside(&lock, 1).unwrap().is_some());
        assert_eq!((dir.inspect(&lock), dir.record().repairs), (Ok(Contents::Empty), 1));
    }
}

#[test]
fn files_are_foreign_unless_this_member_has_used_them() {
    // The member m1 of cluster 7 has ID 3. Its --wal-dir is that of (cluster, ID, name), and `lost` is missing.
    for (case, (cluster, id, name), lost, own) in [
        ("earlier incarnation", (7, 2, Some("m1")), None, Some(vec![3, 2])),
        ("other member", (7, 4, Some("m2")), None, None),
        ("other member, no data", (7, 4, Some("m2")), Some("a/data"), None),
        ("unnamed member", (7, 4, None), None, None),
        ("other cluster", (8, 4, Some("m1")), None, None),
        ("unreadable", (8, 4, None), Some("b/wal/FORMAT"), None),
        (
            "own, unreadable",
            (7, 3, Some("m1")),
            Some("b/wal/FORMAT"),
            Some(vec![3]),
        ),
    ] {
        let parent = tempfile::tempdir().unwrap();
        let (mut dir, other) = (
            member(&parent.path().join("a")),
            member_of(&parent.path().join("b"), cluster, id),
        );
        dir.claim("m1").unwrap();
        if let Some(name) = name {
            other.claim(name).unwrap();
        }
        remove(parent.path(), lost.as_slice()).unwrap();
        dir.wal_dir = other.wal_dir;
        let volumes = dir.volumes();
        let ids: Vec<u64> = volumes.identities().iter().map(|ids| ids.id).collect();
        assert_eq!(volumes.foreign("m1").is_none().then_some(ids), own, "{case}");
    }
}

#[test]
fn interrupted_step_leaves_a_log_that_was_mounted_since() {
    for phase in [Phase::SettingAside, Phase::Restoring] {
        let parent = tempfile::tempdir().unwrap();
        let (mut dir, other) = (member(&parent.path().join("a")), member(&parent.path().join("b")));
        if phase == Phase::Restoring {
            dir.set_aside(&dir.lock().unwrap(), 0).unwrap();
            dir.begin_restore(&dir.lock().unwrap(), 5).unwrap();
        } else {
            dir.mark(phase).unwrap();
        }
        dir.wal_dir = other.wal_dir;
        assert!(matches!(dir.inspect(&dir.lock().unwrap()), Ok(Contents::Damaged(_))));
        assert!(parent.path().join("b/wal/raft/log").exists(), "{phase:?}");
    }
}

#[test]
fn mark_does_not_apply_to_data_that_an_operator_has_replaced() {
    let parent = tempfile::tempdir().unwrap();
    let dir = member(parent.path());
    dir.mark_holding(Phase::Removed, Some(held(5))).unwrap();
    assert_eq!(dir.inspect(&dir.lock().unwrap()), Ok(Contents::Removed));
    dir.directories().for_each(|at| remove(at, &DATA).unwrap());
    member(parent.path());
    assert_eq!(
        (dir.inspect(&dir.lock().unwrap()), dir.held()),
        (Ok(Contents::Member), None)
    );
}
