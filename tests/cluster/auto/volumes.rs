//! Volumes that are missing, mounted on the wrong member, or too small.

use super::*;

/// Returns the name and contents of each file, except for the lock.
fn contents(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let names = files::files_below(directory).into_iter();
    let names = names.filter(|name| name != Path::new("LOCK"));
    names
        .map(|name| (name.clone(), fs::read(directory.join(name)).unwrap()))
        .collect()
}

#[test]
fn log_of_another_cluster_is_left_alone() {
    let mut other = Fleet::with_wal_dirs(2, 2);
    (0..2).for_each(|i| other.cluster.kill(i));
    // The members have the same name, as in two installations of one chart.
    let mut fleet = Fleet::with_wal_dirs(2, 1);
    let wal = wal_dir(&fleet.cluster, 1);
    fs::rename(wal_dir(&other.cluster, 1), &wal).unwrap();
    let before = contents(&wal);
    fleet.declare(2);
    fleet.cluster.restart(1);
    fleet.await_log(1, "may not be its own");
    fleet.await_problem(1, "waiting", 1.0);
    assert!(contents(&wal) == before);

    fs::rename(&wal, wal_dir(&other.cluster, 1)).unwrap();
    fleet.await_whole(2);
    fleet.await_problem(1, "waiting", 0.0);
}

#[test]
fn log_of_a_replaced_member_is_left_alone_by_another_member() {
    let mut fleet = Fleet::with_wal_dirs(4, 3);
    let (old, wal) = (fleet.ids(2).unwrap().1, wal_dir(&fleet.cluster, 3));
    fleet.cluster.kill(2);
    fs::rename(wal_dir(&fleet.cluster, 2), &wal).unwrap();
    let before = contents(&wal);
    fleet.cluster.restart(2);
    fleet.until("a new ID", |fleet| fleet.ids(2).is_some_and(|(_, id)| id != old));
    fleet.declare(4);
    fleet.cluster.restart(3);
    fleet.await_log(3, "(m2) of cluster");
    assert!(contents(&wal) == before);
}

#[test]
fn member_is_repaired_without_a_volume_and_again_when_it_returns() {
    let mut fleet = Fleet::with_wal_dirs(3, 3);
    write(&fleet.cluster, 0, "key");
    let (data, old) = (fleet.cluster.member(2).data_dir.clone(), fleet.ids(2).unwrap().1);
    let unmounted = data.with_extension("unmounted");
    fleet.cluster.kill(2);
    fs::rename(&data, &unmounted).unwrap();
    fleet.cluster.restart(2);
    fleet.await_replaced(2, old);

    let old = fleet.ids(2).unwrap().1;
    fleet.cluster.kill(2);
    files::replace_tree(&unmounted, &data);
    fleet.cluster.restart(2);
    fleet.await_replaced(2, old);
    assert_eq!(fleet.dump(2), fleet.dump(0));
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn set_aside_data_is_deleted_before_writes_are_rejected() {
    let (mut fleet, disk) = Fleet::with_small_disk(2);
    let set_aside = disk.path().join("set-aside");
    fleet.cluster.kill(2);
    fs::create_dir(&set_aside).unwrap();
    fs::write(set_aside.join("old"), vec![1; 100 << 20]).unwrap();
    fleet.cluster.restart_ready(2);
    let put = |key: u64| {
        let words = (0..32 << 10).map(|word| replica::mix((key << 32) + word));
        let value: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        fleet.rpc(2).put(&key.to_be_bytes(), &value).unwrap();
    };
    // When the disk fills depends on how soon the log is truncated, but it cannot hold 100 MiB beside the old data.
    let before = (0..400).take_while(|_| set_aside.exists()).map(put).count() as u64;
    assert!(before > 0 && !set_aside.exists(), "after {before} values");
    (before..before + 40).for_each(put);
}
