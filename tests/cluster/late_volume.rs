//! Members that started before their volumes were mounted. A rename stands in for the mount, which would need root.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use testkit::{
    Cluster, Kind,
    copies::{State, add_lease_and_user},
    files::files_below,
    wait::Wait,
};

#[test]
fn member_never_changes_a_volume_that_is_mounted_over_its_directories() {
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 3, &["--audit-log=stdout"]);
    let wal_dir = cluster.directory().join("wal");
    let flag = format!("--wal-dir={}", wal_dir.display());
    cluster.member_mut(0).arguments.push(flag);
    let mut directories = vec![wal_dir];
    directories.extend((0..3).map(|i| cluster.member(i).data_dir.clone()));
    cluster.start_all();
    add_lease_and_user(cluster.client_url(0), "real");
    let expected = State::of(cluster.client_url(0));
    stop_all(&mut cluster);
    let before: Vec<_> = directories.iter().map(|directory| listing(directory)).collect();

    for directory in &directories {
        fs::rename(directory, directory.with_extension("volume")).unwrap();
    }
    cluster.start_all();
    for directory in &directories {
        fs::rename(directory, directory.with_extension("hidden")).unwrap();
        fs::rename(directory.with_extension("volume"), directory).unwrap();
    }
    add_lease_and_user(cluster.client_url(0), "hidden");
    stop_all(&mut cluster);

    for (directory, before) in directories.iter().zip(before) {
        assert_eq!(listing(directory), before, "{}", directory.display());
    }
    cluster.start_all();
    for i in 0..3 {
        State::of(cluster.client_url(i)).assert_copies(&expected);
    }
}

#[test]
fn scheduled_backups_inside_the_data_directory_stay_off_the_volume() {
    let flags = ["--backup-interval=10s", "--backup-keep=1", "--log-level=info"];
    let mut cluster = Cluster::prepare(&std::env::temp_dir(), &Kind::Dipper, 1, &flags);
    let directory = cluster.member(0).data_dir.clone();
    let backups = directory.join("backups");
    let flag = format!("--backup-dir={}", backups.display());
    cluster.member_mut(0).arguments.push(flag);
    cluster.start_all();
    let written = || cluster.member(0).log_text().matches("wrote a backup").count();
    let wait = Wait::up_to(Duration::from_mins(1));
    wait.until("the first backup", || written() > 0);
    fs::rename(&directory, directory.with_extension("hidden")).unwrap();
    fs::create_dir_all(&backups).unwrap();
    let before = written();
    wait.until("another backup", || written() > before);
    assert_eq!(listing(&directory), BTreeMap::new());
    assert!(!cluster.member(0).log_text().contains("/proc/self/fd"));
}

fn stop_all(cluster: &mut Cluster) {
    for i in 0..cluster.len() {
        let status = cluster.stop(i, Duration::from_secs(30));
        assert!(status.success(), "{}", cluster.member(i).log_tail());
    }
}

/// Returns the size and modification time of each file.
fn listing(directory: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let describe = |file: PathBuf| {
        let metadata = directory.join(&file).metadata().unwrap();
        (file, (metadata.len(), metadata.modified().unwrap()))
    };
    files_below(directory).into_iter().map(describe).collect()
}
