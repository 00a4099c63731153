//! An archive in a directory, including file systems without hard links.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    sync::Barrier,
    thread,
};

use bytes::Bytes;
use rustix::io::Errno;

use super::{assert_fails, path};
use crate::{
    Archive, Error,
    storage::new_file::{self, PENDING, PRIMITIVES, Primitive},
};

const UNSUPPORTED: Primitive = |_, _| Err(Errno::OPNOTSUPP.into());

/// The primitives of a local disk, an SMB share and a FUSE mount.
const FILE_SYSTEMS: [[Primitive; 2]; 3] = [PRIMITIVES, [UNSUPPORTED, PRIMITIVES[1]], [UNSUPPORTED; 2]];

fn open(root: &std::path::Path) -> Archive {
    Archive::open(root.to_str().unwrap()).unwrap()
}

#[tokio::test]
async fn objects_are_created_once_and_read_back() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("new/../archive #1");
    let archive = open(&root);
    archive.probe().await.unwrap();
    assert_eq!(fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);
    for (name, bytes) in [("d/empty", 0), ("d/large", (2 << 20) + 1)] {
        let content: Bytes = (0..bytes).map(|i| (i % 251) as u8).collect();
        assert_eq!(archive.create(&path(name), content.clone()).await, Ok(true));
        assert_eq!(archive.create(&path(name), "other".into()).await, Ok(false));
        assert_eq!(archive.read(&path(name)).await.unwrap(), content);
    }
    assert_eq!(archive.directories().await.unwrap(), ["d"]);
    let paths = ["d/absent", "d/empty", "d/large"].map(path);
    archive.remove(paths.into()).await.unwrap();
    assert!(archive.directories().await.unwrap().is_empty());
    assert!(!archive.exists(&path("d/empty")).await.unwrap());
    assert!(matches!(archive.read(&path("d/large")).await, Err(Error::Missing(_))));
    assert!(!root.join("d").exists(), "the empty directory stays");
}

#[tokio::test]
async fn unavailable_directory_fails_operations_until_it_appears() {
    let directory = tempfile::tempdir().unwrap();
    let mount = directory.path().join("mount");
    fs::write(&mount, "").unwrap();
    let archive = open(&mount.join("archive"));
    assert_fails(archive.probe().await, "Not a directory");
    fs::remove_file(&mount).unwrap();
    archive.probe().await.unwrap();
}

#[tokio::test]
async fn listing_does_not_stat_files_that_sort_before_the_start_key() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("d");
    fs::create_dir_all(files.join("2")).unwrap();
    for name in ["2/a", "2/b", "3", "4#123"] {
        fs::write(files.join(name), "").unwrap();
    }
    // `stat` fails on a symlink loop.
    symlink("1", files.join("1")).unwrap();
    let archive = open(directory.path());
    let listed = archive.list(&path("d"), Some(&path("d/2/a"))).await.unwrap();
    let listed: Vec<_> = listed.iter().map(|object| object.location.as_ref()).collect();
    assert_eq!(listed, ["d/2/b", "d/3"]);
    assert_fails(archive.list(&path("d"), None).await, "cannot list d");
    assert!(archive.list(&path("absent"), None).await.unwrap().is_empty());
}

#[test]
fn racing_writers_never_overwrite_or_expose_a_partial_file() {
    for primitives in FILE_SYSTEMS {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for round in 0..20 {
            let name = format!("d/{round}");
            let barrier = Barrier::new(4);
            let write = |writer: u8| {
                barrier.wait();
                // Racing writers can all fail on a file system that has no primitive.
                let mut attempts = (0..100).map(|_| new_file::create(root, &name, &[writer; 4096], &primitives));
                let is_created = attempts.find_map(Result::ok).unwrap();
                (is_created, fs::read(root.join(&name)).unwrap())
            };
            let results = thread::scope(|scope| {
                let writers = [0, 1, 2, 3].map(|writer| scope.spawn(move || write(writer)));
                writers.map(|writer| writer.join().unwrap())
            });
            let winners: Vec<_> = (0..4).filter(|&writer| results[usize::from(writer)].0).collect();
            let [winner]: [u8; 1] = winners.try_into().unwrap();
            assert!(results.iter().all(|(_, seen)| *seen == [winner; 4096]));
        }
        assert_eq!(fs::read_dir(root.join("d")).unwrap().count(), 20);
    }
}

#[test]
fn stalled_writer_neither_blocks_a_later_writer_nor_overwrites_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    // This writer found the name free and stopped just before its rename.
    let paused = root.join(PENDING).join("d_a#1");
    fs::create_dir(root.join(PENDING)).unwrap();
    fs::write(&paused, "paused").unwrap();
    assert!(new_file::create(root, "d/a", b"next", &[UNSUPPORTED]).unwrap());
    fs::rename(&paused, root.join("d/a")).unwrap_err();
    assert_eq!(fs::read(root.join("d/a")).unwrap(), b"next");
}
