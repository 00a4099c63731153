//! What dipperctl finds in files, beside etcd's own tool.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use super::{cluster::Cluster, peers};

const DIPPERCTL: &str = env!("CARGO_BIN_EXE_dipperctl");

fn run(program: &Path, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).output().unwrap()
}

#[tokio::test]
async fn the_hash_of_a_history_is_that_of_etcdutl() {
    let etcdutl = peers::etcd_37().with_file_name("etcdutl");
    let etcd = Cluster::start(1).await;
    let client = etcd.client().await;
    let endpoint = etcd.endpoints().remove(0);
    let directory = tempfile::tempdir().unwrap();
    let save = |name: &str| {
        let file = directory.path().join(name);
        let file = file.to_str().unwrap().to_owned();
        let saved = run(
            Path::new(DIPPERCTL),
            &["--endpoints", &endpoint, "snapshot", "save", &file],
        );
        assert!(saved.status.success(), "{saved:?}");
        file
    };
    let empty = save("empty");
    for round in 0..3 {
        for key in 0..20 {
            client.put(format!("k{key}"), format!("{round}")).send().await.unwrap();
        }
        // Some come back in the next round, and the last ones do not.
        client.delete("k1").prefix().send().await.unwrap();
    }
    let whole = save("whole");
    let last = client.get("k").send().await.unwrap().header.unwrap().revision;
    let mut compacted = Vec::new();
    // In the middle, at a revision that deletes, and at the last one.
    for revision in [30, 43, last] {
        client.compact(revision).await.unwrap();
        compacted.push(save(&format!("compacted-{revision}")));
    }
    for file in [&empty, &whole].into_iter().chain(&compacted) {
        for revision in ["0", "2", "25", "43", "44", &last.to_string(), "1000"] {
            for format in ["simple", "json", "fields"] {
                // It compacts what it opens.
                let copy = directory.path().join("copy");
                fs::copy(file, &copy).unwrap();
                let arguments = |file| ["hashkv", file, "--rev", revision, "-w", format];
                let theirs = run(&etcdutl, &arguments(copy.to_str().unwrap()));
                let ours = run(Path::new(DIPPERCTL), &arguments(file));
                let seen = |output: &Output| {
                    (
                        output.status.code(),
                        String::from_utf8_lossy(&output.stdout).into_owned(),
                    )
                };
                assert_eq!(seen(&ours), seen(&theirs), "{file} {revision} {format}");
            }
        }
    }
}

#[test]
fn a_directory_has_nothing_to_defragment() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let defragment = || run(Path::new(DIPPERCTL), &["defrag", "--data-dir", path]).status.code();
    assert_eq!(defragment(), Some(1));
    let migrate = |version: &str| {
        let flags = ["migrate", "--data-dir", path, "--target-version", version];
        run(Path::new(DIPPERCTL), &flags).status.code()
    };
    assert_eq!(migrate("3.7"), Some(1));
    fs::write(directory.path().join("FORMAT"), "").unwrap();
    assert_eq!(defragment(), Some(0));
    assert_eq!((migrate("3.7"), migrate("3.6")), (Some(0), Some(1)));
}
