//! File systems that report or allocate space differently from ext4.

use std::fs;

use host::resources::disks::{Disks, available_bytes_beside};
use testkit::{Cluster, files, small_disk::SmallDisk, text::assert_contains};

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn file_system_without_a_size_accepts_writes() {
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let disk = SmallDisk::mount(&cluster.member(0).data_dir, 0);
    assert_eq!(disk.free_bytes(), 0);
    let mut disks = Disks::find(&disk.path(), &disk.path()).unwrap();
    assert_eq!((disks.left(0, 0), disks.delete_room()), (u64::MAX, u64::MAX));
    assert!(!disks.is_short() && !disks.want_change());

    disk.serve(cluster.member_mut(0));
    cluster.start_all();
    cluster.rpc(0).put(b"key", b"value").unwrap();
}

#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn space_of_a_reserve_file_that_cannot_be_allocated_stays_free() {
    let directory = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(directory.path(), 200);
    let mut disks = Disks::find(&disk.path(), &disk.path()).unwrap();
    let before = (disks.left(0, 0), disks.delete_room());
    assert!(disks.want_change());
    // A device can be opened for writing, but fallocate fails on it.
    std::os::unix::fs::symlink("/dev/null", disk.path().join("RESERVE")).unwrap();
    disks.change(&slog::Logger::root(slog::Discard, slog::o!()));
    assert!(fs::symlink_metadata(disk.path().join("RESERVE")).is_err());
    assert_eq!((disks.left(0, 0), disks.delete_room()), before);
    assert!(!disks.want_change());
}

/// Two empty disks of one size report what two subvolumes of one disk do: other devices, and the same free space.
#[test]
#[ignore = "make test-faults: needs root to mount a small disk"]
fn backups_leave_the_members_margin_on_a_device_that_may_share_its_space() {
    let directory = tempfile::tempdir().unwrap();
    let mount = |name: &str, mebibytes| SmallDisk::mount(&directory.path().join(name), mebibytes);
    let state = mount("state", 200);
    let available = |disk: &SmallDisk| available_bytes_beside(&disk.path(), &state.path()).unwrap() >> 20;
    assert_eq!(available(&state), 152);
    assert_eq!(available(&mount("sibling", 200)), 152);
    assert_eq!(available(&mount("separate", 100)), 100);
}

#[test]
#[ignore = "make test-faults: needs root and btrfs-progs"]
fn neither_database_preallocates_on_btrfs() {
    for is_btrfs in [false, true] {
        let mut cluster = Cluster::prepare_dipper(1, &[]);
        let mount = if is_btrfs {
            SmallDisk::mount_btrfs
        } else {
            SmallDisk::mount
        };
        let disk = mount(&cluster.member(0).data_dir, 300);
        disk.serve(cluster.member_mut(0));
        cluster.start_all();
        cluster.kill(0);
        for (name, preallocates) in [("raft", !is_btrfs), ("kv/state-0", false)] {
            let database = disk.path().join(name);
            let mut names = files::entry_names(&database).into_iter();
            let options = names.find(|name| name.to_string_lossy().starts_with("OPTIONS-"));
            let options = fs::read_to_string(database.join(options.unwrap())).unwrap();
            assert_contains(&options, &format!("allow_fallocate={preallocates}"));
        }
    }
}
