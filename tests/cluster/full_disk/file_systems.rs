//! File systems that report or allocate space differently from ext4.

use host::disks::Disks;
use testkit::{Cluster, small_disk::SmallDisk};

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
