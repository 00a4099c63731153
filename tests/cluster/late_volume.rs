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
    files::{self, files_below},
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

#[test]
fn audit_log_inside_the_data_directory_stays_off_the_volume() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let directory = cluster.member(0).data_dir.clone();
    fs::create_dir_all(&directory).unwrap();
    let flag = format!("--audit-log={}", directory.join("audit.log").display());
    cluster.member_mut(0).arguments.push(flag);
    cluster.start_all();
    fs::rename(&directory, directory.with_extension("hidden")).unwrap();
    fs::create_dir(&directory).unwrap();
    add_lease_and_user(cluster.client_url(0), "hidden");
    testkit::wait::Wait::up_to(Duration::from_secs(30)).until("the warning", || {
        cluster.member(0).log_text().contains("moved or mounted over")
    });
    stop_all(&mut cluster);
    assert_eq!(listing(&directory), BTreeMap::new());
}

#[test]
fn member_never_changes_a_copy_that_is_restored_into_its_directory() {
    assert_restored_copy_stays_untouched("");
}

#[test]
fn member_never_changes_a_copy_that_replaces_only_its_state() {
    assert_restored_copy_stays_untouched("kv");
}

/// Replaces everything in `part` of a running member's data directory.
fn assert_restored_copy_stays_untouched(part: &str) {
    let mut cluster = Cluster::start(Kind::Dipper, 1, &["--audit-log=stdout"]);
    let (directory, copy) = (cluster.member(0).data_dir.join(part), cluster.directory().join("copy"));
    add_lease_and_user(cluster.client_url(0), "copied");
    let mut expected = State::of(cluster.client_url(0));
    stop_all(&mut cluster);
    files::copy_tree(&directory, &copy);
    cluster.start_all();
    add_lease_and_user(cluster.client_url(0), "later");
    if !part.is_empty() {
        // The log survives, and has the later writes.
        expected = State::of(cluster.client_url(0));
    }

    // The member never sees its directory empty.
    cluster.pause(0);
    files::empty(&directory);
    for name in files::entry_names(&copy) {
        fs::rename(copy.join(&name), directory.join(&name)).unwrap();
    }
    let before = listing(&directory);
    cluster.resume(0);
    assert_eq!(cluster.stop(0, Duration::from_mins(1)).code(), Some(1));
    assert!(!cluster.member(0).log_text().contains("panicked"));
    assert_eq!(listing(&directory), before);
    cluster.start_all();
    State::of(cluster.client_url(0)).assert_copies(&expected);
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
